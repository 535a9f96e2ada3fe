"""Decides when a member's training pauses or stops, and which members it reports as not contributing properly."""

from __future__ import annotations

from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.events import TroublesChanged
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.membership.first_contribution import FirstContribution
from p2pcodistill.federated.global_model.membership.publishing import ContributionPublisher
from p2pcodistill.federated.global_model.states import MemberState, MemberTrigger
from p2pcodistill.federated.global_model.sync_policy import SyncPolicy
from p2pcodistill.federated.global_model.training_stats import IntervalStats
from p2pcodistill.federated.global_model.unequal_steps import why_weight_is_needed


class PauseController:
    """Switches the `member` between training and waiting."""

    def __init__(
        self,
        member: LocalMember,
        pace: SyncPolicy,
        publisher: ContributionPublisher,
        greeting: FirstContribution,
    ) -> None:
        self._member, self._pace, self._publisher, self._greeting = member, pace, publisher, greeting
        self._troubles: dict[str, str] = {}

    def falls_behind(self) -> bool:
        """Stop training if this site cannot keep up with the run. Returns whether it has; the open interval is then void."""
        member = self._member
        # At a stop, the open interval is still contributed, unless another model has just replaced its weights.
        if (
            member.stop_requested and not member.correction.replaces
        ) or member.state is not MemberState.TRAINING:
            return False
        if self._pace.sits_out():
            member.fire(MemberTrigger.LINK_TOO_SLOW)
            if self._pace.on_sitting_out():
                self._publisher.publish(is_exact=False)
            self.report_troubles()
        elif self._pace.is_far_behind:
            member.fire(MemberTrigger.LEFT_BEHIND)
        else:
            return False
        return True

    def must_wait(self, interval: IntervalStats) -> bool:
        """Whether the update after this `interval` has to wait for other members.

        Raises ConfigError if the site needs a weight, or if a run with an outer optimizer cannot end with a model at
        this site, or gains nothing from it.
        """
        member = self._member
        self._pace.interval = interval
        if member.stop_requested:
            return False
        if (
            member.sides.awaited
            or member.steps.is_throttled
            or self._greeting.awaits_members(goes_on=interval.num_steps > 0)
        ):
            return True
        if member.config.has_outer_optimizer and (
            why := member.vetting.why_hopeless(member.own.metadata, member.trusted, member.clock())
        ):
            raise ConfigError(f"this site stops, since it cannot end with a global model. {why}")
        lacks_weight = member.origin.is_unweighed and not member.own.metadata.is_final
        if lacks_weight and (why := why_weight_is_needed(member.others)):
            raise ConfigError(why)
        if member.waste.why_stop:
            raise ConfigError(member.waste.why_stop)
        if member.state is MemberState.SITTING_OUT and not self._pace.sits_out():
            member.fire(MemberTrigger.WAIT_OVER)
        if member.state is MemberState.JOINING and self._pace.try_join():
            member.fire(MemberTrigger.WAIT_OVER)
        return member.state not in (MemberState.TRAINING, MemberState.DIVERGED) or self._pace.must_pause()

    def report_troubles(self) -> None:
        """If they have changed."""
        member = self._member
        active = {member.roster.site, *member.trusted} - member.vetting.refused.keys()
        told = {
            name: of for name, of in member.vetting.metadata_of.items() if name in active and not of.is_final
        }
        troubles = {name: "spike" for name, of in told.items() if of.work.num_outliers}
        troubles |= {name: trouble for name in told if (trouble := self._pace.trouble_of(name))}
        if troubles != self._troubles:
            recovered = sorted(told.keys() & self._troubles.keys() - troubles.keys())
            self._troubles = troubles
            member.report(TroublesChanged(member.own.metadata.step, troubles, recovered))
