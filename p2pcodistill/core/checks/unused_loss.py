"""Detects updates in which distillation was due, but the script has not called `Codistiller.loss`, or has dropped its
result."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import LossUseChanged


class UnusedLossCheck(Check):
    """Reports when such updates begin and end. Each gap has to be twice as long as the one before, so that a script which
    only distils now and then does not fill the log."""

    def __init__(self, report: Callable[[Event], None], was_due: Callable[[int], bool]) -> None:
        """`was_due(step)` says whether anybody was to teach in the update after that step."""
        self._report, self._was_due = report, was_due
        self._has_gradient = False
        self._num_missed, self._min_gap_steps = 0, 1

    def after_loss(self, batch: Batch, term: Tensor | None) -> None:
        """`term` is used once a backward pass reaches it."""
        if term is not None and term.requires_grad:
            term.register_hook(self._note_gradient)  # type: ignore[no-untyped-call]

    def _note_gradient(self, _: Tensor) -> None:
        self._has_gradient = True

    def after_update(self, step: int) -> None:
        if self._has_gradient:
            if self._num_missed >= self._min_gap_steps:
                self._report(LossUseChanged(step - 1, is_used=True))
                self._min_gap_steps *= 2
            self._has_gradient, self._num_missed = False, 0
        elif self._was_due(step - 1):
            self._num_missed += 1
            if self._num_missed == self._min_gap_steps:
                self._report(LossUseChanged(step - 1, is_used=False))
