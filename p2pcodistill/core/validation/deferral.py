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

    def __init__(self, judge: Validator, need: DistillationTrigger, clock: RunClock) -> None:
        self._judge, self._need, self._clock = judge, need, clock
        self.is_waiting = not need.admits_all(0)
        """Whether all teachers wait, so that their weights are not used."""
        self.first_step: int | None = None
        """The step from which a teacher has taught before the end of burn-in."""
        self.source, self._loss = "", math.inf
        """On what the student was last measured, and its loss there."""

    def decide(self, step: int) -> None:
        """Ask the need anew."""
        need = self._need
        self.is_waiting = not (need.admits_all(step) or need.admitted(self._judge.bank.teaching, step))
        if need.leaders and self.first_step is None and step < self._clock.burn_in_steps(step):
            self.first_step = step

    def teachers(self) -> tuple[set[str], bool]:
        """Who waits with all others, and whether that is because the student is known not to overfit."""
        if not (self.is_waiting and self._judge.bank.teaching):
            return set(), False
        return {*self._judge.bank.teaching}, not math.isnan(self._need.gap)

    def look(self, step: int, num_classes: int | None) -> None:
        """While all teachers wait, it is the student's own loss that has to be fresh."""
        judge = self._judge
        with judge.asking("stall"), contextlib.suppress(UnusableError):  # which the judge has told
            if judge.can_mix:
                found = judge.mixtures((), num_classes, finds_label_loss=not self._need.is_for_all)
                self._need.note_validation(found.label_loss, step)
                self.note_loss(found.loss_of({}), step, found.source)
            else:
                self.note_loss(judge.loss(), step, "own validation")

    def note_loss(self, loss: float, step: int, source: str) -> None:
        """A look or a fit has measured the student. If its validation loss rises while it waits, it has stalled."""
        if source == "own validation" and self._judge.returns_metric:
            self._judge.known_loss = step, loss
        if self.is_waiting and source.endswith("validation") and source == self.source:
            self._clock.has_stalled |= loss > self._loss
        self.source, self._loss = source, loss

    def state_dict(self) -> dict[str, Any]:
        """Entries for the state of the fit."""
        return {
            "is_waiting": self.is_waiting,
            "first_step": self.first_step,
            "last_fit": (self.source, self._loss),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from the `state` of the fit."""
        self.is_waiting, self.first_step = state["is_waiting"], state["first_step"]
        self.source, self._loss = state["last_fit"]
