"""Backpressure: a site that averages or waits for its neighbours delays its next checkpoint until its last exchange is
complete. Training continues meanwhile.

Each checkpoint is sent as a difference from the previous one, so on a slow link they would queue up, and arrive ever
later. Most would then be useless for averaging: they were taken before the last averaging step, whose correction they
would apply a second time. For the same reason, an exchange is only complete once the teachers' checkpoints of about the
same time have arrived.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection

from p2pcodistill.core.checkpoint.manifest import Version, is_overtaken
from p2pcodistill.core.checkpoint.position import WITHDRAWN, ProgressReport
from p2pcodistill.core.codistill.exchange import Exchange, PacedExchange
from p2pcodistill.core.codistill.teacher_rounds import TeacherRounds
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.teachers.schedule import agreement_is_due

QUICK_S = 0.5
"""A tiny model trains faster than any link can transfer it, so delaying its exchanges would drop most of them to save very
little time. While transfers take less than this, a site therefore keeps its planned exchange interval. It may block for such
transfers for a total of `GRACE_S` plus `GRACE_SHARE` of its elapsed time."""
GRACE_S, GRACE_SHARE = 3.0, 0.01
MIN_AVERAGED_BITS = 1
"""The minimum number of bits per weight in a frame that is used for averaging. A coarser frame would omit most of the site's
updates, so that averaging with it would undo training."""
OVERDUE_S = 600.0
"""An exchange that is still incomplete after both this time and `wait_s` is overdue, since it may never complete."""
_REPORTS_PER_INTERVAL = 4


class Backpressure:
    """Tracks the transfers between the student of `context` and its neighbours. All ranks make the same calls, and get
    rank 0's view. Unless the site `averages` or waits, nothing is delayed."""

    def __init__(
        self, context: Context, exchange: Exchange, clock: RunClock, rounds: TeacherRounds, *, averages: bool
    ) -> None:
        self._config, self._ranks, self._bank = context.config, context.ranks, context.teachers
        self._clock, self._rounds, self._inbox, self._now_s = clock, rounds, exchange.inbox, context.clock
        self._averages = averages
        tensors = context.teachers.student.read().tensors.values() if averages else ()
        self._min_frame_bytes = sum(each.numel() for each in tensors) * MIN_AVERAGED_BITS // 8
        is_used = averages or context.config.wait_s > 0
        self._paced = exchange if isinstance(exchange, PacedExchange) else None
        self._exchange = self._paced if is_used else None
        self.pending: list[str] = []
        """The neighbours with which the last exchange is not complete."""
        self.num_completed: Counter[str] = Counter()
        """For each neighbour, how often an exchange with it has gone from pending to complete."""
        self.is_quick = True
        """Whether transfers are so short that no exchange is delayed for them; see `QUICK_S`."""
        self.used_grace_s = 0.0
        self._is_overdue = False
        # Only rank 0 uses the following.
        self._began_s = self._exchanged_s = self._tracked_s = self._now_s()
        self._was_pending = False
        self._announced: dict[str, list[tuple[Version, float]]] = defaultdict(list)  # with their progress
        # The duration of the transfers of this exchange, and of the previous one.
        self._busy_s = self._last_busy_s = 0.0
        self._seen_busy_s: float | None = None
        self.is_withdrawn = False
        """See `withdraw`."""
        self._last_report: ProgressReport | None = None
        self._last_report_s = -math.inf
        if self._exchange is not None:
            self._exchange.send_progress_report(b"")

    def admits_exchange(self, step: int) -> bool:
        """Return whether the exchange that is due after `step` updates may begin now. Otherwise, it is marked as delayed."""
        clock = self._clock
        is_round = self._rounds.is_impatient or agreement_is_due(self._config, step)
        if not clock.is_put_off or self._ranks.world_size == 1 or is_round:
            self.refresh(step)
        if not self.is_complete and clock.may_delay_exchange(step, is_overdue=self._is_overdue):
            clock.is_put_off = True
            return False
        return True

    @property
    def is_complete(self) -> bool:
        """Whether the next exchange may begin."""
        return self.is_quick or not self.pending

    @property
    def fetching(self) -> Collection[str]:
        """The teachers whose frames are being downloaded, as far as this rank knows."""
        return () if self._exchange is None else self._exchange.links().fetching

    def note_exchange(self, step: int, step_s: float | None) -> None:
        """Call this before the site publishes. `step_s` is the duration of an update without any waiting, if it is known.

        A slow link first makes exchanges rarer. Frames are only quantised more coarsely if the site would otherwise miss its
        minimum number of exchanges, or if a transfer would take longer than the site has trained so far. The second limit
        exists because the run may stop early, and its first steps predict its speed poorly."""
        self._exchanged_s = self._now_s()
        if self._exchange is not None and step_s is not None:
            interval = max(self._clock.usual_interval(step), 1 / self._config.fewest_exchanges)
            num_steps = min(interval * self._clock.length(step), step)
            self._exchange.allow_frames(num_steps * step_s, self._min_frame_bytes)
        if self._config.wait_s or not self.pending:  # otherwise, the queue could grow without bound
            self._last_busy_s, self._busy_s = self._busy_s, 0.0

    def refresh(self, step: int) -> None:
        """On every rank: update `pending` and the teachers' reported progress, with a broadcast from rank 0."""
        if self._exchange is None:
            return
        pending = self._track_transfers(step)
        has_grace = self.used_grace_s < GRACE_S + GRACE_SHARE * (self._now_s() - self._began_s)
        is_quick = has_grace and max(self._busy_s, self._last_busy_s) < QUICK_S
        reported = self._exchange.links().paces if self._config.wait_s else {}
        paces = {name: data for name, data in reported.items() if data != WITHDRAWN}
        is_overdue = self._now_s() - self._exchanged_s >= max(self._config.wait_s, OVERDUE_S)
        pending, self.is_quick, self._is_overdue, paces = self._ranks.broadcast_object(
            [pending, is_quick, is_overdue, paces]
        )
        self.num_completed.update({*self.pending} - {*pending})
        self.pending = pending
        self._clock.note_paces({name: pace for name in paces if (pace := ProgressReport.decode(paces[name]))})

    def report_progress(self, step: int, *, is_held: bool = False, is_last: bool = False) -> None:
        """Send the site's progress to its students if a report is due. Call this on rank 0 after each update and exchange.

        Progress is only sent if the site's configuration sets `wait_s`, since other sites have not agreed to share it."""
        self._track_transfers(step)
        if self._exchange is None or self._ranks.rank or not self._config.wait_s or self.is_withdrawn:
            return
        clock, reported, now_s = self._clock, self._last_report, self._now_s()
        is_due = (
            reported is None
            or is_held
            or (clock.published or 0.0, is_last) != (reported.published, reported.is_last)
            or abs(clock.progress(step) - reported.progress) >= reported.interval / _REPORTS_PER_INTERVAL
            or now_s - self._last_report_s >= self._config.wait_s / _REPORTS_PER_INTERVAL
        )
        if is_due and (pace := clock.pace(step, is_last=is_last)) != reported:
            self._last_report, self._last_report_s = pace, now_s
            self._exchange.send_progress_report(pace.encode())

    def withdraw(self, is_withdrawn: bool) -> None:
        """After an attempt to publish, notify the students whether this site has stopped publishing, so that they do not
        wait for it. A site that waits has to call `report_progress` afterwards."""
        if self._paced is None or self._ranks.rank or is_withdrawn == self.is_withdrawn:
            return
        self.is_withdrawn, self._last_report = is_withdrawn, None
        self._paced.send_progress_report(WITHDRAWN if is_withdrawn else b"")

    def _track_transfers(self, step: int) -> list[str]:
        """On rank 0, return the neighbours whose checkpoints are still being transferred or decoded. This also measures how
        long transfers take, and whether the link or the CPU is the bottleneck."""
        if self._exchange is None or self._ranks.rank:
            return []
        links, inbox, now_s = self._exchange.links(), self._inbox(), self._now_s()
        may_lag = not self._config.wait_s and len(links.lacking) <= links.num_students // 4
        in_transit, decoding = set() if may_lag else {*links.lacking}, set()
        for name, version in inbox.newest.items() if self._averages else ():
            announced = self._announced[name]
            if not announced or announced[-1][0] != version:
                pace = ProgressReport.decode(links.paces.get(name, b"")) if self._config.wait_s else None
                announced[:] = [
                    *announced[-1:],
                    (version, pace.published if pace else self._clock.progress(step)),
                ]
            if (missing := self._missing_of(name, step)) is None:
                continue
            if name in inbox.offers and not is_overtaken(inbox.offers[name].version, missing):
                decoding.add(name)
            elif name in links.fetching:
                in_transit.add(name)
        if in_transit and self._seen_busy_s is not None:
            self._busy_s += now_s - self._seen_busy_s
        self._seen_busy_s = now_s if in_transit else None
        passed_s, self._tracked_s = now_s - self._tracked_s, now_s
        if self._was_pending and (links.is_encoding or (decoding and not self._rounds.may_swap)):
            self._clock.host_s += passed_s
        elif self._was_pending and in_transit:
            self._clock.link_s += passed_s
        self._was_pending = bool(in_transit or decoding)
        return sorted(in_transit | decoding)

    def _missing_of(self, name: str, step: int) -> Version | None:
        """Return the teacher's announced version that belongs to the site's last exchange, if it is not loaded yet. It
        belongs there if it differs from that exchange by at most half of the progress that the site has made since."""
        teacher, published = self._bank.teachers.get(name), self._clock.published
        if teacher is None or published is None or name in self._rounds.refused:
            return None
        reach = (self._clock.progress(step) - published) / 2
        for version, progress in self._announced[name]:
            is_new = teacher.version is None or is_overtaken(teacher.version, version)
            if is_new and abs(progress - published) <= reach:
                return version
        return None
