"""The batch that a training loop passes to `Codistiller.loss`, and a cached copy of it on which models can run later."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from p2pcodistill.core.models.forward import own_containers
from p2pcodistill.core.models.subclasses import strip_metadata, with_metadata_of


class Batch(NamedTuple):
    """What the training loop has passed to `Codistiller.loss`. The `logits` need a gradient, and are not sharded."""

    logits: Tensor
    inputs: Any
    targets: Any
    mask: Tensor | None


class CachedBatch:
    """A batch without its logits, in host memory. It records the current autocast state of `device`."""

    def __init__(self, inputs: Any, targets: Any, mask: Tensor | None, device: torch.device) -> None:
        leaves, self._structure = pytree.tree_flatten((own_containers(inputs), targets, mask))
        with torch.inference_mode(False):
            self._leaves = [
                (_moved(leaf, "cpu", copy=True), leaf.device)
                if type(strip_metadata(leaf)) is Tensor
                else (leaf, None)
                for leaf in leaves
            ]
        self.num_bytes = sum(leaf.nbytes for leaf, device in self._leaves if device is not None)
        self.logits_shape: torch.Size | None = None
        """That of the logits that the loop has passed with it, if any."""
        self.masked_classes: Tensor | None = None
        """Where the loop has masked its logits, if anywhere."""
        kind = device.type
        self._autocast = kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)

    @property
    def targets(self) -> Any:
        """As they are on the host."""
        return pytree.tree_unflatten([leaf for leaf, _ in self._leaves], self._structure)[1]

    @contextlib.contextmanager
    def opened(self) -> Iterator[tuple[Any, Any, Tensor | None]]:
        """Inputs, targets and mask, on their devices and under that autocast."""
        leaves = [leaf if device is None else _moved(leaf, device) for leaf, device in self._leaves]
        with torch.autocast(*self._autocast):
            yield pytree.tree_unflatten(leaves, self._structure)


def _moved(tensor: Tensor, device: torch.device | str, *, copy: bool = False) -> Tensor:
    return with_metadata_of(tensor, strip_metadata(tensor).detach().to(device, copy=copy))
