"""Evaluates an averaging step on the site's validation data, and restores the student bit for bit.

It compares the site's own snapshot from the time of the neighbour's checkpoint, with and without the step. The present
weights would mislead: a stale difference brings back noise that later updates have already removed, so that even the best
neighbour would seem harmful.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from dataclasses import replace

from torch import Tensor

from p2pcodistill.core.strategies.averaging.arithmetic import (
    AveragingUpdate,
    ReferenceWeights,
    WeightBackup,
    floats_of,
)
from p2pcodistill.core.strategies.averaging.batch_norm import BatchNormRecalibration
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.validation.time_budget import Purpose


class AveragingValidator:
    """Evaluates averaging steps with the `Validator` of `context`. All ranks have to make the same calls."""

    def __init__(self, context: Context, backup: WeightBackup) -> None:
        self._validator, self._student, self._backup = context.validator, context.teachers.student, backup
        self.statistics = BatchNormRecalibration(context)

    @property
    def is_available(self) -> bool:
        """Whether the site has a validation that gives a loss."""
        self._validator.directions.confirm_function()
        return self._validator.is_available

    def own_loss(self) -> float | None:
        """Return the validation loss of the student's current weights, or None if the site cannot compute a finite
        one."""
        if not self._validator.is_available:
            return None
        with self._validator.asking(None), self.statistics.measured():
            loss = self._validator.loss()
        return loss if math.isfinite(loss) else None

    def losses(self, move: AveragingUpdate, purpose: Purpose | None) -> tuple[float, float] | None:
        """Return the validation loss with the averaging step `move`, which may be NaN, and the loss without it. The
        student's weights are backed up first, and restored afterwards.

        Returns None if the validation cannot measure the step's effect, for example if it evaluates an EMA instead of the
        student."""
        with self._validator.asking(purpose):
            with self._opened() as state:
                self._backup.take(state, move.theirs)
            try:
                with self._opened() as state:
                    move.assign_origin(state)
                with self.statistics.measured():
                    own_loss = self._validator.loss()
                if not (math.isfinite(own_loss) and self._validator.is_available):
                    return None
                with self._opened() as state:
                    replace(move, origin=ReferenceWeights()).add_to(state)
                with self.statistics.measured():
                    loss = self._validator.candidate_loss()
            finally:
                with self._opened() as state:
                    self._backup.restore(state)
        return None if loss == own_loss else (loss, own_loss)

    @contextlib.contextmanager
    def _opened(self) -> Iterator[dict[str, Tensor]]:
        with self._student.opened():
            yield floats_of(self._student)
