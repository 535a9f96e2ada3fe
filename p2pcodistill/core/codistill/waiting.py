"""Bounded-staleness synchronisation. With `codistillation.wait_s`, a site blocks until its teachers catch up: for their
first checkpoints, whenever it is ahead of them, and for their final weights.

During training, it waits for their reported progress, and not for their weights. It only blocks for a transfer if the run
would otherwise get too few exchanges, or if the transfer is nearly instant (see `backpressure`).

Sites cannot deadlock. Nodes complete a transfer whether or not the ranks train, and a blocked site still loads
checkpoints, and makes an exchange that it has delayed. So all waits for transfers end. After that, each blocked site has
reported its exact progress, and has a checkpoint that is less than an interval old. A site only waits for one that has
reported less progress than its own or, if that reports none, whose checkpoint is more than an interval behind. So the
site with the least progress never waits.

Other sites stop waiting for a site that makes no progress for `wait_s`. So a site publishes at the latest after half of
its own `wait_s`, and makes the few steps that this needs even if it is waiting itself.

A site that can no longer publish reports that. It is then not waited for, and does not wait either.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from p2pcodistill.core.checkpoint.initial_weights import is_marked_final
from p2pcodistill.core.codistill.backpressure import Backpressure
from p2pcodistill.core.codistill.teacher_rounds import TeacherRounds
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.telemetry.training_events import TeachersAwaited, WaitEnded
from p2pcodistill.core.telemetry.wait_timeout import TimeoutReporter
from p2pcodistill.core.words import named

MAX_LEAD_EXCHANGES = 1.25
"""A site never waits for a teacher whose loaded checkpoint is at most this many exchange intervals behind."""
MAX_LEAD_OVER_PACE = 0.5
"""A teacher whose reported progress is at most this many intervals behind does not count as lagging. The margin is needed
because sites only report four times per interval, and each report takes time to arrive."""
MIN_REPORTED_COST_S = 10.0
_LONG_WAIT_S = 60.0
_MAX_KEEP_ALIVE_LEAD = 2.01


@dataclass(slots=True)
class _TeacherStall:
    """A teacher's last known progress, and the total time `waited_s` for which the site has waited for it to advance.

    The progress consists of the `furthest` one that the teacher has reported, its highest announced and loaded steps, and
    its progress towards its first checkpoint (`opening`)."""

    furthest: float | None = None
    announced_step: int = -1
    loaded_step: int = -1
    opening: float = 0.0
    waited_s: float = 0.0


class TeacherWait:
    """Decides which teachers the student of `context` waits for. All ranks make the same calls, and rank 0's clock is
    used."""

    def __init__(
        self, context: Context, run_clock: RunClock, rounds: TeacherRounds, backpressure: Backpressure
    ) -> None:
        self._bank, self._ranks, self._limits = context.teachers, context.ranks, context.limits
        self._wait_s, self._report, self._now_s = context.config.wait_s, context.report, context.clock
        self._warn, self._timeout = context.warn, TimeoutReporter(context.report)
        self._clock, self._rounds, self._backpressure = run_clock, rounds, backpressure
        self._fewest = context.config.fewest_exchanges
        # Neighbours that are not waited for until their progress differs from this.
        self._absent: dict[str, float | None] = {}
        # Neighbours whose transfers are not waited for until they complete another exchange.
        self._unconfirmed: dict[str, int] = {}
        self._stalls: dict[str, _TeacherStall] = {}
        self._awaited: list[str] = []
        self._polled_s = 0.0
        self._began_s: float | None = None
        self._phase = ""
        self._uses_grace = False
        self._first: tuple[int, float] | None = None  # the step and time of the first update
        self._waited_s = self._waited_for_link_s = 0.0  # in total, and since the last exchange
        self._num_exchanges = 0  # at the last poll
        self._last_slow_exchange = -1  # the number of the last exchange that blocked training
        self._slow_links: dict[str, float] = {}  # how long each link has delayed this exchange

    def holds(self, step: int) -> bool:
        """Return whether the site has to `poll` before its next update, after `step` updates."""
        self._first = self._first or (step, self._now_s())
        if is_behind := bool(self.behind(step)):
            self._backpressure.refresh(step)
        return self._began_s is not None or (is_behind and bool(self.behind(step)))

    def step_s(self, step: int) -> float | None:
        """Return the mean duration of an update without waiting, on this rank's clock. It is None before the second
        update."""
        if self._first is None or step <= self._first[0]:
            return None
        return (self._now_s() - self._first[1] - self._waited_s) / (step - self._first[0])

    def behind(self, step: int) -> list[str]:
        """The neighbours that the next update has to wait for."""
        if not self._wait_s or self._clock.published is None:
            return []
        return [name for name in self.training() if self._reason(name, step)] or self._undelivered(step)

    def _reason(self, name: str, step: int) -> str:
        """Return why the site waits for this teacher, or "" if it does not. A teacher that is far behind is not waited
        for."""
        clock, version, pace = self._clock, self._bank.versions.get(name), self._clock.paces.get(name)
        if version is None:
            return "start"
        lead, planned = clock.lead(name, version.step, step), clock.planned_with(name, step)
        if lead <= MAX_LEAD_EXCHANGES * planned or (pace is not None and pace.is_last):
            return ""
        interval = clock.interval_with(name, step)
        is_due = MAX_LEAD_EXCHANGES * interval < lead <= clock.far(name, step)
        if pace is None:
            return "pace" if is_due else ""
        margin = min(
            MAX_LEAD_OVER_PACE * interval,
            max(planned, 1 / self._fewest),
            # The margin is bounded, however slow the link is.
        )
        if margin < clock.progress(step - 1) - pace.progress <= clock.far(name, step):
            return "pace"
        if not (is_due and self._backpressure.is_quick):
            return ""
        if pace.progress < clock.progress(step):  # it would have to wait for this teacher later anyway
            return "pace"
        return "grace" if name in clock.positions and pace.published > clock.positions[name].progress else ""

    def _undelivered(self, step: int) -> list[str]:
        """Return the neighbours whose transfers the site has to block for, to reach its minimum number of exchanges."""
        if not (self._clock.is_put_off and self._clock.is_at_floor(step)):
            return []
        ended = self._bank.teachers.keys() - self.training()
        completed = self._backpressure.num_completed
        return [
            name
            for name in self._backpressure.pending
            if name not in ended and self._unconfirmed.get(name) != completed[name]
        ]

    def _furthest(self, name: str) -> float | None:
        """Return a neighbour's progress. For a student that is not also a teacher, that is the number of completed
        exchanges."""
        is_teacher = name in self._bank.teachers
        return self._clock.furthest.get(name) if is_teacher else self._backpressure.num_completed[name]

    def training(self) -> list[str]:
        """Return the teachers from which further checkpoints are expected."""
        gone = self._rounds.refused | self._limits.expired
        return [
            name
            for name, teacher in self._bank.teachers.items()
            if name not in gone
            and (name not in self._absent or self._absent[name] != self._furthest(name))
            and not (
                loaded.is_last
                if (loaded := self._clock.positions.get(name))
                else is_marked_final(teacher.start)
            )
        ]

    def poll(self, step: int, names: Iterable[str], *, is_end: bool = False) -> bool:
        """Return whether to keep waiting for any of these neighbours. Call it after a consensus round."""
        now_s, before = self._now_s(), self._awaited
        passed_s = now_s - self._polled_s if before else 0.0
        self._count(step, passed_s)
        self._awaited, self._polled_s = [*names], now_s
        finished = (
            {*self._awaited} if self._backpressure.is_withdrawn else {*self._awaited} & self._rounds.finished
        )
        timed_out = {name for name in self._awaited if self._stall_of(name).waited_s >= self._wait_s}
        if self._waited_for_link_s >= self._wait_s:  # even if these neighbours make progress
            timed_out |= self._slow_links.keys() & self._awaited
            self._waited_for_link_s, self._slow_links = 0.0, {}
        finished, timed_out = self._ranks.broadcast_object([sorted(finished), sorted(timed_out - finished)])
        for name in (*finished, *timed_out):
            self._absent[name] = self._furthest(name)
            self._awaited.remove(name)
            if name in self._backpressure.pending:
                self._unconfirmed[name] = self._backpressure.num_completed[name]
        if timed_out or (self._began_s is not None and not self._awaited):
            waited_s = 0.0 if self._began_s is None else now_s - self._began_s
            self._report(WaitEnded(step, max(waited_s, self._wait_s) if timed_out else waited_s, timed_out))
            self._began_s, before = None, []
        reasons = {self._reason(name, step) for name in self._awaited if name in self._bank.teachers}
        phase = "end" if is_end else "start" if "start" in reasons else "pace" if any(reasons) else "link"
        if phase == "start" and (self._phase == "keyframe" or any(map(self._is_slow, self._awaited))):
            phase = "keyframe"
        if self._awaited:
            self._began_s = now_s if self._began_s is None else self._began_s
            if (self._awaited, phase) != (before, self._phase):
                shown_phase = "host" if phase == "link" and self._clock.is_host_slower else phase
                self._report(TeachersAwaited(step, [*self._awaited], shown_phase, self._wait_s))
                self._timeout.begin(now_s, self._wait_s)
            spent_s = min(self._stalls[name].waited_s for name in self._awaited)
            spent_s = max(spent_s, self._waited_for_link_s) if phase == "link" else spent_s
            self._timeout.update(now_s, self._wait_s - spent_s)
        self._phase, self._uses_grace = phase, reasons == {"grace"}
        if self._awaited and all(map(self._has_unloaded_version, self._awaited)):
            # Another checkpoint would only add load to a link that is too slow.
            self._clock.postpone_sign_of_life(passed_s)
        owes_step = self._clock.owes_exchange and not self._clock.is_put_off
        return bool(self._awaited) and (is_end or not (owes_step and self._may_step(step)))

    def _count(self, step: int, passed_s: float) -> None:
        """Add `passed_s`, the time waited since the last poll, to the counters."""
        for name in self._awaited:
            self._stalls[name].waited_s += passed_s
        self._waited_s += passed_s
        self._backpressure.used_grace_s += passed_s * self._uses_grace
        if self._phase == "link":
            self._waited_for_link_s += passed_s
            self._slow_links |= {name: self._slow_links.get(name, 0.0) + passed_s for name in self._awaited}
        # At the first poll after an exchange, the next exchange may already be delayed.
        has_exchanged = self._clock.num_exchanges > self._num_exchanges
        if self._slow_links and (has_exchanged or not self._clock.is_put_off):
            self._warn_of_cost(step, self._num_exchanges + has_exchanged)
            for name, paused_s in self._slow_links.items():  # a completed transfer was no stall
                self._stalls[name].waited_s = max(0.0, self._stalls[name].waited_s - paused_s)
            self._waited_for_link_s, self._slow_links = 0.0, {}
        self._num_exchanges = self._clock.num_exchanges

    def _warn_of_cost(self, step: int, number: int) -> None:
        """Warn about the expected total waiting time after the exchange `number` has blocked training, assuming that the
        remaining exchanges take as long. A single short wait is ignored, since the link may still have been busy with a
        keyframe."""
        clock, step_s = self._clock, self.step_s(step)
        is_again, self._last_slow_exchange = self._last_slow_exchange + 1 == number, number
        if step_s is None or not (is_again or self._waited_for_link_s >= _LONG_WAIT_S):
            return
        run_s, left = step_s * clock.length(step), max(0.0, 1 - clock.progress(step))
        transfer_s = clock.real_interval(step) * run_s + self._waited_for_link_s
        num_exchanges = min(self._fewest, round(1 / clock.usual_interval(step)))
        if (cost_s := left * (num_exchanges * transfer_s - run_s)) < MIN_REPORTED_COST_S:
            return
        slow, included = f"the link to {' and '.join(map(named, sorted(self._slow_links)))}", "encoding"
        if clock.is_host_slower:
            slow, included = "the processor, which encodes and decodes the frames,", "the link"
        self._warn(
            f"{slow} is too slow for {num_exchanges} "
            f"exchanges of {_format_duration(transfer_s)} each, {included} included. Waiting for them will add about "
            f"{_format_duration(cost_s)} to the remaining {_format_duration(left * run_s)} of training. "
            f"To wait less and learn less, set codistillation.min_exchanges below {num_exchanges} at all sites, "
            "but not to 0",
            topic="cost of waiting",
        )

    def _may_step(self, step: int) -> bool:
        """Whether the site may make a step for a keep-alive checkpoint while it waits. Without this bound, a site with few
        steps could complete its whole run that way."""
        clock, versions = self._clock, self._bank.versions
        return all(
            clock.lead(name, versions[name].step if name in versions else 0, step + 1)
            <= _MAX_KEEP_ALIVE_LEAD * max(clock.usual_interval(step), clock.interval_with(name, step))
            for name in self._awaited
        )

    def _stall_of(self, name: str) -> _TeacherStall:
        """Return the teacher's stall, which is reset if it has advanced. Steps are compared and not versions, because a peer
        that keeps restarting has ever newer versions without any progress."""
        known, newest = self._stalls.get(name, _TeacherStall()), self._rounds.newest.get(name)
        loaded, pace = self._bank.versions.get(name), self._clock.paces.get(name)
        reached = _TeacherStall(
            self._furthest(name),
            max(known.announced_step, -1 if newest is None else newest.step),
            max(known.loaded_step, -1 if loaded is None else loaded.step),
            max(known.opening, 0.0 if pace is None or pace.published else pace.progress),
        )
        self._stalls[name] = known if reached == replace(known, waited_s=0.0) else reached
        return self._stalls[name]

    def _has_unloaded_version(self, name: str) -> bool:
        return self._rounds.newest.get(name) not in (None, self._bank.versions.get(name))

    def _is_slow(self, name: str) -> bool:
        """Whether a frame of this teacher has been downloading for a long time. Only rank 0 has this information."""
        return name in self._backpressure.fetching and self._stalls[name].waited_s >= MIN_REPORTED_COST_S


def _format_duration(duration_s: float) -> str:
    if duration_s < 120:
        return f"{duration_s:.0f} s"
    return f"{duration_s / 60:.0f} min" if duration_s < 7200 else f"{duration_s / 3600:.1f} h"
