"""Gives a script that logs no validation loss a learning curve, from the `validate` of `join`."""

from __future__ import annotations

import math

from p2pcodistill.core.teachers.judge import Judge

TIME_SHARE = 0.03
"""Of the time spent on training."""
NUM_POINTS = 50
"""A run has about so many, if there is time. A long run has more at its start."""


class ValidationCurve:
    """One rank's part in measuring the curve of a run with `planned_steps`, which are 0 if they are unknown."""

    def __init__(self, planned_steps: int) -> None:
        self._max_interval_steps = max(1, planned_steps // NUM_POINTS) if planned_steps else math.inf
        self._planned_steps = planned_steps
        self._due_step: float = min(10, self._max_interval_steps)
        self.is_drawn = False
        """Whether the function has given a loss, and the script has logged none; the same on every rank."""

    def measure(self, judge: Judge, step: int, *, script_logs: bool) -> float | None:
        """On every rank: the validation loss after `step` updates, if a point is due. `finish` measures the last one.

        The curve ends for good once the script logs its own losses, which rank 0 knows. A function that fails costs its
        point, and not the training.
        """
        if step < self._due_step or step == self._planned_steps:
            return None
        if judge.ranks.broadcast_object(script_logs):
            self._due_step, self.is_drawn = math.inf, False
            return None
        self._due_step = step + min(max(10, step // 10), self._max_interval_steps)
        if not judge.has_time(step, "curve", TIME_SHARE):
            return None
        with judge.asking("curve"):
            loss = judge.candidate_loss()
        self.is_drawn |= math.isfinite(loss)
        return loss if self.is_drawn else None
