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
        self._judge, self._student, self._backup = context.judge, context.teachers.student, backup
        self.statistics = BatchNormRecalibration(context)

    @property
    def is_available(self) -> bool:
        """Whether the site has a validation that gives a loss."""
        self._judge.directions.confirm_function()
        return self._judge.is_available

    def own_loss(self) -> float | None:
        """The loss of the student as it is; None if the site cannot measure it."""
        if not self._judge.is_available:
            return None
        with self._judge.asking(None), self.statistics.measured():
            loss = self._judge.loss()
        return loss if math.isfinite(loss) else None

    def losses(self, move: AveragingUpdate, purpose: Purpose | None) -> tuple[float, float] | None:
        """The loss with the move, which may be NaN, and without it. The student's own weights wait in the backup.

        None if the validation cannot measure it, as when it reads a moving average in place of the student."""
        with self._judge.asking(purpose):
            with self._opened() as state:
                self._backup.take(state, move.theirs)
            try:
                with self._opened() as state:
                    move.assign_origin(state)
                with self.statistics.measured():
                    own_loss = self._judge.loss()
                if not (math.isfinite(own_loss) and self._judge.is_available):
                    return None
                with self._opened() as state:
                    replace(move, origin=ReferenceWeights()).add_to(state)
                with self.statistics.measured():
                    loss = self._judge.candidate_loss()
            finally:
                with self._opened() as state:
                    self._backup.restore(state)
        return None if loss == own_loss else (loss, own_loss)

    @contextlib.contextmanager
    def _opened(self) -> Iterator[dict[str, Tensor]]:
        with self._student.opened():
            yield floats_of(self._student)
