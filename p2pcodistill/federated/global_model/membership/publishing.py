"""Publishes a member's contribution, and replaces its own copy with the quantised values that the other members will
decode."""

from __future__ import annotations

from dataclasses import replace

from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.states import MemberState, MemberTrigger
from p2pcodistill.federated.global_model.sync_policy import SyncPolicy
from p2pcodistill.federated.global_model.vectors import WeightDeltas


class ContributionPublisher:
    """Publishes the versions of the `member`'s contribution, numbered by its sync policy (`pace`)."""

    def __init__(self, member: LocalMember, pace: SyncPolicy) -> None:
        self._member, self._pace = member, pace

    def publish(self, *, is_exact: bool) -> None:
        """Send the contribution as it is. Unless it `is_exact`, error feedback puts the residual into later frames."""
        member = self._member
        member.tell(serial=member.own.metadata.serial + 1)
        if (work := member.own.metadata.work).budget_tokens and work.slow is None:
            member.tell(work=replace(work, slow=()))
        member.last_number = max(member.last_number + 1, self._pace.least_number)
        readers = [*map(member.others.get, member.trusted)]
        member.steps.publish(
            member.own, member.last_number, readers, is_exact=is_exact, fits_links=self._pace.fits_links
        )
        if member.state is MemberState.RESUMING:
            member.fire(MemberTrigger.PUBLISHED)

    def repeat(self, digest: str | None = None, recipe: str = "") -> None:
        """Publish the contribution again without compression; if given, with the `digest` and the `recipe` of the model that
        this site ends with."""
        member = self._member
        if digest is not None:
            member.tell(digest=digest, history=replace(member.own.metadata.history, recipe=recipe))
        self.publish(is_exact=True)

    def take_sent(self) -> bool:
        """Once the node has stored this site's last frame: replace its contribution by what that decodes to, which is what
        the others add. Returns whether it has."""
        return self.is_stored and self.take_encoded()

    @property
    def is_stored(self) -> bool:
        """Whether the node has this site's last frame."""
        member = self._member
        return member.stored is not None and member.number_of(member.stored.step) == member.last_number

    def take_encoded(self) -> bool:
        """The same once that frame has been encoded, whether the node has it or not."""
        return self._member.steps.take_encoded(self._member.last_number, self._adopt)

    def _adopt(self, amounts: WeightDeltas) -> None:
        member = self._member
        member.own = replace(member.own, amounts=amounts)
        member.steps.apply(member.roster.site, member.own)
