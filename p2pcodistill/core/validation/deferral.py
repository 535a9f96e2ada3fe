"""Defers distillation while no teacher is useful (see `trigger`), and meanwhile validates the student alone to detect
when that changes."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from typing import Any

from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.validation.ensemble import UnusableError
from p2pcodistill.core.validation.trigger import DistillationTrigger
from p2pcodistill.core.validation.validator import Validator


class DistillationDeferral:
    """Tracks whether all teachers are deferred. All ranks make the same calls, and have the same attributes."""

    def __init__(self, validator: Validator, trigger: DistillationTrigger, clock: RunClock) -> None:
        self._validator, self._trigger, self._clock = validator, trigger, clock
        self.is_waiting = not trigger.admits_all(0)
        """Whether distillation is deferred for all teachers, so that their fitted weights are not used."""
        self.first_step: int | None = None
        """The step at which distillation began, if that was before the end of burn-in."""
        self.source, self._loss = "", math.inf
        """The kind of data on which the student was last evaluated, and its loss on them."""

    def decide(self, step: int) -> None:
        """Update `is_waiting` and `first_step` from the trigger's current state."""
        trigger = self._trigger
        self.is_waiting = not (
            trigger.admits_all(step) or trigger.admitted(self._validator.bank.teaching, step)
        )
        if trigger.leaders and self.first_step is None and step < self._clock.burn_in_steps(step):
            self.first_step = step

    def teachers(self) -> tuple[set[str], bool]:
        """Return all teachers if distillation is deferred, and whether that is because the student is known not to
        overfit."""
        if not (self.is_waiting and self._validator.bank.teaching):
            return set(), False
        return {*self._validator.bank.teaching}, not math.isnan(self._trigger.gap)

    def look(self, step: int, num_classes: int | None) -> None:
        """Validate the student alone. While distillation is deferred, its loss shows when it starts to overfit."""
        validator = self._validator
        with validator.asking("stall"), contextlib.suppress(UnusableError):  # the validator has warned
            if validator.can_mix:
                found = validator.mixtures((), num_classes, finds_label_loss=not self._trigger.is_for_all)
                self._trigger.note_validation(found.label_loss, step)
                self.note_loss(found.loss_of({}), step, found.source)
            else:
                self.note_loss(validator.loss(), step, "own validation")

    def note_loss(self, loss: float, step: int, source: str) -> None:
        """Record a loss of the student, from `look` or from a fit. If its validation loss rises while distillation is
        deferred, training counts as stalled."""
        if source == "own validation" and self._validator.returns_metric:
            self._validator.known_loss = step, loss
        if self.is_waiting and source.endswith("validation") and source == self.source:
            self._clock.has_stalled |= loss > self._loss
        self.source, self._loss = source, loss

    def state_dict(self) -> dict[str, Any]:
        """Return the entries that this class adds to the fit's `state_dict`."""
        return {
            "is_waiting": self.is_waiting,
            "first_step": self.first_step,
            "last_fit": (self.source, self._loss),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore these entries from the fit's `state`."""
        self.is_waiting, self.first_step = state["is_waiting"], state["first_step"]
        self.source, self._loss = state["last_fit"]
