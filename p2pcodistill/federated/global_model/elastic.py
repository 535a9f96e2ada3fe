"""Elastic training with one token budget for all members, in which no site waits for a slow or offline one.

`rounds` decides when a member exchanges. A site that joins late, reconnects or has been suspended waits for the others'
newest contributions, and continues from there. The run ends at all sites when the tokens of all members add up to the
budget.

Members train *apart* while they receive nothing from each other. A member's *backlog* is the contributions that it has
made meanwhile. If both sides have missed too many of each other's, the global model has *forked* (see `forks`). A member
*sits out*, or pauses, while its link is too slow.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from p2pcodistill.core.checkpoint.fragments import sync_slots_between
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.events import BudgetSpent, MembersGivenUp
from p2pcodistill.federated.global_model.forks import seen_version_number
from p2pcodistill.federated.global_model.history import MAX_COUNT
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.rounds import Rounds
from p2pcodistill.federated.global_model.series import is_copy
from p2pcodistill.federated.global_model.states import MemberState
from p2pcodistill.federated.global_model.sync_policy import Reason, SyncPolicy, WaitTimeouts
from p2pcodistill.federated.global_model.training_stats import IntervalStats, TrainingStats

SILENCE_S = 60.0
"""At the start and at the end, a member is awaited until it has been silent for this long, or for three rounds if these
take longer."""
_SILENT_ROUNDS = _NUM_TIMED_ROUNDS = 3
_UNNAMED_SILENCE_S = 10.0
"""However short the rounds are, a member may pause this long without being named."""
_REST_INTERVALS = (4, 16, 64)
"""A site on a slow link tries one interval after each of these rests. The last one repeats."""


class ElasticSyncPolicy(SyncPolicy):
    """The member follows the rounds of the run, and only waits until it has the current global model."""

    def __init__(self, member: LocalMember) -> None:
        super().__init__(member)
        self._gives_up_on_silence = member.config.wait_s > SILENCE_S
        silence_s = SILENCE_S if self._gives_up_on_silence else None
        self.waiting = WaitTimeouts(member.config.wait_s, member.report, silence_s, self._patience_s)
        self._interval_steps = member.origin.empty.metadata.interval_steps
        self._budget_tokens = member.origin.empty.metadata.work.budget_tokens
        self._rounds = Rounds(self._interval_steps, self._num_turns)
        self._last_turns: frozenset[int] = frozenset()
        self._progress = 0.0
        self._launched_s = self._exchanged_s = member.clock()
        self._round_s = 0.0
        self._step_times_s: deque[float] = deque(maxlen=_NUM_TIMED_ROUNDS)
        self._last_steps = deque([0, 0], maxlen=2)  # of its last two intervals
        self._heard_s: dict[str, float] = {}
        self._needed_rounds: dict[str, int] = {}
        self._first_versions: dict[str, Version] | None = None
        self._has_company = False  # whether a member has announced anything since this launch began
        self._joined_round = 0
        self._has_given_way = False  # since it last joined
        self._num_rests = 0  # in a row
        self._copy_steps: dict[str, int] = {}
        """Of the last frame with which each member has renewed its chain."""

    # --- what arrives ------------------------------------------------------------------------------------------------

    def on_inbox(self) -> None:
        heeded = (
            {*self._member.trusted} - self._member.vetting.refused.keys() - self._member.vetting.abandoned
        )
        newest = {name: version for name, version in self._member.arrivals.newest.items() if name in heeded}
        rounds = {name: self._round_of(name, version.step) for name, version in newest.items()}
        self._rounds.hear(rounds, self.interval.num_steps, self._renewing(newest))
        if self._first_versions is None:
            self._first_versions = newest
        self._has_company |= newest != self._first_versions

    def _renewing(self, newest: Mapping[str, Version]) -> set[str]:
        """The members whose new chains have yet to arrive, and this site while it writes its own."""
        member = self._member
        for name, version in newest.items():
            if is_copy(member.origin.layout, version.step) and member.arrivals.is_newer_coming(name):
                self._copy_steps[name] = version.step
        return {*self._copy_steps, *([member.roster.site] if member.steps.is_copying else [])}

    def _round_of(self, name: str, frame_step: int) -> int:
        metadata = self._member.vetting.told.get(name)
        interval_steps = self._interval_steps if metadata is None else metadata.interval_steps
        return min(self._member.number_of(frame_step), MAX_COUNT) // interval_steps

    def on_frame(self, offer: CheckpointOffer) -> None:
        name = offer.teacher
        self._heard_s[name] = self._member.clock()
        if offer.step >= self._copy_steps.get(name, 0):
            self._copy_steps.pop(name, None)
        if name in {*self._member.others, *self._member.deferred} - self._member.vetting.refused.keys():
            work = self._member.vetting.told.get(name, ContributionMetadata()).work
            told_steps = round(work.lateness_ms / 1000 / self._step_s) if self._step_s else 0
            self._rounds.take(
                name, self._round_of(name, offer.step), self.interval.num_steps, told_steps, work.slow
            )

    @property
    def _step_s(self) -> float:
        """The time of a step, without the pauses that some rounds have for evaluations; 0 before the first exchange."""
        return min(self._step_times_s, default=0.0)

    def is_early(self, offer: CheckpointOffer, metadata: ContributionMetadata) -> bool:
        return 0 < self._round_of(offer.teacher, offer.step) - self._rounds.own <= self._num_turns

    def defers(self, offer: CheckpointOffer, metadata: ContributionMetadata) -> bool:
        """Whether a contribution that has arrived is not applied yet. The backlog of a member that has trained apart is
        applied all at once, because only its end shows whether the member has forked. If it stops arriving, it is no
        longer deferred."""
        member = self._member
        name = offer.teacher
        if not self._may_have_forked(name, metadata):
            return False
        patience_s = max(_UNNAMED_SILENCE_S, self.silent_rounds_s)
        if name in member.deferred and member.clock() - self._heard_s[name] > patience_s:
            return False
        is_outdated = self._round_of(name, offer.step) < self._rounds.announced.get(name, 0) - self._num_turns
        return is_outdated or self._may_be_trickling(name, metadata)

    def _may_be_trickling(self, name: str, metadata: ContributionMetadata) -> bool:
        """Whether this contribution may be only the first part of a backlog. A member that forwards a backlog only
        announces what it has received so far, so each part would be mistaken for a few late steps."""
        member = self._member
        own = member.own.metadata
        if (
            member.state is not MemberState.TRAINING
            or member.sides.takes_mean
            or own.is_final
            or metadata.is_final
        ):
            return False
        num_new = metadata.num_exchanges - seen_version_number(own, name)
        return 0 < num_new <= member.sides.max_late and _lacks(metadata, member.roster.site, own)

    def _may_have_forked(self, name: str, metadata: ContributionMetadata) -> bool:
        """Whether the member `name` may have forked from this site, or from a third member. A site that applied two such
        backlogs piece by piece would never be far from either, and so would add up both sides of the fork."""
        member = self._member
        num_unheard = member.own.metadata.num_exchanges - seen_version_number(metadata, member.roster.site)
        if member.own.metadata.apart_from(name).num_open and num_unheard > member.sides.max_late:
            return True
        return member.state is MemberState.TRAINING and any(
            _lacks(metadata, other, told) and _lacks(told, name, metadata)
            for other, told in member.others.items()
        )

    @property
    def silent_rounds_s(self) -> float:
        return _SILENT_ROUNDS * self._num_turns * self._round_s

    # --- who takes part ----------------------------------------------------------------------------------------------

    def level(self) -> list[str]:
        return [*self._answered]

    def late(self, turn: int) -> list[str]:
        return self._rounds.late if turn in self._last_turns else []

    def is_present(self, name: str) -> bool:
        """Whether the member `name` is taking part now. One that was away only counts once its frames have arrived. They
        may hold intervals that it has trained while disconnected, for which this site can only scale back while the two
        still count as apart."""
        rounds = self._rounds
        if name not in self._member.trusted or name in self._member.deferred or not rounds.is_present(name):
            return False
        is_apart = self._member.own.metadata.apart_from(name).num_open > 0
        return not is_apart or rounds.taken[name] >= rounds.own - self._num_turns

    def trouble_of(self, name: str) -> str | None:
        rounds = self._rounds
        if name == self._member.roster.site:
            return (
                "slow-link"
                if self._member.state is MemberState.SITTING_OUT or rounds.is_voted_slow(name)
                else None
            )
        if name in rounds.slow and rounds.is_voted_slow(name):
            return "slow-link"
        is_silent = rounds.announced.get(name, 0) < rounds.own - _SILENT_ROUNDS * self._num_turns
        silent_s = self._member.clock() - self._heard_s.get(name, self._launched_s)
        return "silent" if is_silent and silent_s > _UNNAMED_SILENCE_S else None

    def worth_awaiting(self, members: Iterable[str]) -> list[str]:
        """As in the base class, but also without the unfinished members that have fallen silent without sitting out."""
        return [name for name in super().worth_awaiting(members) if self._patience_s(name) > 0]

    def _patience_s(self, name: str) -> float:
        """How much longer this member may remain silent before it is no longer awaited."""
        member = self._member
        has_finished = (metadata := member.others.get(name)) is not None and metadata.is_final
        if has_finished or name in self._rounds.slow or member.arrivals.is_newer_coming(name):
            return math.inf
        since_s = member.clock() - max(SILENCE_S, self.silent_rounds_s)
        return self._heard_s.get(name, self._launched_s) - since_s

    def _unheard(self) -> set[str]:
        """The members whose frames the site still waits for. Once the run is under way, these are only those whose
        frames are needed for the present global model. Until anything has arrived from a member, its frames on this
        site's disk may be of any age."""
        rounds, unheard = self._rounds, super()._unheard()
        if any(metadata.step for metadata in self._member.others.values()):
            unheard = {name for name in unheard if self._member.arrivals.is_newer_coming(name)} | self._lost()
            if not self._has_company:
                unheard |= self._unfinished()
        for name, announced in rounds.announced.items():
            taken = rounds.taken.get(name, 0)
            if announced > taken:  # a busy link always has a newer frame, so only the first is insisted on
                needed = max(self._needed_rounds.setdefault(name, announced), announced - rounds.max_missed)
                if taken < needed:
                    unheard.add(name)
        return unheard

    @property
    def is_far_behind(self) -> bool:
        return self._has_given_way or self._rounds.is_far_behind

    def on_revert(self) -> None:
        self._has_given_way = True
        self._progress = 0.0

    def sits_out(self) -> bool:
        """Whether the site has to pause because its link is too slow. It notices a slow download by itself, and the
        others report a slow upload."""
        member = self._member
        rounds = self._rounds
        is_resting = member.state is MemberState.SITTING_OUT
        if is_resting:
            num_intervals = _REST_INTERVALS[: self._num_rests][-1]
            is_trial = rounds.newest >= rounds.own + num_intervals * self._num_turns
        else:
            is_trial = rounds.own < self._joined_round + self._num_turns
        is_voted = rounds.is_voted_slow(member.roster.site) and not is_trial
        if (
            not (is_voted or rounds.has_backlog(was_late=not is_resting))
            or self.progress(IntervalStats()) >= 1
        ):
            return False
        return member.clock() - max(self._heard_s.values()) < max(SILENCE_S, member.config.wait_s)

    def on_sitting_out(self) -> bool:
        member = self._member
        has_kept_up = self._rounds.own > self._joined_round + _REST_INTERVALS[1] * self._num_turns
        self._num_rests = 1 if has_kept_up else self._num_rests + 1
        if self._rounds.is_voted_slow(member.roster.site):
            return False
        member.tell(work=replace(member.own.metadata.work, slow=(member.roster.site,)))
        return True  # or the others would take it for offline

    def must_pause(self) -> bool:
        return False

    def try_join(self) -> bool:
        unheard = self._unheard()
        reason: Reason = "present" if self._rounds.newest else "start"
        if self._awaits(unheard, reason):
            return False
        silent = {*super().worth_awaiting(unheard)} - {*self.worth_awaiting(unheard)}
        if self._gives_up_on_silence and reason == "start" and silent:
            self._member.report(
                MembersGivenUp(self._member.own.metadata.step, sorted(silent), reason, SILENCE_S)
            )
        self._join()
        return True

    def _join(self) -> None:
        rounds = self._rounds
        rounds.join(max(0, self._member.last_number) // self._interval_steps)
        num_missed = rounds.newest - rounds.own
        if num_missed > rounds.max_missed:
            self._member.unpublished = None  # it was learnt on a model that is long gone
        if num_missed:
            self._member.steps.skip(num_missed / self._num_turns)
        rounds.join(rounds.newest)
        self._joined_round = rounds.own
        self._has_given_way = False
        self._needed_rounds.clear()
        self._exchanged_s = self._member.clock()
        self._report_progress()

    def _report_progress(self) -> None:
        own_tokens = self._member.own.metadata.work.num_tokens
        self._member.report(BudgetSpent(self.progress(IntervalStats()), self._budget_tokens, own_tokens))

    def far_ahead(self, before: Sequence[str]) -> list[str]:
        return []

    # --- contributing ------------------------------------------------------------------------------------------------

    def due_sync_slots(self, interval: IntervalStats) -> frozenset[int]:
        rounds = self._rounds
        is_due = self._member.state is MemberState.TRAINING and rounds.is_due(interval.num_steps)
        if not (is_due and self.progress(interval) < 1):
            return frozenset()
        return sync_slots_between(rounds.own, max(rounds.own + 1, rounds.newest), self._num_turns)

    def on_caught_up(self) -> None:
        self._step_times_s.clear()  # those steps seemed to take no time

    def begin_exchange(self, interval: IntervalStats, *, is_final: bool) -> TrainingStats:
        if interval.num_steps:
            now_s = self._member.clock()  # before the outer step, beside which a large model trains on
            self._round_s = now_s - self._exchanged_s
            self._exchanged_s = now_s
            self._step_times_s.append(self._round_s / interval.num_steps)
            self._last_steps.append(interval.num_steps)
        is_spent = is_final and self.progress(interval) >= 1
        # A site only looks between steps. Without the step that this may add, a slow site would seem to have a slow link.
        lateness_s = max(0, self._rounds.lateness_steps - 1) * self._step_s
        work = replace(
            self._member.own.metadata.work, lateness_ms=round(1000 * lateness_s), slow=(*self._rounds.slow,)
        )
        return replace(work, spent_tokens=self._budget_tokens) if is_spent else work

    def end_exchange(self, turns: frozenset[int]) -> None:
        self._last_turns = turns
        self._report_progress()

    def end_interval(self, interval: IntervalStats) -> None:
        super().end_interval(interval)
        is_stretched = self._rounds.interval_steps > 2 * self._rounds.usual_steps
        # While a slow member tests its link, others tell of late frames for a round, and are not to blame.
        is_passing = self._rounds.slow and self._rounds.slowest not in self._rounds.slow
        if is_stretched and not is_passing:
            num_steps = self._rounds.interval_steps * self._num_turns
            warning = (
                f"frames to or from {self._rounds.slowest} arrive so late that this site exchanges every {num_steps} steps "
                f"instead of every {self._interval_steps}, which costs some loss: a faster link or larger batches would help"
            )
            self._member.warn(warning, topic="stretch")
        self._rounds.exchange(interval.num_steps, {*self._member.roster.others} - {*self.absent})
        self.interval = IntervalStats()

    @property
    def fits_links(self) -> bool:
        """Whether frames are quantised as coarsely as the slowest link needs. That is not done for a member that can sit
        out instead, because all members would then learn from coarse frames."""
        rounds = self._rounds
        return len(self._member.trusted) < 2 or (
            rounds.interval_steps > rounds.usual_steps and not rounds.slow
        )

    @property
    def least_number(self) -> int:
        return self._rounds.own * self._interval_steps

    @property
    def _shrinkage(self) -> float:
        """The length of the last round divided by that of the one before, if a stalled link has stretched the earlier
        one; otherwise 1. A late member's last frame covers the long round. Assuming that it has trained as much again
        would end the run far short of its budget."""
        before, last = (max(num_steps, self._rounds.usual_steps) for num_steps in self._last_steps)
        return last / before if before > 2 * last else 1.0

    def progress(self, interval: IntervalStats) -> float:
        """What the others have trained since their last frames is estimated from this site's own pace."""
        own, rounds = self._member.own.metadata.work, self._rounds
        works = {name: metadata.work for name, metadata in self._member.others.items()}
        num_tokens = float(interval.num_tokens + sum(work.num_tokens for work in (own, *works.values())))
        num_tokens += self._member.origin.num_tokens
        done_share = min(1.0, interval.num_tokens / own.last_tokens) if own.last_tokens else 0.0
        for name in works.keys() - {*self.absent}:
            num_rounds = rounds.own - rounds.taken[name]
            adds_more = not (self._member.others[name].is_final or works[name].num_outliers)
            if (num_rounds == 0 or name in rounds.late) and adds_more:
                num_unsent = (1 + done_share) * self._shrinkage if num_rounds else done_share
                num_tokens += works[name].last_tokens * num_unsent
        is_spent = any(work.spent_tokens >= self._budget_tokens for work in (own, *works.values()))
        if self._member.sides.unreverted:  # some of these tokens are going to return to the budget
            num_tokens = 0
        self._progress = 1.0 if is_spent else max(self._progress, min(1.0, num_tokens / self._budget_tokens))
        return self._progress


def _lacks(own: ContributionMetadata, other: str, told: ContributionMetadata) -> bool:
    """Whether the member with the metadata `own` trains apart from the member `other`, and lacks some of the exchanges
    that `other` has reported in `told`."""
    return own.apart_from(other).num_open > 0 and seen_version_number(own, other) < told.num_exchanges
