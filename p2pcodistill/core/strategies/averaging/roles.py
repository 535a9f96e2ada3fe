"""Decides which neighbours a site that averages also distils from. Under `weight = "auto"`, these are only the neighbours
that it cannot average with, such as those with another architecture or other initial weights.

On top of averaging, distillation gains almost nothing, and costs a forward pass in each step and a copy of the model.
"""

from __future__ import annotations

from p2pcodistill.core.strategies.averaging.steps import AveragingSteps
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.bank import ADVICE_ON_ROOM
from p2pcodistill.core.telemetry.training_events import TeachersIdle
from p2pcodistill.core.words import named

_RETRY_STEPS = 50
"""If a teacher did not fit into device memory, retry after this many steps: other processes may have freed some."""


class TeacherRoles:
    """Marks the teachers in the bank of `context` that are used for distillation, and allocates their device memory. All
    ranks make the same calls."""

    def __init__(self, context: Context, averaging: AveragingSteps) -> None:
        self._context, self._bank, self._averaging = context, context.teachers, averaging
        self._retry_steps: dict[str, int] = {}
        self._reported: dict[str, str] = {}
        for name, teacher in self._bank.teachers.items():
            teacher.teaches = not self._bank.is_like_student(name)

    def assign(self, step: int, *, is_training: bool) -> None:
        """Update the roles after each synchronisation of the ranks. After training, no further teacher is activated."""
        reasons: dict[str, str] = {}
        for name in self._bank.versions:
            teacher, why = self._bank.teachers[name], self._why_idle(name, step)
            if not (why or teacher.teaches) and is_training and not self._allocate_on_device(name, step):
                why = "memory"
            teacher.teaches = not why and (is_training or teacher.teaches)
            reasons |= {name: why} if why else {}
        if reasons != self._reported:
            self._reported = reasons
            self._context.report(TeachersIdle(step, reasons))

    def _allocate_on_device(self, name: str, step: int) -> bool:
        if self._bank.bring_to_device(name):
            self._context.warn.withdraw(f"room for {name}")
            return True
        self._context.warn(
            f"there is no room for the model of {named(name)} on {self._bank.device}, so this site does not learn "
            f"from its predictions: {ADVICE_ON_ROOM}",
            topic=f"room for {name}",
        )
        self._retry_steps[name] = step + _RETRY_STEPS
        return False

    def _why_idle(self, name: str, step: int) -> str:
        """Return why this loaded teacher is not used for distillation (see `TeachersIdle`), or "" if it is used."""
        is_averaged, is_wanted = (
            self._bank.teachers[name].is_averaged,
            self._context.gate.evaluates_all_everywhere,
        )
        if is_averaged and not is_wanted:
            return "averaged"
        if not is_wanted and self._averaging.may_soon_share_start(name, step):
            return "adoption"
        return "memory" if step < self._retry_steps.get(name, 0) else ""
