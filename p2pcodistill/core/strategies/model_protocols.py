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
        """Normalise inputs by the pooled statistics, given each member's weight and buffers. Returns warnings."""


class SliceableInputs(Protocol):
    """Inputs that slice themselves, because their first axis is not that of the logits."""

    def take_share(self, share: float) -> tuple[Any, int]:
        """Return the first `share` of the inputs, and the number of leading rows of the logits that correspond to it."""


def is_sliceable(inputs: object) -> TypeGuard[SliceableInputs]:
    """Whether `inputs` implements `SliceableInputs`. This runs for every batch, for which `isinstance` with a protocol is
    too slow. It inspects the class, because a dict with attribute access may return a value for any name."""
    return hasattr(type(inputs), "take_share")
