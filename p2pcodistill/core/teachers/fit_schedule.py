"""When the teachers' weights are fitted, and on which batches. Everything here is the same on every rank.

Validation data come first. If there have been none lately, training batches are measured (*probed*) while they are new to
the student. Batches that repeat are the last resort, since the student may know them by heart.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pcodistill.core.checkpoint.manifest import Version

INTERVAL_STEPS = 20
"""The least number of steps from a fit to the next measurement."""
MAX_REST_STEPS = 200
VALID_STEPS = 100
"""Training batches are not measured for so many steps after a validation."""
GROWTH = 1.5
"""A resting teacher is measured again once it has made so many times the steps that it had at its last fit."""


class FitSchedule:
    """Every `step` is the student's number of completed updates."""

    def __init__(self) -> None:
        self.probe_step: int | None = None
        """Since when training batches are measured; None if they are not."""
        self.is_from_validation = False
        """Whether the present weights were fitted on validation data."""
        self.fit_step: int | None = None
        """That of the last attempt to fit."""
        self._due_step = 0
        self._earliest_step = 0
        self._resting: dict[str, int] = {}  # the steps that each had made then

    def is_due(self, step: int, versions: Mapping[str, Version]) -> bool:
        """Whether it is time to measure teachers with these `versions`."""
        return step >= self._due_step or (step >= self._earliest_step and self._has_any_grown(versions))

    def is_validation_outdated(self, step: int, versions: Mapping[str, Version]) -> bool:
        """Whether the loop seems to have stopped validating, while a teacher that rests has trained on."""
        return step > 2 * (self.fit_step or 0) + VALID_STEPS and self._has_any_grown(versions)

    def _has_any_grown(self, versions: Mapping[str, Version]) -> bool:
        return any(
            name in versions and versions[name].step > GROWTH * step for name, step in self._resting.items()
        )

    def note_fit(
        self, step: int, weights: Mapping[str, float], versions: Mapping[str, Version], num_batches: int
    ) -> None:
        """A fit on so many validation batches has ended. The more it has cost, the later the next one comes."""
        rest_steps = 0 if any(weights.values()) else step // 4
        if self.probe_step is not None and not (weights and all(weights.values())):
            rest_steps = max(rest_steps, 10 * (step - self.probe_step))
        self._earliest_step = step + num_batches + INTERVAL_STEPS
        self._due_step = max(self._earliest_step, step + num_batches + min(rest_steps, MAX_REST_STEPS))
        self._resting = {name: version.step for name, version in versions.items() if weights.get(name) == 0}
        self.fit_step = step
        self.probe_step = None

    def state_dict(self) -> dict[str, Any]:
        """Plain data."""
        return {
            "due_step": self._due_step,
            "is_from_validation": self.is_from_validation,
            "fit_step": self.fit_step,
            "earliest_step": self._earliest_step,
            "resting": list(self._resting.items()),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`. That of 0.4.0 only has the first two entries."""
        self._due_step = state["due_step"]
        self.is_from_validation = state["is_from_validation"]
        self.fit_step = state.get("fit_step", self._due_step or None)
        self._earliest_step = state.get("earliest_step", self._due_step)
        self._resting = dict(state.get("resting", ()))
