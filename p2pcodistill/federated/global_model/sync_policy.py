"""Bounds how far a member of the global model runs ahead of the others: whom it waits for, for how long, and who counts
as present."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Literal, TypeAlias

from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.wait_timeout import TimeoutReporter
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.events import MembersAwaited, MembersGivenUp
from p2pcodistill.federated.global_model.guards.admission import REPAIR_WAIT_S
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.partitions import has_rejoined
from p2pcodistill.federated.global_model.training_stats import IntervalStats, TrainingStats

FAR_AHEAD_INTERVALS = 2
"""Members that are farther ahead than this do not train along with this site, so it has to keep what they have taught."""
MIN_DONE_SHARE = 0.9
"""A member that ends with less of the steps that it has planned has left early, unless the site `has_stalled`."""
Reason: TypeAlias = Literal["start", "present", "refused", "pace", "end"]
QUIET_S = 3.0
"""Shorter waits are not reported: sites that keep pace wait for a moment at many exchanges."""


def intervals_ahead(
    own: ContributionMetadata, others: Mapping[str, ContributionMetadata], num_new_steps: int = 0
) -> dict[str, float]:
    """How far this site is ahead of each other member, in that member's exchange intervals; negative if it is behind.
    The site has made `num_new_steps` since its `own` metadata.

    If all say how many steps they will make, shares of these are compared, so that all finish together.
    """
    step = own.step + num_new_steps
    by_share = all(metadata.num_steps for metadata in (own, *others.values()))
    return {
        name: ((step * metadata.num_steps / own.num_steps if by_share else step) - metadata.step)
        / metadata.interval_steps
        for name, metadata in others.items()
    }


class WaitTimeouts:
    """Limits every wait to `wait_s`. A member that has timed out is not waited for again until it is back. `silence_s` is
    only reported; see `MembersAwaited`."""

    def __init__(
        self,
        wait_s: float,
        report: Callable[[Event], None],
        silence_s: float | None = None,
        patience_s: Callable[[str], float] = lambda _member: math.inf,
    ) -> None:
        self._patience_s, self._timeout = patience_s, TimeoutReporter(report)
        self._wait_s, self._report, self._silence_s = wait_s, report, silence_s
        self._given_up: set[str] = set()
        self._heard_s: dict[str, float] = {}
        self._since_s: float | None = None
        self._told: tuple[list[str], bool] = [], False  # the members, and whether for their refusal

    def hear(self, member: str, now_s: float, *, is_behind: bool) -> None:
        """A contribution of `member` has arrived. It is back if it has caught up, or ends a long silence."""
        if not is_behind or now_s - self._heard_s.get(member, -math.inf) > self._wait_s:
            self._given_up.discard(member)
        self._heard_s[member] = now_s

    def has_left(self, member: str, now_s: float) -> bool:
        """Whether `member` has let a wait run out, and has been silent for as long."""
        return member in self._given_up and now_s - self._heard_s.get(member, -math.inf) >= self._wait_s

    def begin_end(self, now_s: float) -> None:
        """Training is over. Members that were too slow to keep pace with are waited for once more, if they are alive."""
        self._given_up -= {name for name, heard_s in self._heard_s.items() if now_s - heard_s < self._wait_s}
        self._since_s = None

    def goes_on(
        self,
        members: Collection[str],
        reason: Reason,
        *,
        step: int,
        now_s: float,
        unfit: Collection[str] = (),
    ) -> bool:
        """Whether the site has to go on waiting for these `members`. The `unfit` ones are there, but have been refused. They
        are named with that reason, once no others are awaited."""
        awaited = sorted(set(members) - self._given_up)
        since_s = now_s if self._since_s is None else self._since_s
        if awaited and now_s - since_s >= self._wait_s:
            self._given_up.update(awaited)
            if self._wait_s:
                self._report(MembersGivenUp(step, awaited, reason, self._wait_s))
            awaited = []
        self._since_s = since_s if awaited else None
        missing = [name for name in awaited if name not in unfit]
        is_refusing = bool(awaited) and not missing
        told = missing or awaited, is_refusing
        if told != self._told and (not awaited or now_s - since_s >= QUIET_S):
            self._told = told
            if is_refusing:
                self._report(MembersAwaited(step, awaited, "refused", min(self._wait_s, REPAIR_WAIT_S)))
            else:
                self._report(MembersAwaited(step, missing, reason, self._wait_s, self._silence_s))
                self._timeout.begin(now_s, self._wait_s)
        if missing and told == self._told:
            self._timeout.update(
                now_s, min(since_s + self._wait_s - now_s, max(map(self._patience_s, missing)))
            )
        return bool(awaited)


class SyncPolicy:
    """The policy by which `member` keeps in step with the others, and pauses for those that lag. A run with a token
    budget has an `ElasticSyncPolicy` instead."""

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self._num_turns = member.owners.num_turns
        self.waiting = WaitTimeouts(member.config.wait_s, member.report)
        self.interval = IntervalStats()
        """What the site has trained since its last exchange."""
        self.returned_s: dict[str, float] = {}
        """When each member came back from training apart, since that exchange."""
        self.has_stalled = False
        """Whether the site's validation loss has ever risen. The run may then be near its end, whatever was planned, so a
        member that has finished counts as done. The others would otherwise take its share, and drift towards their data."""
        self._answered: set[str] = set()  # the members that have contributed since that exchange
        self._turn_steps = [0] * self._num_turns  # the site's step at the last exchange of each

    # --- what the member reports -------------------------------------------------------------------------------------

    def on_inbox(self) -> None:
        """The member has read the newest announcements."""

    def on_frame(self, offer: CheckpointOffer) -> None:
        """A version of another member has arrived, whether it counts or not."""

    def on_counted(self, name: str) -> None:
        """A version of the member `name` has become part of the global model."""
        self._answered.add(name)
        self.waiting.hear(name, self._member.clock(), is_behind=name in self._behind())

    def on_sitting_out(self) -> bool:
        """The site begins to rest. Returns whether it has to publish that."""
        return False

    def on_revert(self) -> None:
        """The site has discarded what it has learnt on a model that has lost a fork."""

    def on_caught_up(self) -> None:
        """The last exchange has contributed steps that an earlier launch had made."""

    def begin_exchange(self, interval: IntervalStats, *, is_final: bool) -> TrainingStats:
        """Called before the outer step. Returns the training statistics that the site publishes, without this `interval`."""
        return self._member.own.metadata.work

    def end_interval(self, interval: IntervalStats) -> None:
        """Called after the outer step, before it is published."""
        self._answered.clear()
        self.returned_s.clear()

    def end_exchange(self, turns: frozenset[int]) -> None:
        """These `turns` have been published."""
        for turn in turns:
            self._turn_steps[turn] = self._member.own.metadata.step

    # --- waiting -----------------------------------------------------------------------------------------------------

    @property
    def silent_rounds_s(self) -> float:
        """How long a member that trains along may be silent; 0 if that is not known."""
        return 0.0

    def worth_awaiting(self, members: Iterable[str]) -> list[str]:
        """These `members`, without those whose models have been refused for a while."""
        return self._member.vetting.worth_awaiting(members, self._member.clock())

    def try_join(self) -> bool:
        """Whether the wait for the others' contributions is over, so that the site can begin to train."""
        return not self._awaits(self._unheard(), "start")

    def _awaits(self, unheard: set[str], reason: Reason) -> bool:
        member = self._member
        awaited = self.worth_awaiting(unheard)
        is_coming = any(map(member.arrivals.is_decoding, {*awaited, *member.roster.retired}))
        step = member.own.metadata.step + self.interval.num_steps
        return is_coming or self.waiting.goes_on(
            awaited, reason, step=step, now_s=member.clock(), unfit=member.vetting.misfits
        )

    def _unheard(self) -> set[str]:
        """The members whose frames this site needs before its first update."""
        member = self._member
        begun = {name for name, told in member.others.items() if told.history.stage == member.config.stage}
        return {*member.trusted} - begun | self._lost()

    def _lost(self) -> set[str]:
        return {*self._member.vetting.lost()} - {self._member.roster.site}

    def must_pause(self) -> bool:
        """Whether the next update has to wait for members that lag."""
        member = self._member
        now_s = member.clock()
        # Of a member that has trained apart, all has to be here before the next interval closes that time.
        for name, since_s in self.returned_s.items():
            if member.arrivals.is_newer_coming(name) and now_s - since_s < member.config.wait_s:
                return True
        step = member.own.metadata.step + self.interval.num_steps
        is_last = self.interval.num_steps > 0 and step == member.own.metadata.num_steps  # no update follows
        behind = [] if is_last else self.worth_awaiting(self._behind(self.interval.num_steps))
        return self.waiting.goes_on(behind, "pace", step=step, now_s=now_s)

    # --- where the others are ----------------------------------------------------------------------------------------

    def _ahead_of(self, num_new_steps: int = 0) -> dict[str, float]:
        busy = {name: told for name, told in self._member.others.items() if told.step or not told.is_final}
        return intervals_ahead(self._member.own.metadata, busy, num_new_steps)

    def _behind(self, num_new_steps: int = 0) -> list[str]:
        """The members whose next contribution is overdue once this site has made `num_new_steps` since its last.

        Only a member that has published less than this site can be behind. So sites never wait for each other in a circle.
        """
        behind = {name for name, ahead in self._ahead_of().items() if ahead > 0} & self._unfinished()
        limit = 1 / self._num_turns + self._member.config.max_lead_intervals
        return [
            name for name, ahead in self._ahead_of(num_new_steps).items() if ahead >= limit and name in behind
        ]

    def _unfinished(self) -> set[str]:
        return {name for name, told in self._member.others.items() if not told.is_final} & {
            *self._member.trusted
        }

    def level(self) -> list[str]:
        """The members that are taken to hold this site's contribution as it is."""
        return [name for name, ahead in self._ahead_of().items() if ahead <= 0 or name in self._answered]

    def late(self, turn: int) -> list[str]:
        """The members that train along, and whose frames up to this site's last exchange of a `turn` are still to come. A
        member may be a step off, if it has not waited for the others before its first update."""
        member = self._member
        others = member.others
        along = self._unfinished() - {*self.absent}
        gap = 1 / self._num_turns
        max_ahead = 2 + int(member.config.max_lead_intervals)
        return [
            name
            for name, ahead in self._ahead_of(self._turn_steps[turn] - member.own.metadata.step).items()
            if name in along and max(gap / 2, gap - 1.5 / others[name].interval_steps) < ahead < max_ahead
        ]

    def is_early(self, offer: CheckpointOffer, metadata: ContributionMetadata) -> bool:
        """Whether a frame with this `metadata` belongs to the interval that this site has yet to end."""
        own = self._member.own.metadata
        return 0 < intervals_ahead(metadata, {"own": own})["own"] <= 1 + 1 / own.interval_steps

    def defers(self, offer: CheckpointOffer, metadata: ContributionMetadata) -> bool:
        """Whether a version that has arrived does not count yet."""
        return False

    def is_present(self, name: str) -> bool:
        """Whether a member whose contribution counts has done its training, or is doing it."""
        member = self._member
        if (told := member.known.counted[name].metadata).is_final:
            return told.done_share >= MIN_DONE_SHARE or (self.has_stalled and told.step > 0)
        has_left = name not in self._answered and self.waiting.has_left(name, member.clock())
        is_back = name in self.returned_s or has_rejoined(member.roster.site, member.own.metadata, name, told)
        return name in member.trusted and is_back and not has_left

    @property
    def absent(self) -> list[str]:
        """The other members that have not done their training, and are not doing it as far as this site can observe."""
        member = self._member
        return [
            name
            for name in member.roster.others
            if member.lacks_valid_contribution(name) or not self.is_present(name)
        ]

    def trouble_of(self, name: str) -> str | None:
        """What keeps an unfinished member, or this site, from contributing; see `TroublesChanged`."""
        return None if name == self._member.roster.site or self.is_present(name) else "silent"

    def far_ahead(self, before: Sequence[str]) -> list[str]:
        """The members that are too far ahead to train along with this site. Those of `before` that have finished stay among
        them, and so do all that have finished if this site does not know how long it will go on."""
        others = self._member.others
        return [
            name
            for name, ahead in self._ahead_of().items()
            if -ahead > max(FAR_AHEAD_INTERVALS, 1 + self._member.config.max_lead_intervals)
            or (others[name].is_final and (name in before or not self._member.own.metadata.num_steps))
        ]

    # --- where this site is ------------------------------------------------------------------------------------------

    @property
    def is_far_behind(self) -> bool:
        """Whether the run has gone on without this site."""
        return False

    def sits_out(self) -> bool:
        """Whether the site has to rest, because its link cannot keep up."""
        return False

    @property
    def fits_links(self) -> bool:
        """Whether the site's frames are made as coarse as its slowest links need."""
        return True

    @property
    def least_number(self) -> int:
        """The number of the site's next version, unless an earlier version had it."""
        return self._member.own.metadata.step

    def due_sync_slots(self, interval: IntervalStats) -> frozenset[int]:
        """The turns that are exchanged after this `interval`, although the site's own steps do not say so."""
        return frozenset()

    def progress(self, interval: IntervalStats) -> float:
        """The share of the run's budget of tokens that is spent after this `interval`; 0 without a budget."""
        return 0.0
