"""Asks the site's validation about a move, and leaves the student as it was, to the bit.

It compares the move's origin with the origin plus the move. The present weights would mislead: a late difference brings
back noise that their updates have already removed, so that even the best teacher would seem to do harm.
"""

from __future__ import annotations

import math

from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.strategies.averaging.batch_norm import FreshStatistics
from p2pcodistill.core.strategies.averaging.moves import Move, floats_of
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.gate import MEAN

TIME_SHARE = 0.2
"""Of the training time, for all teachers together. That is less than the forward passes of one of them."""


class MoveValidation:
    """Asks the judge of `context`. All ranks have to make the same calls."""

    def __init__(self, context: Context) -> None:
        self._judge, self._bank = context.judge, context.teachers
        self.statistics = FreshStatistics(context)

    @property
    def is_available(self) -> bool:
        """Whether the site has a validation that gives a loss."""
        self._judge.directions.confirm_function()
        return self._judge.is_available

    def has_time(self, teacher: str, step: int) -> bool:
        """Whether one more validation for this teacher is within its part of the time."""
        return self._judge.has_time(step, f"weights of {teacher}", TIME_SHARE / len(self._bank.teachers))

    def own_loss(self) -> float | None:
        """The loss of the student as it is; None if the site cannot tell."""
        if not self._judge.is_available:
            return None
        with self._judge.asking("start"), self.statistics.measured():
            loss = self._judge.loss()
        return loss if math.isfinite(loss) else None

    def losses(self, teacher: str, move: Move) -> tuple[float, float] | None:
        """The loss with the move, which may be NaN, and without it. The student waits in the gate's model for trials.

        None if the validation cannot tell, as when it reads a moving average in place of the student."""
        self._bank.copy_student(like=teacher)
        with self._judge.asking(f"weights of {teacher}"):
            try:
                self._put(move, 0.0)
                with self.statistics.measured():
                    own_loss = self._judge.loss()
                if not (math.isfinite(own_loss) and self._judge.is_available):
                    return None
                self._put(move, move.share)
                with self.statistics.measured():
                    loss = self._judge.candidate_loss()
            finally:
                self._put(move, None)
        return None if loss == own_loss else (loss, own_loss)

    def _put(self, move: Move, share: float | None) -> None:
        """Give the student the origin plus this `share` of the difference; with None, its own weights again."""
        student = self._bank.student
        with in_training_mode(student.module), self._bank.opened(MEAN) as own:
            state = floats_of(student)
            if share is not None:
                move.put_origin(state, own, share)
                return
            for name in move.theirs:
                state[name].copy_(own[name])
