"""A member of a run with one budget of tokens, in which nobody waits for a slow or absent site. Rank 0 runs this.

`rounds` says when it exchanges. A site that comes late, comes back or has been suspended waits for the others' newest
frames, and goes on from there. The run ends at all sites when the tokens of all members add up to the budget.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from torch import Tensor

from p2pcodistill.core.checkpoint.fragments import turns_between
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import Offer
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import RefusedError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.events import BudgetSpent, MembersGivenUp
from p2pcodistill.federated.global_model.history import MAX_COUNT, Roster
from p2pcodistill.federated.global_model.member import Member, Origin
from p2pcodistill.federated.global_model.pace import Reason, Waiting
from p2pcodistill.federated.global_model.resuming import Saved
from p2pcodistill.federated.global_model.rounds import Rounds
from p2pcodistill.federated.global_model.work import Interval, Work

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange

SILENCE_S = 60.0
"""At the start and at the end, a member is awaited until it has been silent for this long, or for three rounds if these
take longer."""
_SILENT_ROUNDS = _NUM_TIMED_ROUNDS = 3


class ElasticMember(Member):
    """A `Member` that follows the rounds of the run, instead of keeping pace by steps."""

    def __init__(
        self,
        roster: Roster,
        config: GlobalModelConfig,
        origin: Origin,
        saved: Saved | None,
        exchange: MemberExchange,
        clock: Callable[[], float],
    ) -> None:
        super().__init__(roster, config, origin, saved, exchange, clock)
        self._gives_up_on_silence = config.wait_s > SILENCE_S
        if self._gives_up_on_silence:
            self.waiting = Waiting(config.wait_s, exchange.report, SILENCE_S)
        self._interval_steps = origin.empty.metadata.interval_steps
        self._budget_tokens = origin.empty.metadata.work.budget_tokens
        self._rounds = Rounds(self._interval_steps, self.owners.num_turns)
        self._last_turns: frozenset[int] = frozenset()
        self._interval = Interval()
        self._progress = 0.0
        self._launched_s = self._exchanged_s = clock()
        self._round_s = 0.0
        self._step_times_s: deque[float] = deque(maxlen=_NUM_TIMED_ROUNDS)
        self._heard_s: dict[str, float] = {}
        self._needed_rounds: dict[str, int] = {}
        self._first_versions: dict[str, Version] | None = None
        self._has_company = False  # whether a member has announced anything since this launch began
        self._has_told_of_stretch = False

    # --- what arrives ------------------------------------------------------------------------------------------------

    def read_inbox(self) -> bool:
        has_work = super().read_inbox()
        trusted, refused = self.trusted, self.vetting.refused
        newest = {
            name: of for name, of in self.arrivals.newest.items() if name in trusted and name not in refused
        }
        rounds = {name: self._round_of(name, version.step) for name, version in newest.items()}
        self._rounds.hear(rounds, self._interval.num_steps)
        if self._first_versions is None:
            self._first_versions = newest
        self._has_company |= newest != self._first_versions
        return has_work

    def _round_of(self, name: str, frame_step: int) -> int:
        metadata = self.vetting.told.get(name)
        interval_steps = self._interval_steps if metadata is None else metadata.interval_steps
        return min(self._number_of(frame_step), MAX_COUNT) // interval_steps

    def _take(self, offer: Offer, arrived: Contribution | RefusedError) -> set[str]:
        changed, name = super()._take(offer, arrived), offer.teacher
        self._heard_s[name] = self.clock()
        if name in self.others and name not in self.vetting.refused:
            told_s = self.others[name].work.lateness_ms / 1000
            told_steps = round(told_s / self._step_s) if self._step_s else 0
            self._rounds.take(name, self._round_of(name, offer.step), self._interval.num_steps, told_steps)
        return changed

    @property
    def _step_s(self) -> float:
        """The time of a step, without the pauses that some rounds have for evaluations; 0 before the first exchange."""
        return min(self._step_times_s, default=0.0)

    def _is_early(self, offer: Offer, metadata: Metadata) -> bool:
        return 0 < self._round_of(offer.teacher, offer.step) - self._rounds.own <= self.owners.num_turns

    # --- who takes part ----------------------------------------------------------------------------------------------

    def late(self, turn: int) -> list[str]:
        return self._rounds.late if turn in self._last_turns else []

    @property
    def absent(self) -> list[str]:
        trusted, vetting = self.trusted, self.vetting
        return [
            name
            for name in self.roster.others
            if not (name in trusted and self._rounds.is_present(name))
            or name in vetting.refused
            or vetting.is_diverging(name)
        ]

    def worth_awaiting(self, members: Iterable[str]) -> list[str]:
        """Nor are those worth it that have yet to finish, and have fallen silent."""
        since_s = self.clock() - max(SILENCE_S, _SILENT_ROUNDS * self.owners.num_turns * self._round_s)
        finished = {name for name, metadata in self.others.items() if metadata.is_final}
        return [
            name
            for name in super().worth_awaiting(members)
            if name in finished
            or self.arrivals.is_newer_coming(name)
            or self._heard_s.get(name, self._launched_s) > since_s
        ]

    def _unheard(self) -> set[str]:
        """Once the run is under way, only those whose frames are needed for its present model. Until a member has been
        heard from, the frames on this site's disk may be of any age."""
        rounds, unheard = self._rounds, super()._unheard()
        if any(metadata.step for metadata in self.others.values()):
            unheard = {name for name in unheard if self.arrivals.is_newer_coming(name)} | self._lost()
            if not self._has_company:
                unheard |= {
                    name
                    for name, metadata in self.others.items()
                    if name in self.trusted and not metadata.is_final
                }
        for name, announced in rounds.announced.items():
            taken = rounds.taken.get(name, 0)
            if announced > taken:  # a busy link always has a newer frame, so only the first is insisted on
                needed = max(self._needed_rounds.setdefault(name, announced), announced - rounds.max_missed)
                if taken < needed:
                    unheard.add(name)
        return unheard

    @property
    def _start_reason(self) -> Reason:
        return "present" if self._rounds.newest else "start"

    def must_wait(self, interval: Interval) -> bool:
        """Only until the site has the present model: at the start, and if the run has left it behind."""
        self._interval = interval
        if self._has_started and self._rounds.is_far_behind and not self.stop_requested:
            self._has_started, self._interval, self.has_fallen_behind = False, Interval(), True
        if self.stop_requested or self._has_started:
            return False
        if self._waits_at_start(self.own.metadata.step):
            return True
        unheard = self._unheard()
        silent = {*super().worth_awaiting(unheard)} - {*self.worth_awaiting(unheard)}
        if self._gives_up_on_silence and self._start_reason == "start" and silent:
            self._exchange.report(MembersGivenUp(self.own.metadata.step, sorted(silent), "start", SILENCE_S))
        self._join()
        return False

    def _join(self) -> None:
        rounds = self._rounds
        rounds.join(max(0, self._last_number) // self._interval_steps)
        num_missed = rounds.newest - rounds.own
        if num_missed > rounds.max_missed:
            self.unpublished = None  # it was learnt on a model that is long gone
        if self.outer is not None:
            self.owners.each(self.outer.skip, num_missed / self.owners.num_turns)
        rounds.join(rounds.newest)
        self._needed_rounds.clear()
        self._exchanged_s = self.clock()
        self._report_progress()

    def _report_progress(self) -> None:
        own_tokens = self.own.metadata.work.num_tokens
        self._exchange.report(BudgetSpent(self.progress(Interval()), self._budget_tokens, own_tokens))

    def far_ahead(self, before: Sequence[str]) -> list[str]:
        return []

    # --- contributing ------------------------------------------------------------------------------------------------

    def due_turns(self, interval: Interval) -> frozenset[int]:
        rounds = self._rounds
        if not (self._has_started and rounds.is_due(interval.num_steps) and self.progress(interval) < 1):
            return frozenset()
        return turns_between(rounds.own, max(rounds.own + 1, rounds.newest), self.owners.num_turns)

    def catch_up(self) -> bool:
        if has_caught_up := super().catch_up():
            self._step_times_s.clear()  # an earlier launch has made these steps, so they seemed to take no time
        return has_caught_up

    def contribute(
        self,
        progress_N: Tensor,
        interval: Interval,
        turns: frozenset[int],
        buffers: Mapping[str, Tensor],
        exponents_N: Tensor | None,
        *,
        is_final: bool,
    ) -> None:
        self._last_turns = turns
        if interval.num_steps:
            now_s = self.clock()  # before the outer step, beside which a large model trains on
            self._round_s, self._exchanged_s = now_s - self._exchanged_s, now_s
            self._step_times_s.append(self._round_s / interval.num_steps)
        super().contribute(progress_N, interval, turns, buffers, exponents_N, is_final=is_final)
        self._report_progress()

    def _count(self, interval: Interval, *, is_final: bool) -> Work:
        is_spent = is_final and self.progress(interval) >= 1
        work = super()._count(interval, is_final=is_final)
        # A site only looks between steps. Without the step that this may add, a slow site would seem to have a slow link.
        lateness_s = max(0, self._rounds.lateness_steps - 1) * self._step_s
        work = replace(work, lateness_ms=round(1000 * lateness_s))
        return replace(work, spent_tokens=self._budget_tokens) if is_spent else work

    def _end_interval(self, interval: Interval) -> None:
        if self._rounds.interval_steps > 2 * self._rounds.usual_steps and not self._has_told_of_stretch:
            self._has_told_of_stretch = True
            num_steps = self._rounds.interval_steps * self.owners.num_turns
            warning = (
                f"frames arrive so late that this site exchanges every {num_steps} steps instead of every "
                f"{self._interval_steps}, which costs some loss: a faster link or larger batches would help"
            )
            self._exchange.report(WorkerWarned(warning))
        self._rounds.exchange(interval.num_steps, {*self.roster.others} - {*self.absent})
        self._interval = Interval()

    @property
    def _least_number(self) -> int:
        return self._rounds.own * self._interval_steps

    def progress(self, interval: Interval) -> float:
        """What the others have trained since their last frames is estimated from this site's own pace."""
        own, rounds = self.own.metadata.work, self._rounds
        works = {name: metadata.work for name, metadata in self.others.items()}
        num_tokens = float(interval.num_tokens + sum(work.num_tokens for work in (own, *works.values())))
        done_share = min(1.0, interval.num_tokens / own.last_tokens) if own.last_tokens else 0.0
        for name in works.keys() - {*self.absent}:
            num_rounds = rounds.own - rounds.taken[name]
            if (num_rounds == 0 or name in rounds.late) and not self.others[name].is_final:
                num_tokens += works[name].last_tokens * (min(1, num_rounds) + done_share)
        is_spent = any(work.spent_tokens >= self._budget_tokens for work in (own, *works.values()))
        self._progress = 1.0 if is_spent else max(self._progress, min(1.0, num_tokens / self._budget_tokens))
        return self._progress
