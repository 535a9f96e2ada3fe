"""Schedules the fits of the teachers' distillation weights. All state here is the same on every rank."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

INTERVAL_STEPS = 20
"""The minimum number of steps between two fits of the same teachers."""
MAX_REST_STEPS = 200
GROWTH = 1.5
"""A fit is outdated once a teacher's number of steps has grown by this factor since then."""


class FitSchedule:
    """Decides when the next fit is due. Every `step` is the student's number of completed updates, and `teachers` maps
    each teacher to its own number."""

    def __init__(self) -> None:
        self.fit_step = 0
        self.due_step = 0
        self._measured: dict[str, int] = {}

    def lacks_any(self, teachers: Mapping[str, int]) -> bool:
        """Whether one of these teachers has never been measured."""
        return bool(teachers.keys() - self._measured.keys())

    def is_outdated(self, step: int, teachers: Mapping[str, int], growth: float = GROWTH) -> bool:
        """Whether one of these teachers has never been fitted, or has trained much further since its last fit."""
        if self.lacks_any(teachers):
            return True
        has_grown = any(made > growth * self._measured[name] for name, made in teachers.items())
        return has_grown and step >= self.fit_step + INTERVAL_STEPS

    def note_fit(self, step: int, teachers: Mapping[str, int], *, rest_steps: int) -> None:
        """Record a fit of these teachers. The next one is due after `rest_steps`, clamped between `INTERVAL_STEPS` and
        `MAX_REST_STEPS`."""
        self.fit_step = step
        self.due_step = step + min(max(INTERVAL_STEPS, rest_steps), MAX_REST_STEPS)
        self._measured |= teachers

    def note_look(self, step: int, *, rest_steps: int) -> None:
        """Record a validation of the student alone. The next one is due after `rest_steps`, but at least
        `INTERVAL_STEPS`."""
        self.fit_step, self.due_step = step, step + max(INTERVAL_STEPS, rest_steps)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data."""
        return {"due_step": self.due_step, "fit_step": self.fit_step, "measured": [*self._measured.items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self.due_step, self.fit_step = state["due_step"], state["fit_step"]
        self._measured = dict(state["measured"])
