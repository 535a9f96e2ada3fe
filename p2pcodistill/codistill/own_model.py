"""A site's own model, beside the global one: its last weights and running statistics, and its class frequencies."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

import torch
from torch import Tensor

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.strategies.base import Exchanging
from p2pcodistill.strategies.global_model.strategy import GlobalModel
from p2pcodistill.telemetry.training_events import OwnModelCompared

MAX_OWN_LOSS_RATIO = 0.99
"""The own model counts as better if its validation loss is below this share of the global model's."""


def is_better(own_loss: float, global_loss: float) -> bool:
    """Whether the own model is worth saving. A loss may be negative, as that of a density is."""
    return own_loss < global_loss - (1 - MAX_OWN_LOSS_RATIO) * abs(global_loss)


@dataclass(frozen=True, slots=True)
class Measured:
    """A model's figures on `num_rows` validation rows. The own model's lead `is_clear` if these rule out chance."""

    loss: float
    metrics: dict[str, float] = field(default_factory=dict)
    is_clear: bool = False
    num_rows: int | None = None


def choose_model(
    codistiller: Codistiller,
    in_place: Callable[[], AbstractContextManager[None]],
    measure: Callable[[bool], Measured],
    *,
    save: Callable[[], None],
    remove: Callable[[], None],
) -> None:
    """Evaluate the site's own model and then the global one, `save` the first if it is better, and report that.

    The student has the global model, and the own one within `in_place`. `measure` is told whether it is the own one, and
    returns the same on all ranks that call this. `remove` deletes what an earlier launch has saved.
    """
    with in_place():
        own = measure(True)
    global_loss = measure(False).loss
    remove()
    if is_saved := is_better(own.loss, global_loss):
        with in_place():
            save()
    is_clear = is_saved and own.is_clear
    codistiller.report(OwnModelCompared(own.loss, global_loss, is_saved, own.metrics, is_clear, own.num_rows))


class OwnModel:
    """Keeps the student of `strategy` as it is now, on the host. Each rank keeps its own part."""

    def __init__(self, strategy: Exchanging | None) -> None:
        assert isinstance(strategy, GlobalModel), "the site has a global model"
        self._part = strategy.part
        self._kept = self._copy()

    @contextlib.contextmanager
    def in_place(
        self, shifted: Callable[[Tensor | None], AbstractContextManager[None]], shift_K: Tensor | None
    ) -> Iterator[None]:
        """Give the student what was kept for a while. `shifted` adds the correction for label shift to its logits."""
        before = self._copy()
        try:
            self._put(self._kept)
            with shifted(shift_K):
                yield
        finally:
            self._put(before)

    @contextlib.contextmanager
    def shifted(self, shift_K: Tensor | None) -> Iterator[None]:
        """For `in_place`: takes the last trained vector with a number for each class for the bias of the logits. A wrong
        guess shows in the validation loss."""
        if shift_K is not None:
            self._shift(shift_K)
        yield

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
