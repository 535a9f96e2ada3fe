"""Training while other members are away, and scaling back for what they have learnt meanwhile.

A site cannot tell a member that is gone from one behind a cut link. It goes on at full pace in both cases. If the other has
done the same, both have learnt much the same, and their sum would overshoot. So when they meet again, each side gives back
the other's share of what it has learnt in that time. All members of a side do so by the same factor, which takes the mean of
the two sides' models, and takes no contribution apart from those that answer it. `latecomers` has the exceptions.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.history import Apart
from p2pcodistill.federated.global_model.latecomers import has_gone_on_from, without_time_apart
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.vectors import Amounts, empty_halves, pieces


class Partitions:
    """The times that `site` trains apart from other members, and its amounts when each of them began. A scalar stands for
    amounts that are all the same."""

    needs_amounts = True
    """Whether scaling back is a guess without `before`."""

    def __init__(
        self, site: str, before: Mapping[str, Amounts | Tensor], max_share: float | None, owners: Owners
    ) -> None:
        self._site, self._max_share, self._owners = site, max_share, owners
        self.before = dict(before)
        """For each member that is away: this site's amounts as it last had them."""
        self._shared: dict[str, Amounts | Tensor] = {}  # the same for those that are not known to be away yet
        self._in_memory: set[str] = set()  # those for whom the last exchange has put amounts there

    def free_memory(self, arriving: str) -> None:
        """Newer frames of a member with one large fragment are `arriving`, and need memory. That member is not away, and the
        amounts that are kept for the others move to the disk."""
        self._shared.pop(arriving, None)
        self.set_aside()

    def set_aside(self) -> None:
        """Move the amounts that the last exchange has replaced to the owners' folders, if they have any."""
        moving, self._in_memory = self._in_memory & self._shared.keys(), set()
        if self._owners.folder is not None and moving:
            shared = self._shared[min(moving)]
            assert isinstance(shared, Amounts), "scalars take no memory"
            self._shared |= dict.fromkeys(moving, self._owners.make(_set_aside, self._owners, shared))

    def end(self) -> None:
        """The site makes no more intervals, so no time apart can begin."""
        self._shared.clear()

    def count(self, own: Contribution, absent: Collection[str], level: Collection[str]) -> Metadata:
        """The metadata of `own`, which is about to grow by an interval without the `absent`. The members that are `level`
        with it are taken to have it as it is."""
        apart = dict(own.metadata.history.apart)
        amounts = self._as_now(own)
        self._shared |= dict.fromkeys(level, amounts)
        self._in_memory = {*level} if isinstance(amounts, Amounts) else set()
        for name in absent:
            shared = self._shared.pop(name, amounts)
            if not apart.get(name, Apart()).num_open:
                self.before[name] = shared
        for name in {*absent, *apart}:
            known = apart.get(name, Apart())
            if name in absent:
                apart[name] = known._replace(num_own=known.num_own + 1, num_open=known.num_open + 1)
            else:
                apart[name] = known._replace(num_open=0, num_met=0.0)
                self.before.pop(name, None)
        tokens_apart = {
            name: each for name, each in own.metadata.history.tokens_apart.items() if name in absent
        }
        return own.metadata.with_history(apart=dict(sorted(apart.items())), tokens_apart=tokens_apart)

    def meet(
        self, own: Contribution, name: str, told: Metadata, weights: Mapping[str, float]
    ) -> Contribution | None:
        """`own`, once it has scaled back for what the member `name` has `told` to have learnt without this site; None if
        that is nothing new. `weights` are those of all members."""
        apart = {each: own.metadata.history.apart.get(each, Apart()) for each in weights}
        known = apart[name]
        num_new = told.history.apart.get(self._site, Apart()).num_own - known.num_settled
        if num_new <= 0:
            return None
        if (
            own.metadata.is_final
            and 0 < known.num_open < own.metadata.num_exchanges
            and name not in self.before
            and self.needs_amounts
        ):
            return None  # no training would follow to mend a guess, so the site stays `unsettled`
        amounts = own.amounts
        tokens_apart = dict(own.metadata.history.tokens_apart)
        if has_gone_on_from(name, told, self._site, own.metadata):
            known = known._replace(num_open=0, num_met=0.0)
            tokens_apart.pop(name, None)
            self.before.pop(name, None)
        elif known.num_open:
            ours = sum(
                weight * (apart[each].num_met if apart[each].num_open else known.num_open)
                for each, weight in weights.items()
            )
            num_met = known.num_met + num_new
            if self._max_share is not None:  # whatever it claims
                of_others = ours / weights[name] - known.num_met
                num_met = max(
                    known.num_met, min(num_met, of_others * self._max_share / (1 - self._max_share))
                )
            kept_share = ours / (ours + weights[name] * (num_met - known.num_met))
            amounts = self._scaled_back(own, name, kept_share)
            known = known._replace(num_met=num_met)
        known = known._replace(num_settled=known.num_settled + num_new)
        metadata = own.metadata.with_history(
            apart=dict(sorted((own.metadata.history.apart | {name: known}).items())),
            tokens_apart=tokens_apart,
        )
        return replace(own, metadata=metadata, amounts=amounts)

    def give_way(self, own: Contribution, name: str) -> Contribution:
        """`own` without all that it has learnt apart from the member `name`."""
        amounts = self._scaled_back(own, name, 0.0)
        metadata = without_time_apart(own.metadata, name)
        still_apart = {each for each, known in metadata.history.apart.items() if known.num_open}
        self.before = {each: before for each, before in self.before.items() if each in still_apart}
        self._shared.clear()
        return replace(own, metadata=metadata, amounts=amounts)

    def _as_now(self, own: Contribution) -> Amounts | Tensor:
        return own.amounts if own.metadata.num_exchanges else _nothing()

    def _scaled_back(self, own: Contribution, name: str, kept_share: float) -> Amounts:
        if name not in self.before:  # no training checkpoint has it, so take the growth to have been even
            num_open = own.metadata.history.apart[name].num_open
            earlier_share = max(0.0, 1 - num_open / own.metadata.num_exchanges)
            self.before[name] = self._owners.make(_between, _nothing(), own.amounts, earlier_share)
        return self._owners.make(_between, self.before[name], own.amounts, kept_share)


def _nothing() -> Tensor:
    return torch.zeros((), dtype=torch.float16, device="cpu")


@remote
def _set_aside(owners: Owners, amounts: Amounts) -> Amounts:
    return amounts.set_aside(owners.folder)


@remote
def _between(before: Amounts | Tensor, now: Amounts, share: float) -> Amounts:
    """At one rank: this `share` of the way from `before`."""
    before_N = before.expand(len(now)) if isinstance(before, Tensor) else before
    amounts_N = empty_halves(len(now))
    for piece in pieces(len(now)):
        before_P = before_N[piece].float()
        amounts_N[piece] = before_P + share * (now[piece] - before_P)
    return Amounts(amounts_N)


def unsettled(metadata_of: Mapping[str, Metadata]) -> list[str]:
    """The members that have finished, and have yet to scale back for what another one has learnt apart from them."""
    return [
        name
        for name, metadata in metadata_of.items()
        if metadata.is_final
        and any(
            known.num_open
            and other in metadata_of
            and metadata_of[other].history.apart.get(name, Apart()).num_own > known.num_settled
            for other, known in metadata.history.apart.items()
        )
    ]
