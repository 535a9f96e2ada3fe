"""Processes the other members' incoming contributions: each version is refused, deferred, or added to the global model."""

from __future__ import annotations

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.telemetry.training_events import TeacherRefused, TeacherSwapped
from p2pcodistill.errors import BeginAgainError, RefusedError
from p2pcodistill.federated.global_model.arrivals import RETRY_S, of_kind
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.guards.admission import IncompatibleVersionError
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.membership.first_contribution import FirstContribution
from p2pcodistill.federated.global_model.membership.partition_recovery import PartitionRecovery
from p2pcodistill.federated.global_model.sparse.gaps import LogCatchUp
from p2pcodistill.federated.global_model.states import MemberState, MemberTrigger
from p2pcodistill.federated.global_model.sync_policy import SyncPolicy
from p2pcodistill.federated.global_model.training_stats import TrainingStats


class InboxProcessor:
    """Reads the inbox of the `member`'s node."""

    def __init__(
        self,
        member: LocalMember,
        pace: SyncPolicy,
        greeting: FirstContribution,
        giving_way: PartitionRecovery,
        gaps: LogCatchUp | None,
    ) -> None:
        self._member, self._pace, self._gaps = member, pace, gaps
        self._greeting, self._giving_way = greeting, giving_way
        self._unjudged: dict[str, tuple[CheckpointOffer, Contribution | RefusedError]] = {}
        self.versions: dict[str, Version] = {}
        """The version of each other member's last frame that has been added to the global model."""

    def read_inbox(self) -> bool:
        """Poll the node's inbox without blocking. Returns whether there is anything to `listen` to.

        Raises BeginAgainError if this site's training cannot go on from where it is.
        """
        member = self._member
        inbox = member.exchange.inbox()
        member.stored = stored = inbox.offers.get(member.roster.site)
        if inbox.has_recovered:
            # A node gives up at the same reason twice, but another member may bring a still later copy.
            at = "" if stored is None else f"at its frame {stored.incarnation}.{stored.step}, "
            raise BeginAgainError(f"{at}this site has fetched its contribution from the other members")
        if stored is None and member.state is MemberState.READING:
            member.fire(MemberTrigger.OWN_FRAMES_READ)
        member.arrivals.remember(inbox)
        self._pace.on_inbox()
        if not member.has_greeted or self._giving_way.has_work:
            return True
        return bool(self._released()) or member.arrivals.has_work(member.clock())

    def listen(self) -> set[str]:
        """Take in what has arrived. Returns the members that have changed the global model. Never waits.

        Raises ConfigError if this site's earlier contribution belongs to another model, and like `read_inbox`.
        """
        member = self._member
        if not self.read_inbox():
            return set()
        changed = self._take_arrivals()
        while member.arrivals.is_next_turn_due:
            changed |= self._take_arrivals()
        if member.has_greeted and (own := self._giving_way.take_winners_model()) is not None:
            self._giving_way.go_on_from(own)
            changed |= {member.roster.site, *self.listen()}
        member.sides.wait(member.own.metadata.step, () if self._gaps is None else self._gaps.awaited)
        return changed

    def _take_arrivals(self) -> set[str]:
        member = self._member
        site = member.roster.site
        for offer, decoded in member.arrivals.take(member.clock()):
            arrived = of_kind(decoded, is_sparse=member.config.density is not None)
            if offer.teacher == site:
                self._greeting.take_own(offer, arrived)
            else:
                if isinstance(arrived, Contribution):
                    member.sides.hear(offer.teacher, arrived.metadata)
                member.vetting.hear(offer.teacher, arrived)
                self._unjudged[offer.teacher] = offer, arrived
        changed = set()
        if not member.has_greeted:
            has_others = any(isinstance(arrived, Contribution) for _, arrived in self._unjudged.values())
            if member.state is MemberState.READING or not self._greeting.greet(has_others=has_others):
                return set()
            changed.add(site)
        elif self._unjudged:
            self._greeting.follow_revocations()
        self._giving_way.review(self._unjudged)
        while self._unjudged:
            offer, arrived = self._unjudged.pop(next(iter(self._unjudged)))
            member.deferred.pop(offer.teacher, None)
            if isinstance(arrived, Contribution) and self._defers(offer, arrived):
                member.deferred[offer.teacher] = offer, arrived
            else:
                changed |= self._take(offer, arrived)
            self._pace.on_frame(offer)
        for name in self._released():
            changed |= self._take(*member.deferred.pop(name))
        for name, (offer, _) in member.deferred.items():
            if self._gaps is not None and (version := self._gaps.winners_version(name)) is not None:
                changed |= self._take(offer, version)
                member.news = member.owners.all_turns
        return changed

    def _released(self) -> list[str]:
        """The members whose `deferred` versions may count now."""
        deferred = self._member.deferred.values()
        return [offer.teacher for offer, arrived in deferred if not self._defers(offer, arrived)]

    def _defers(self, offer: CheckpointOffer, arrived: Contribution) -> bool:
        if self._gaps is not None and self._gaps.defers(offer.teacher, arrived):
            return True
        return self._member.sides.defers(offer.teacher) or self._pace.defers(offer, arrived.metadata)

    def _take(self, offer: CheckpointOffer, arrived: Contribution | RefusedError) -> set[str]:
        member = self._member
        name, step, now_s = offer.teacher, member.own.metadata.step, member.clock()
        version = offer.incarnation, member.number_of(offer.step)
        if member.vetting.is_outdated(name, member.own.metadata):
            return set()
        arrived = member.vetting.judge(name, arrived, member.own.metadata, now_s)
        if isinstance(arrived, RefusedError):
            member.report(TeacherRefused(step, name, *version, arrived.reason, str(arrived)))
            return set()
        held = member.others.get(name)
        member.before_taking(name, arrived.metadata)
        try:
            turns = member.steps.apply(name, arrived, member.vetting.size_limit(name, arrived.metadata))
        except RefusedError as error:  # the step is as it was signed, and all later ones build on it
            self._take(offer, IncompatibleVersionError(str(error)))
            return self._changed_since(name, held)
        except OSError:  # the node is away, or will fetch the frames again
            if self._gaps is None:
                raise
            member.arrivals.repeat([name], now_s + RETRY_S)
            return self._changed_since(name, held)
        member.vetting.accept(name, held, arrived.metadata)
        changed = {name} if turns else set()
        num_known = 0 if held is None else held.num_exchanges
        is_next = 0 < arrived.metadata.num_exchanges - num_known <= member.owners.num_turns
        if not (is_next and self._pace.is_early(offer, arrived.metadata)):
            member.news |= turns
        if arrived.metadata.history.stage == member.config.stage:
            self._compare_settings(name, arrived.metadata.work)
        self._pace.on_counted(name)
        member.report(TeacherSwapped(step, name, *version))
        self.versions = self.versions | {name: offer.version}
        if self._giving_way.scale_back(name, arrived.metadata, now_s):
            changed.add(member.roster.site)
        return changed

    def _changed_since(self, name: str, held: ContributionMetadata | None) -> set[str]:
        """Like `_take`, if only the first steps of a log may have been added to what was `held`."""
        return set() if self._member.others.get(name) is held else {name}

    def _compare_settings(self, name: str, told: TrainingStats) -> None:
        """Say once if the member `name` has other settings than this site, since their shares then do not add up to 1."""
        theirs, ours = (
            f'outer_optimizer = "{work.outer_optimizer}" and num_tokens = {work.budget_tokens or "none"}'
            + (f" with density = {work.density:g}" if work.density else "")
            for work in (told, self._member.origin.empty.metadata.work)
        )
        # The last word of a member whose budget was spent says nothing about the larger budget that it has now.
        is_outdated = 0 < told.spent_tokens < self._member.origin.empty.metadata.work.budget_tokens
        if theirs != ours and not is_outdated and name not in self._member.roster.retired:
            warning = f"{name} has {theirs}, but this site has {ours}: give all sites the same [global_model] and flags"
            self._member.warn(warning, topic=f"settings of {name}")
