"""A site's own model, beside the global one: its last weights and running statistics, and its class frequencies."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from p2pcodistill.strategies.base import Exchanging
from p2pcodistill.strategies.global_model.strategy import GlobalModel

MAX_OWN_LOSS_RATIO = 0.99
"""The own model counts as better if its validation loss is below this share of the global model's."""


def is_better(own_loss: float, global_loss: float) -> bool:
    """Whether the own model is worth saving. A loss may be negative, as that of a density is."""
    return own_loss < global_loss - (1 - MAX_OWN_LOSS_RATIO) * abs(global_loss)


class OwnModel:
    """Keeps the student of `strategy` as it is now, on the host. Each rank keeps its own part."""

    def __init__(self, strategy: Exchanging | None) -> None:
        assert isinstance(strategy, GlobalModel), "the site has a global model"
        self._part = strategy.part
        self._kept = self._copy()

    @contextlib.contextmanager
    def in_place(self, shift_K: Tensor | None = None) -> Iterator[None]:
        """Give the student what was kept for a while, with the correction for label shift in the bias of its logits.

        That is taken to be its last trained vector with a number for each class. A wrong guess shows in the validation loss.
        """
        before = self._copy()
        try:
            self._put(self._kept)
            if shift_K is not None:
                self._shift(shift_K)
            yield
        finally:
            self._put(before)

    @torch.no_grad()
    def _shift(self, shift_K: Tensor) -> None:
        state = self._part.read()
        biases = [
            name
            for name, tensor in state.tensors.items()
            if tensor.shape == shift_K.shape and name not in state.buffers
        ]
        own = self._part.state()
        for name, part in self._part.cut(dict.fromkeys(biases[-1:], shift_K)):
            own[name].add_(part.to(own[name]))

    def _copy(self) -> dict[str, Tensor]:
        return {name: tensor.to("cpu", copy=True) for name, tensor in self._part.state().items()}

    @torch.no_grad()
    def _put(self, tensors: Mapping[str, Tensor]) -> None:
        for name, own in self._part.state().items():
            own.copy_(tensors[name])
