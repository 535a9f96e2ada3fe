"""With `codistillation.wait_s`, a site waits for its teachers: for their first checkpoints, whenever it is ahead of them,
and for their last weights.

Sites cannot wait for each other in a circle. Each tells its progress at least once an interval, and only waits for one
that has told more than an interval less than its own. So the site that has told the least never waits.

A site must not look gone to those that wait for it. So it publishes at the latest after half of its limit, and makes one
step for that if it is waiting itself.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from p2pcodistill.core.checkpoint.initial_weights import tells_last
from p2pcodistill.core.codistill.teacher_rounds import TeacherRounds
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.telemetry.training_events import TeachersAwaited, WaitEnded

MAX_LEAD_EXCHANGES = 1.25
"""A site trains on for a quarter of an interval while a neighbour's checkpoint is due. More would hide slower transfers, but
late means teach less."""
_MAX_LEAD_WITH_SIGNS = 2.01


@dataclass(slots=True)
class _Silence:
    """The site has `waited_s`, perhaps in several waits, for a teacher to get beyond the `furthest` checkpoint that is
    loaded, or the highest step that it has announced."""

    furthest: float | None = None
    announced_step: int = -1
    waited_s: float = 0.0


class Waiting:
    """Whom the student of `context` waits for. All ranks make the same calls, and the clock of rank 0 counts."""

    def __init__(self, context: Context, run_clock: RunClock, rounds: TeacherRounds) -> None:
        self._bank, self._ranks, self._limits = context.teachers, context.ranks, context.limits
        self._wait_s, self._report, self._now_s = context.config.wait_s, context.report, context.clock
        self._clock, self._rounds = run_clock, rounds
        self._absent: dict[str, float | None] = {}  # not waited for until they get further than this
        self._silences: dict[str, _Silence] = {}
        self._awaited: list[str] = []
        self._polled_s = 0.0
        self._began_s: float | None = None
        self._is_end = False

    def holds(self, step: int) -> bool:
        """After `step` updates: whether to `poll` before the next."""
        return self._began_s is not None or bool(self.behind(step))

    def behind(self, step: int) -> list[str]:
        """The teachers that the next update has to wait for. One that is far behind has to catch up by itself."""
        clock, versions = self._clock, self._bank.versions
        if not self._wait_s or clock.published is None:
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
            and (name not in self._absent or self._absent[name] != self._clock.furthest.get(name))
            and not (told.is_last if (told := self._clock.told.get(name)) else tells_last(teacher.start))
        ]

    def poll(self, step: int, names: Iterable[str], *, is_end: bool = False) -> bool:
        """After a round of agreement: whether to go on waiting for any of these teachers."""
        now_s, before = self._now_s(), self._awaited
        passed_s = now_s - self._polled_s if before else 0.0
        for name in before:
            self._silences[name].waited_s += passed_s
        self._awaited, self._polled_s = [*names], now_s
        finished = self._rounds.finished.intersection(self._awaited)
        silent = {name for name in self._awaited if self._silence_of(name).waited_s >= self._wait_s}
        finished, silent = self._ranks.broadcast_object([sorted(finished), sorted(silent - finished)])
        for name in (*finished, *silent):
            self._absent[name] = self._clock.furthest.get(name)
            self._awaited.remove(name)
        if silent or (self._began_s is not None and not self._awaited):
            waited_s = 0.0 if self._began_s is None else now_s - self._began_s
            self._report(WaitEnded(step, max(waited_s, self._wait_s) if silent else waited_s, silent))
            self._began_s, before = None, []
        if self._awaited:
            self._began_s = now_s if self._began_s is None else self._began_s
            if (self._awaited, is_end) != (before, self._is_end):
                phase = (
                    "end" if is_end else "start" if {*self._awaited} - self._bank.versions.keys() else "pace"
                )
                self._report(TeachersAwaited(step, [*self._awaited], phase, self._wait_s))
        self._is_end = is_end
        if self._awaited and all(map(self._is_under_way, self._awaited)):
            self._clock.postpone_sign_of_life(passed_s)  # it would only add to a link that is too slow
        return bool(self._awaited) and (is_end or not (self._clock.owes_exchange and self._may_step(step)))

    def _may_step(self, step: int) -> bool:
        """Signs of life must not carry a site with few steps through its run."""
        clock, versions = self._clock, self._bank.versions
        return all(
            clock.lead(name, versions[name].step if name in versions else 0, step + 1)
            <= _MAX_LEAD_WITH_SIGNS * clock.interval_with(name, step)
            for name in self._awaited
        )

    def _silence_of(self, name: str) -> _Silence:
        """A peer that keeps restarting has ever newer versions, but makes no progress."""
        known, newest = self._silences.get(name, _Silence()), self._rounds.newest.get(name)
        reached = (
            self._clock.furthest.get(name),
            max(known.announced_step, -1 if newest is None else newest.step),
        )
        self._silences[name] = (
            known if reached == (known.furthest, known.announced_step) else _Silence(*reached)
        )
        return self._silences[name]

    def _is_under_way(self, name: str) -> bool:
        return self._rounds.newest.get(name) not in (None, self._bank.teachers[name].version)
