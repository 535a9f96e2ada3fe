"""With `codistillation.wait_s`, a site waits for its teachers: for their first checkpoints, whenever it is ahead of them,
and for their last weights.

Sites cannot wait for each other in a circle. Each tells its progress at least once an interval, and only waits for one
that has told more than an interval less than its own. So the site that has told the least never waits.

A site that waits must not look gone to those that wait for it. So after half of its limit, it makes one step and publishes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Literal, TypeAlias

from p2pcodistill.core.checkpoint.initial_weights import tells_last
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.codistill.teacher_rounds import TeacherRounds
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.telemetry.training_events import TeachersAwaited, WaitEnded

MAX_LEAD_EXCHANGES = 1.25
"""A site trains on for a quarter of an interval while a neighbour's checkpoint is due. More would hide slower transfers, but
late means teach less."""

Phase: TypeAlias = Literal["start", "pace", "end"]
_Sign: TypeAlias = tuple[Version | None, Version | None]
"""The versions of a teacher that are announced and loaded. It has made progress if either changes."""


class Waiting:
    """Whom the student of `context` waits for. All ranks make the same calls, and the clock of rank 0 counts."""

    def __init__(self, context: Context, run_clock: RunClock, rounds: TeacherRounds) -> None:
        self._bank, self._ranks, self._limits = context.teachers, context.ranks, context.limits
        self._wait_s, self._report = context.config.wait_s, context.report
        self._now_s: Callable[[], float] = context.clock
        self._clock, self._rounds = run_clock, rounds
        self._absent: dict[str, Version | None] = {}  # not waited for until another version is loaded
        self._awaited: dict[str, tuple[_Sign, float]] = {}  # with the time since the last progress
        self._began_s: float | None = None
        self._stepped_s = 0.0  # when the site last made a step within this wait
        self._given_up: list[str] = []
        self._is_end = False

    def holds(self, step: int) -> bool:
        """After `step` updates: whether to `poll` before the next."""
        return self._began_s is not None or bool(self.behind(step))

    def behind(self, step: int) -> list[str]:
        """The teachers that the next update has to wait for. One that is far behind has to catch up by itself."""
        clock, versions = self._clock, self._bank.versions
        if not self._wait_s or clock.published is None or clock.owes_exchange:
            return []
        return [
            name
            for name in self.training()
            if name not in versions
            or MAX_LEAD_EXCHANGES * clock.interval_with(name, step)
            < clock.lead(name, versions[name].step, step)
            <= clock.far(name, step)
        ]

    def training(self) -> list[str]:
        """The teachers from which more is to be expected."""
        gone = self._rounds.refused | self._limits.expired
        return [
            name
            for name, teacher in self._bank.teachers.items()
            if name not in gone
            and (name not in self._absent or self._absent[name] != teacher.version)
            and not (told.is_last if (told := self._clock.told.get(name)) else tells_last(teacher.start))
        ]

    def poll(self, step: int, names: Iterable[str], *, is_end: bool = False) -> bool:
        """After a round of agreement: whether to go on waiting for any of these teachers."""
        now_s, versions, before = self._now_s(), self._bank.versions, self._awaited
        self._awaited = {}
        for name in names:
            sign = self._rounds.newest.get(name), versions.get(name)
            self._awaited[name] = (
                before[name] if name in before and before[name][0] == sign else (sign, now_s)
            )
        finished = self._rounds.finished & self._awaited.keys()
        silent = {name for name, (_, since_s) in self._awaited.items() if now_s - since_s >= self._wait_s}
        is_overdue = self._began_s is not None and now_s - self._stepped_s >= self._wait_s / 2
        finished, silent, is_overdue = self._ranks.broadcast_object(
            [sorted(finished), sorted(silent - finished), is_overdue]
        )
        for name in (*finished, *silent):
            self._absent[name] = versions.get(name)
            del self._awaited[name]
        self._given_up += silent
        if self._awaited and self._began_s is None:
            self._began_s = self._stepped_s = now_s
        if self._awaited and (self._awaited.keys(), is_end) != (before.keys(), self._is_end):
            phase: Phase = "end" if is_end else "start" if self._awaited.keys() - versions else "pace"
            self._report(TeachersAwaited(step, [*self._awaited], phase, self._wait_s))
        if not self._awaited and self._began_s is not None:
            self._report(WaitEnded(step, now_s - self._began_s, self._given_up))
            self._began_s, self._given_up = None, []
        self._is_end = is_end
        if self._awaited and is_overdue and not is_end:
            self._stepped_s, self._clock.owes_exchange = now_s, True
            return False
        return bool(self._awaited)
