"""Reconciles a member after a network partition: it adopts the winning side's model, or scales back its updates so that
the global model becomes the mean of both sides."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import replace

from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.membership.publishing import ContributionPublisher
from p2pcodistill.federated.global_model.replay import ContributionReplay
from p2pcodistill.federated.global_model.sparse.gaps import LogCatchUp
from p2pcodistill.federated.global_model.sync_policy import SyncPolicy
from p2pcodistill.federated.global_model.vectors import WeightDeltas


class PartitionRecovery:
    """Carries out what the `ForkState` of the `member` decides."""

    def __init__(
        self, member: LocalMember, pace: SyncPolicy, publisher: ContributionPublisher, gaps: LogCatchUp | None
    ) -> None:
        self._member, self._pace, self._publisher, self._gaps = member, pace, publisher, gaps
        self._replay: ContributionReplay | None = None

    @property
    def has_work(self) -> bool:
        """Whether `take_winners_model` may have, although nothing has arrived."""
        sides = self._member.sides
        is_pending = sides.is_losing or bool(sides.awaited) or self._replay is not None
        return is_pending or (self._gaps is not None and self._gaps.has_work)

    def review(self, unjudged: Collection[str] = ()) -> None:
        """Renew the verdict on forks. The versions of the `unjudged` members have just arrived, and do not count yet."""
        member = self._member
        before = member.sides.verdict.losers
        has_left = member.sides.holds_lost_steps
        max_merged = math.inf if self._gaps is None else self._gaps.max_merged
        member.sides.review(member.own.metadata, max_merged, self._pace.silent_rounds_s)
        if member.sides.holds_lost_steps and not has_left:
            own = member.own.metadata
            if not own.is_final and (own.step or self._pace.interval.num_steps or member.unpublished):
                member.sides.warn_of_leaving()
            self._leave_model()
        if self._gaps is not None:  # what has counted of a new loser can be taken back
            counting = (
                member.sides.verdict.losers - before - {member.roster.site, *member.deferred, *unjudged}
            )
            member.arrivals.repeat(counting, member.clock())

    def scale_back(self, name: str, told: ContributionMetadata, now_s: float) -> bool:
        """For what the member `name` has `told` to have learnt in parallel. Returns whether that changes the model."""
        member = self._member
        weights = member.known.weights if member.sides.takes_mean else None
        if (own := member.partitions.meet(member.own, name, told, weights)) is None:
            return False
        member.own = own
        if turns := member.steps.apply(member.roster.site, own):
            member.sides.warn_of_scale_back(own.metadata, name)
            self._pace.returned_s.setdefault(name, now_s)
            member.news |= turns
            self._publisher.repeat("")
        elif own.metadata.is_final and member.sides.takes_mean:  # the others wait for its word
            self._publisher.repeat()
        return bool(turns)

    def take_winners_model(self) -> Contribution | None:
        """Give way, or take a checkpoint, if that is due. Returns the site's contribution to the model that it has then."""
        member = self._member
        if self._gaps is not None:
            return self._gaps.poll()
        if self._replay is not None and not self._replay.poll():
            member.sides.extend_wait()
            return None
        replay, self._replay = self._replay, None
        if not member.sides.must_revert:
            return None
        kept = member.sides.verdict.model.get(member.roster.site, 0)
        replayed = None
        if replay is not None and replay.number == kept:
            replayed = replay.found
        elif member.stored is not None and not member.partitions.has_copy(member.own, kept):
            self._replay = ContributionReplay(
                member.exchange, member.origin.layout, member.stored, member.own.metadata, kept
            )
            return self.take_winners_model()
        mark = member.partitions.revert(member.own, kept, member.sides.max_late, replayed)
        if mark.num_tokens is None:
            member.warn(
                "this site has no copy of its contribution from when it was cut off, and estimates it: watch the loss"
            )
        amounts = mark.amounts if isinstance(mark.amounts, WeightDeltas) else member.origin.empty.amounts
        return replace(
            member.own,
            metadata=member.sides.revert_to_winners(member.own.metadata, mark.num_exchanges, mark.num_tokens),
            amounts=amounts,
        )

    def go_on_from(self, own: Contribution) -> None:
        """The global model has become one that the site has not trained on, in which this is its `own` contribution."""
        member = self._member
        member.own = own
        self._leave_model()
        member.steps.apply(member.roster.site, member.own)
        member.news = member.owners.all_turns
        self._publisher.repeat("")
        for name in member.deferred.keys() & member.others.keys():  # they are worth waiting for again
            self._pace.on_counted(name)
        if self._gaps is not None:
            member.arrivals.repeat(member.roster.others, member.clock())
        self.review()

    def _leave_model(self) -> None:
        """The model in the weights has lost a fork, so what the site has learnt on it since its last exchange is void."""
        self._member.unpublished = None
        self._member.guard.forget()
        self._pace.on_revert()
        self._member.correction.replace()
        self._member.steps.skip(math.inf)
