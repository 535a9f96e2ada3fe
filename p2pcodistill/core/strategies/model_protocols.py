"""Two optional protocols: for a model that pools its input statistics across the members of a global model, and for
inputs that slice themselves."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol, TypeGuard, runtime_checkable

from torch import Tensor


@runtime_checkable
class PoolsBuffers(Protocol):
    """A model that normalises its inputs by statistics of its data, and accepts the pooled statistics of all members of a
    global model."""

    def pool_buffers(self, members: Mapping[str, tuple[float, Mapping[str, Tensor]]]) -> list[str]:
        """Given the weight and the buffers of each member, scale as on their pooled data. Returns warnings."""


class SliceableInputs(Protocol):
    """Inputs that slice themselves, because their first axis is not that of the logits."""

    def take_share(self, share: float) -> tuple[Any, int]:
        """The first `share` of the inputs, and how many of the first rows of logits belong to that."""


def is_sliceable(inputs: object) -> TypeGuard[SliceableInputs]:
    """Asked of each batch, for which `isinstance` of a protocol is too slow. The class is asked, because a dict whose keys
    are attributes may answer to any name."""
    return hasattr(type(inputs), "take_share")
