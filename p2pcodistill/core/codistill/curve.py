"""Gives a script that logs no validation loss a learning curve, from the `validate` of `join`."""

from __future__ import annotations

import math

from p2pcodistill.core.teachers.judge import Judge

TIME_SHARE = 0.03
"""Of the time spent on training."""
NUM_POINTS = 50
"""A run has about so many, if there is time. A long run has more at its start."""


class ValidationCurve:
    """One rank's part in measuring the curve."""

    def __init__(self) -> None:
        self._last_step: float = 0
        self.is_drawn = False
        """Whether the function has given a loss, and the script has logged none; the same on every rank."""

    def measure(self, judge: Judge, step: int, planned_steps: int, *, script_logs: bool) -> float | None:
        """On every rank: the validation loss after `step` of the `planned_steps` (0 if unknown), if a point is due.
        `finish` measures the last one.

        The curve ends for good once the script logs its own losses, which rank 0 knows. A function that fails costs its
        point, and not the training.
        """
        interval_steps = min(max(10, step // 10), planned_steps / NUM_POINTS or math.inf)
        if step < self._last_step + interval_steps or step == planned_steps:
            return None
        if judge.ranks.broadcast_object(script_logs):
            self._last_step, self.is_drawn = math.inf, False
            return None
        self._last_step = step
        if not (judge.has_function and judge.has_time(step, "curve", TIME_SHARE)):
            return None
        with judge.asking("curve"):
            loss = judge.candidate_loss()
        self.is_drawn |= math.isfinite(loss)
        return loss if self.is_drawn else None
