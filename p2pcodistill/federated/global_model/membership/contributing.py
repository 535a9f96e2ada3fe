"""A member's outer step, which adds its pseudo-gradient to the global model. Begin with `Contributor.contribute`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from torch.profiler import record_function

from p2pcodistill.federated.global_model.events import ContributionLeftOut
from p2pcodistill.federated.global_model.guards.intervals import (
    IntervalDecision,
    PseudoGradient,
    PseudoGradientGuard,
)
from p2pcodistill.federated.global_model.guards.spikes import MAX_DROPPED
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.membership.first_contribution import FirstContribution
from p2pcodistill.federated.global_model.membership.partition_recovery import PartitionRecovery
from p2pcodistill.federated.global_model.membership.pauses import PauseController
from p2pcodistill.federated.global_model.membership.publishing import ContributionPublisher
from p2pcodistill.federated.global_model.rebalancing import age_warning
from p2pcodistill.federated.global_model.resuming import UnpublishedUpdate
from p2pcodistill.federated.global_model.states import MemberState, MemberTrigger
from p2pcodistill.federated.global_model.steps import PeerContributions
from p2pcodistill.federated.global_model.sync_policy import SyncPolicy
from p2pcodistill.federated.global_model.training_stats import IntervalStats


class Contributor:
    """Checks each pseudo-gradient of the `member`, and adds the resulting outer step to its contribution."""

    def __init__(
        self,
        member: LocalMember,
        pace: SyncPolicy,
        publisher: ContributionPublisher,
        greeting: FirstContribution,
        giving_way: PartitionRecovery,
        pauses: PauseController,
    ) -> None:
        self._member, self._pace, self._publisher = member, pace, publisher
        self._greeting, self._giving_way, self._pauses = greeting, giving_way, pauses
        spikes = member.guard if member.guards_spikes else None
        first_step, gain = member.origin.empty.metadata.step, member.config.outer_gain
        self._intervals = PseudoGradientGuard(member.owners, first_step, member.start_rms, gain, spikes)
        self._open_turns: frozenset[int] = frozenset()  # those with steps that have not been contributed
        self.is_clipped = False
        """Whether the guards have scaled the last pseudo-gradient down, or have dropped it."""

    def contribute(self, gradient: PseudoGradient, interval: IntervalStats, *, is_final: bool) -> None:
        """An outer step: judge, step, publish, apply. The `interval` has the updates since the last exchange of any turn."""
        member = self._member
        turns = gradient.turns
        if is_final:  # a launch may have had no update left to make
            self._greeting.awaits_members(goes_on=True)
        work = self._pace.begin_exchange(interval, is_final=is_final)
        if interval.num_steps and member.config.has_outer_optimizer:
            work = work.after(interval)
        gradient = replace(gradient, turns=self._close_turns(turns, interval))
        if gradient.turns:
            level = self._pace.level()
            self._count(interval)
            with record_function("p2pcodistill.guard"):
                judgement = self._judge(gradient, is_final=is_final)
            self.is_clipped = judgement.factor < 1
            if judgement.factor:
                self._step(gradient, judgement, level)
            else:
                self._drop(judgement)
            work = member.guard.close(gradient.turns, judgement.verdict, work)
            if member.config.has_outer_optimizer:
                work = work.without(member.waste.count(interval, gradient.turns, judgement))
            self._pace.end_interval(interval)
        if is_final:
            member.partitions.end(may_revert=not member.sides.takes_mean)
            if not member.sides.takes_mean:  # a site that has only come for the end has taken a side, too
                member.note_training()
        member.tell(is_final=is_final, work=work)
        self._publisher.publish(is_exact=not gradient.turns)
        member.news |= turns | member.steps.apply(member.roster.site, member.own)
        if is_final:
            self._giving_way.review()
        self._pace.end_exchange(turns)
        self._pauses.report_troubles()

    def add_trailing_updates(self, num_updates: int) -> None:
        """The next contribution includes updates after the last `step`, which have changed all turns."""
        self._open_turns = self._member.owners.all_turns
        self._member.guard.add_steps(num_updates)

    def take_unpublished(self) -> UnpublishedUpdate | None:
        """What a training checkpoint has yet to contribute, once the members are known with whom it is shared."""
        member = self._member
        if member.unpublished is None or member.state is not MemberState.TRAINING:
            return None
        saved, member.unpublished = member.unpublished, None
        self._open_turns = member.owners.all_turns
        return saved

    def catch_up(self, saved: UnpublishedUpdate) -> None:
        """Contribute that at once."""
        member = self._member
        turns = member.owners.all_turns
        self.contribute(
            PseudoGradient(saved.pseudo_gradient_N, turns, saved.buffers), saved.interval, is_final=False
        )
        self._pace.on_caught_up()
        if member.owners.num_turns > 1:  # later exchanges only replace one turn at a time
            member.partitions.set_aside()

    def _close_turns(self, turns: frozenset[int], interval: IntervalStats) -> frozenset[int]:
        """Returns those of the `turns` that have had updates since their last exchange."""
        if interval.num_steps:
            self._open_turns = self._member.owners.all_turns
        updated = turns & self._open_turns
        self._open_turns -= turns
        return updated

    def _count(self, interval: IntervalStats) -> None:
        """The site has made these updates, whatever becomes of them."""
        member = self._member
        member.note_training()
        member.has_trained = True
        now = member.origin.empty.metadata
        step = member.own.metadata.step + interval.num_steps
        member.tell(step=step, digest="", weight=now.weight, class_rarities=now.class_rarities)
        member.guard.add_steps(interval.num_steps)

    def _judge(self, gradient: PseudoGradient, *, is_final: bool) -> IntervalDecision:
        member = self._member
        others = member.others
        along = [name for name in others if self._pace.is_present(name)]
        is_only = is_final and not member.own.metadata.num_exchanges
        clips_unvetted = bool(others.keys() - self._pace.absent) and not is_only
        room = member.steps.room(member.own, gradient.turns)
        return self._intervals.judge(
            gradient, member.own.metadata, others, along, room=room, clips_unvetted=clips_unvetted
        )

    def _drop(self, judgement: IntervalDecision) -> None:
        """The last sound version of the contribution stays."""
        member = self._member
        member.fire(MemberTrigger.INTERVAL_DROPPED)
        member.report(
            ContributionLeftOut(member.own.metadata.step, member.roster.site, judgement.verdict.why)
        )
        member.tell(discarded_progress=judgement.size if math.isfinite(judgement.size) else 0.0)

    def _step(self, gradient: PseudoGradient, judgement: IntervalDecision, level: Sequence[str]) -> None:
        """The members that are `level` with this site hold its contribution as it is before the step."""
        member = self._member
        absent = self._pace.absent
        counted = {name: member.known.counted[name] for name in member.others}
        present = [each for name, each in counted.items() if name not in absent]
        gone = [counted[name] for name in absent if not member.lacks_valid_contribution(name)]
        if not (why := judgement.verdict.why):
            # Members that keep damping their intervals leave their shares to the others.
            present = [each for each in present if each.metadata.work.num_outliers <= MAX_DROPPED]
        elif member.guard.num_outliers == MAX_DROPPED:
            warning = (
                f"this site damps its intervals for as long as they are outliers ({why}): check its learning rate "
                "and its data. If you want this change, restart the site with global_model.guards_spikes = false"
            )
            member.warn(warning)
        own = replace(member.own, metadata=member.partitions.count(member.own, absent, level))
        with record_function("p2pcodistill.outer_step"):
            member.own = member.stepper.step(
                own, gradient, judgement, PeerContributions(counted, present, gone)
            )
        if member.known.is_separable and (advice := age_warning(member.own, member.owners)):
            member.warn(advice)
