"""Tracks training while other members are unreachable, and scales the site's updates back if those members have trained
meanwhile.

A site cannot distinguish a member that is down from one behind a broken link. It continues at the full rate in both
cases. If the other has done the same, both have learnt much the same, and the sum of their updates would overshoot. So
unless one side wins (see `forks`), each removes the other side's share from the updates that it has made in parallel. All
members of a side do so by the same factor. That gives the mean of the two sides' models, and separates no contribution
from those that compensate for it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.forks import VersionTree
from p2pcodistill.federated.global_model.history import UnsyncedExchanges
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import WeightDeltas, empty_float16, pieces


class ContributionMark(NamedTuple):
    """An earlier version of the site's contribution. A scalar stands for amounts that are all the same. If it is an
    estimate, its tokens are unknown."""

    num_exchanges: int
    num_tokens: int | None
    amounts: WeightDeltas | Tensor


class PartitionTracker:
    """The periods in which `site` trains without some other members, and its contribution at the start of each."""

    needs_amounts = True
    """Whether scaling back is a guess without `before`."""

    def __init__(
        self, site: str, before: Mapping[str, ContributionMark], max_share: float | None, owners: VectorShards
    ) -> None:
        self._site, self._max_share, self._owners = site, max_share, owners
        self.before = dict(before)
        """For each member that is away: this site's contribution as it last had it."""
        self._shared: dict[str, ContributionMark] = {}  # the same at the last sign of life of any member
        self._in_memory: set[str] = set()  # those for whom the last exchange has put amounts there

    def resume(self, saved: Contribution, own: Contribution) -> None:
        """For a time apart that began after the training checkpoint, what that has `saved` is the nearest version.
        A site that has finished may also have forked without missing anybody at its end."""
        if not own.metadata.work.budget_tokens:
            return
        if own.metadata.is_final and saved.metadata.num_exchanges < own.metadata.num_exchanges:
            self._shared[self._site] = self._mark(saved)
        for name, known in own.metadata.history.apart.items():
            if known.num_open and name not in self.before:
                self._shared[name] = self._mark(saved)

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
            assert isinstance(shared.amounts, WeightDeltas), "scalars take no memory"
            amounts = self._owners.make(_set_aside, self._owners, shared.amounts)
            self._shared |= dict.fromkeys(moving, shared._replace(amounts=amounts))

    def end(self, *, may_revert: bool) -> None:
        """The site makes no more intervals, so no time apart can begin."""
        self._shared = {
            name: mark for name, mark in self._shared.items() if may_revert and name not in self._in_memory
        }

    def count(
        self, own: Contribution, absent: Collection[str], level: Collection[str]
    ) -> ContributionMetadata:
        """The metadata of `own`, which is about to grow by an interval without the `absent`. The members that are `level`
        with it are taken to have it as it is."""
        apart = dict(own.metadata.history.apart)
        mark = self._mark(own)
        self._shared |= dict.fromkeys(level, mark)
        self._in_memory = {*level} if isinstance(mark.amounts, WeightDeltas) else set()
        for name in absent:
            if not apart.get(name, UnsyncedExchanges()).num_open:
                self.before[name] = self._shared.pop(name, mark)
        for name in {*absent, *apart}:
            known = apart.get(name, UnsyncedExchanges())
            if name in absent:
                apart[name] = known._replace(num_own=known.num_own + 1, num_open=known.num_open + 1)
            else:
                apart[name] = known._replace(num_open=0, num_met=0.0)
                self.before.pop(name, None)
        return own.metadata.with_history(apart=dict(sorted(apart.items())))

    def meet(
        self, own: Contribution, name: str, told: ContributionMetadata, weights: Mapping[str, float] | None
    ) -> Contribution | None:
        """`own`, once it has scaled back for what the member `name` has `told` to have learnt in parallel; None if that
        is nothing new. `weights` are those of all members. Without them, no mean is taken, and this only keeps count."""
        history = own.metadata.history
        known = own.metadata.apart_from(name)
        theirs = told.apart_from(self._site)
        num_new = theirs.num_own - known.num_settled
        if num_new <= 0:
            return None
        num_parallel = _num_parallel(known, theirs, told.history.followed.get(self._site, 0))
        is_guess = 0 < num_parallel < own.metadata.num_exchanges and name not in self.before
        if weights and is_guess and own.metadata.is_final and self.needs_amounts:
            return None  # no training would follow to mend a guess, so the site stays `unsettled`
        if weights and num_parallel < known.num_open:
            known = known._replace(num_open=num_parallel)
            self.before[name] = self._nearest(own, own.metadata.num_exchanges - num_parallel, 0)
        followed = history.followed
        if not num_parallel and theirs.num_settled >= known.num_own:
            followed = followed | {name: theirs.num_own}
        amounts = own.amounts
        if weights and num_parallel:
            apart = {each: own.metadata.apart_from(each) for each in weights}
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
            amounts = self._scaled_back(own, name, num_parallel, kept_share)
            known = known._replace(num_met=num_met)
        known = known._replace(num_settled=known.num_settled + num_new)
        metadata = own.metadata.with_history(
            apart=dict(sorted((history.apart | {name: known}).items())), followed=followed
        )
        return replace(own, metadata=metadata, amounts=amounts)

    def has_copy(self, own: Contribution, num_exchanges: int) -> bool:
        """Whether exactly this version of `own` is kept."""
        return any(
            mark.num_exchanges == num_exchanges and mark.num_tokens is not None for mark in self._marks(own)
        )

    def revert(
        self, own: Contribution, num_exchanges: int, max_late: int, replayed: ContributionMark | None
    ) -> ContributionMark:
        """The site gives way. Returns this version of its contribution, one at most `max_late` off, or an estimate."""
        mark = replayed or self._nearest(own, num_exchanges, max_late)
        self._shared = self.before | self._shared  # a third side may yet win
        return mark

    def _mark(self, own: Contribution) -> ContributionMark:
        metadata = own.metadata
        amounts = own.amounts if metadata.num_exchanges and self.needs_amounts else _nothing()
        return ContributionMark(metadata.num_exchanges, metadata.work.num_tokens, amounts)

    def _marks(self, own: Contribution) -> list[ContributionMark]:
        return [
            ContributionMark(0, 0, _nothing()),
            self._mark(own),
            *self.before.values(),
            *self._shared.values(),
        ]

    def _nearest(self, own: Contribution, number: int, max_distance: int) -> ContributionMark:
        """If no mark is near enough to the version with this `number`, the growth between two is taken to have been even."""
        versions = VersionTree([own.metadata])
        marks = self._marks(own)

        def distance(mark: ContributionMark) -> int:
            return versions.distance(self._site, mark.num_exchanges, number)

        marks.sort(key=lambda mark: (distance(mark), -mark.num_exchanges))
        if near := [mark for mark in marks if distance(mark) <= max_distance]:
            return min(
                near, key=lambda mark: versions.has_changed_sides(self._site, mark.num_exchanges, number)
            )
        earlier = next(
            mark for mark in marks if not versions.num_beyond(self._site, mark.num_exchanges, number)
        )
        later = next(
            (mark for mark in marks if not versions.num_beyond(self._site, number, mark.num_exchanges)),
            earlier,
        )
        if not isinstance(later.amounts, WeightDeltas):
            return ContributionMark(number, None, later.amounts)
        share = distance(earlier) / (distance(earlier) + distance(later))
        return ContributionMark(
            number, None, self._owners.make(_between, earlier.amounts, later.amounts, share)
        )

    def _scaled_back(
        self, own: Contribution, name: str, num_parallel: int, kept_share: float
    ) -> WeightDeltas:
        if name not in self.before:  # no training checkpoint has it
            self.before[name] = self._nearest(own, max(0, own.metadata.num_exchanges - num_parallel), 0)
        return self._owners.make(_between, self.before[name].amounts, own.amounts, kept_share)


def has_rejoined(site: str, own: ContributionMetadata, name: str, told: ContributionMetadata) -> bool:
    """Whether the member `name` has `told` that it knows of any time that `site` is training apart from it. Its earlier
    versions may be of any age: a new launch finds them on its disk, and a backlog begins with them."""
    ours = own.apart_from(name)
    num_known = told.apart_from(site).num_settled
    return not ours.num_open or num_known > ours.num_own - ours.num_open


def _num_parallel(ours: UnsyncedExchanges, theirs: UnsyncedExchanges, num_followed: int) -> int:
    """How many of the site's last exchanges a member lacked when it trained by itself. Its counts show that, too, while
    it is in its first time apart."""
    if not theirs.num_met and theirs.num_own - theirs.num_open == ours.num_settled:
        num_followed = max(num_followed, theirs.num_settled)
    return ours.num_open if ours.num_met else max(0, min(ours.num_open, ours.num_own - num_followed))


def _nothing() -> Tensor:
    return torch.zeros((), dtype=torch.float16, device="cpu")


@remote
def _set_aside(owners: VectorShards, amounts: WeightDeltas) -> WeightDeltas:
    return amounts.set_aside(owners.folder)


@remote
def _between(before: WeightDeltas | Tensor, now: WeightDeltas, share: float) -> WeightDeltas:
    """At one rank: this `share` of the way from `before`."""
    before_N = before.expand(len(now)) if isinstance(before, Tensor) else before
    amounts_N = empty_float16(len(now))
    for piece in pieces(len(now)):
        before_P = before_N[piece].float()
        amounts_N[piece] = before_P + share * (now[piece] - before_P)
    return WeightDeltas(amounts_N)


def unsettled(metadata_of: Mapping[str, ContributionMetadata]) -> list[str]:
    """The members that have finished, and have yet to scale back for what another one has learnt apart from them."""
    return [
        name
        for name, metadata in metadata_of.items()
        if metadata.is_final
        and any(
            known.num_open
            and other in metadata_of
            and metadata_of[other].apart_from(name).num_own > known.num_settled
            for other, known in metadata.history.apart.items()
        )
    ]
