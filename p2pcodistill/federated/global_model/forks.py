"""Decides whose updates count after members have trained in separate network partitions. Everything here is a pure
function of what they have published.

Two copies of the global model have *forked* if each contains steps, beyond the usual staleness, that the other has not
been trained on. Then one side wins, by these criteria in order: its model can be downloaded, most members have confirmed
it as the final one, it has more tokens, it has more members, and it has the first member name in alphabetical order. The
other members *revert* their contributions to the versions that are in the winner's model. Without a fork, nothing is
undone.

The versions of a contribution are numbered by its exchanges. A revert counts as an exchange, so no version number is used
twice, and the versions form a tree.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeAlias

from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.history import (
    MAX_REVERTS,
    Revert,
    SeenVersion,
    UnsyncedExchanges,
    name_of,
)

LATE_INTERVALS = 2
"""A member's steps may be so late while it still counts as training along."""

Model: TypeAlias = Mapping[str, int]
"""Which version of each contribution a model holds, by its number of exchanges."""


def model_of(name: str, metadata: ContributionMetadata) -> Model:
    """The model on which the member `name` has last trained, with its own steps since."""
    heard = metadata.history.heard or {}
    return {name_of(alias): each.num_exchanges for alias, each in heard.items()} | {
        name: metadata.num_exchanges
    }


def seen_version_number(metadata: ContributionMetadata, name: str) -> int:
    """On which version of the member `name` a contribution has been trained."""
    return model_of("", metadata).get(name, 0)


class VersionTree:
    """The tree of each contribution's versions, as far as the members' metadata in `told` reports reverts."""

    def __init__(self, told: Iterable[ContributionMetadata] = ()) -> None:
        self.reverts: dict[str, list[Revert]] = {}
        for metadata in told:
            for name, reverts in metadata.history.reverts.items():
                self.reverts[name] = sorted({*self.reverts.get(name, ()), *reverts})

    def _spans(self, name: str, number: int) -> list[tuple[int, int]]:
        """The steps in a version: those after the first number of each pair, up to the second."""
        spans = []
        for revert in reversed(self.reverts.get(name, ())):
            if revert.kept < revert.number <= number:
                spans.append((revert.number, number))
                number = revert.kept
        return [*spans, (0, number)]

    def num_beyond(self, name: str, number: int, other: int) -> int:
        """How many steps of one version of a contribution are not in the `other`."""
        if name not in self.reverts:
            return max(0, number - other)
        others = self._spans(name, other)
        return sum(
            end - begin - sum(max(0, min(end, last) - max(begin, first)) for first, last in others)
            for begin, end in self._spans(name, number)
        )

    def distance(self, name: str, one: int, other: int) -> int:
        """The most steps that either of two versions has beyond the other."""
        return max(self.num_beyond(name, one, other), self.num_beyond(name, other, one))

    def has_changed_sides(self, name: str, number: int, since: int) -> bool:
        """Whether a version has steps that were made on a model which its member has taken `since` another version."""
        return any(since < begin < end for begin, end in self._spans(name, number))

    def lead(self, model: Model, other: Model) -> int:
        """The most steps of any member that `model` has beyond the `other`."""
        return max(
            (self.num_beyond(name, number, other.get(name, 0)) for name, number in model.items()), default=0
        )


class ForkPriority(NamedTuple):
    """The priority of one side of a fork. The higher one wins, and among equals the first name."""

    is_reachable: bool
    is_confirmed: bool
    num_tokens: int
    num_members: int


@dataclass(frozen=True, slots=True)
class ForkResolution:
    """The run continues from the `model` of the `winners`, the best of whom comes first. The `losers` have forked from
    it. If it `is_clear`, no contributions that are merely late can overturn it."""

    winners: tuple[str, ...] = ()
    losers: frozenset[str] = frozenset()
    model: Model = field(default_factory=dict)
    versions: VersionTree = field(default_factory=VersionTree)
    is_clear: bool = True


def resolve_fork(
    told: Mapping[str, ContributionMetadata],
    *,
    num_members: int,
    max_late: int,
    max_merged: float | None = None,
    unreachable: Collection[str] = (),
    in_doubt: Collection[str] = (),
) -> ForkResolution:
    """The verdict on what the members have last `told`, in a run of so many. Steps may be `max_late` exchanges late.

    With `max_merged`, sides take their mean instead (see `partitions`), unless they have been apart for more exchanges than
    that. The models of the `unreachable` members cannot be had, and so come last. The members `in_doubt` may have made
    more steps than they have published, so any step that they have made far behind the winners is taken for a fork.
    """
    versions = VersionTree(told.values())
    models = {name: model_of(name, metadata) for name, metadata in told.items()}
    num_confirming = Counter(each.history.recipe for each in told.values() if each.digest)

    def leads(name: str, other: Model) -> tuple[int, int]:
        return versions.lead(models[name], other), versions.lead(other, models[name])

    def has_forked(name: str, model: Model, side: Iterable[str]) -> bool:
        if max_merged is None:
            num_ahead, num_behind = leads(name, model)
            return num_behind > max_late and num_ahead > (0 if name in in_doubt else max_late)
        pairs = ((_num_unsettled(told, name, other), _num_unsettled(told, other, name)) for other in side)
        return any(min(pair) > 0 and max(pair) > max_merged for pair in pairs) and min(leads(name, model)) > 0

    def split(ranks: Mapping[str, ForkPriority]) -> ForkResolution:
        order = sorted(sorted(told), key=ranks.__getitem__, reverse=True)
        model: dict[str, int] = {}
        side: list[str] = []
        for name in order * 2:  # a later member may have trained on one that had forked from the first
            if name not in side and not has_forked(name, model, side):
                side.append(name)
                model |= {
                    each: number for each, number in models[name].items() if number > model.get(each, -1)
                }
        losers = frozenset(told.keys() - side)
        best = ranks[side[0]]
        margin = (1 + max_late) * sum(_tokens_per_exchange(told[name]) for name in losers)
        is_clear = all(
            best > ranks[name]._replace(num_tokens=ranks[name].num_tokens + margin) for name in losers
        )
        return ForkResolution(tuple(side), losers, model, versions, is_clear)

    ranks = {
        name: ForkPriority(
            name not in unreachable,
            bool(metadata.digest) and 2 * num_confirming[metadata.history.recipe] > num_members,
            _tokens_in(told, name, models[name]),
            num_members=0,
        )
        for name, metadata in told.items()
    }
    if not (verdict := split(ranks)).losers:  # counting members takes all pairs, so only a fork is worth it
        return verdict
    sizes = {name: sum(max(leads(name, other)) <= max_late for other in models.values()) for name in told}
    return split({name: rank._replace(num_members=sizes[name]) for name, rank in ranks.items()})


def _num_unsettled(told: Mapping[str, ContributionMetadata], name: str, other: str) -> int:
    """The exchanges that the member `name` has made without the `other`, and of which that has received none."""
    ours = told[name].apart_from(other)
    return min(ours.num_open, ours.num_own - told[other].apart_from(name).num_settled)


def _tokens_per_exchange(metadata: ContributionMetadata) -> int:
    """Steps stand in for the tokens of a member that counts none."""
    mean = (metadata.work.num_tokens or metadata.step) // max(1, metadata.num_exchanges)
    return max(1, mean, metadata.work.last_tokens)


def _tokens_in(told: Mapping[str, ContributionMetadata], name: str, model: Model) -> int:
    """In the `model` of the member `name`. Models that have spent the budget are equal."""
    work = told[name].work
    if work.budget_tokens and told[name].is_final and work.spent_tokens:
        return work.spent_tokens
    counts = {
        each: (told[each].work.num_tokens or told[each].step) * number // max(1, told[each].num_exchanges)
        for each, number in model.items()
        if each in told
    }
    if heard := told[name].history.heard_tokens:
        counts = heard | {name: work.num_tokens}
    return min(sum(counts.values()), work.budget_tokens - 1) if work.budget_tokens else sum(counts.values())


def trained_on(
    own: ContributionMetadata, counted: Mapping[str, ContributionMetadata]
) -> ContributionMetadata:
    """`own` once its member has trained on the versions that are `counted`, by alias."""
    history = own.history
    named = {name_of(alias): metadata for alias, metadata in counted.items()}
    tokens = {name: metadata.work.num_tokens for name, metadata in named.items() if own.work.budget_tokens}
    reverts = {
        name: last
        for name, metadata in named.items()
        if (last := metadata.history.reverts.get(name, ())[-1:]) > history.reverts.get(name, ())[-1:]
    }
    return own.with_history(
        heard=(history.heard or {}) | {alias: metadata.version for alias, metadata in counted.items()},
        heard_tokens=history.heard_tokens | tokens,
        reverts=history.reverts | reverts,
    )


def reverted(
    site: str, told: Mapping[str, ContributionMetadata], winner: str, kept: int, num_tokens: int
) -> ContributionMetadata:
    """The metadata of `site` once it has taken the model of the `winner`, in which it has `kept` a version with so many
    tokens. It reports its history as if it had been offline."""
    own = told[site]
    theirs = told[winner].history
    heard: dict[str, SeenVersion] = {
        alias: told[winner].version if name_of(alias) == winner else version
        for alias, version in (theirs.heard or {}).items()
    }
    apart = {}
    for name, known in own.history.apart.items():
        num_settled = told.get(name, ContributionMetadata()).apart_from(site).num_settled
        apart[name] = UnsyncedExchanges(min(known.num_own, num_settled), 0, known.num_settled)
    reverts = (*own.history.reverts.get(site, ()), Revert(own.num_exchanges + 1, kept))[-MAX_REVERTS:]
    work = replace(
        own.work, num_tokens=num_tokens, spent_tokens=told[winner].work.spent_tokens * own.is_final
    )
    return replace(own, num_exchanges=own.num_exchanges + 1, work=work, digest="").with_history(
        heard=heard,
        heard_tokens=theirs.heard_tokens and theirs.heard_tokens | {winner: told[winner].work.num_tokens},
        reverts={name: each[-1:] for name, each in theirs.reverts.items()} | {site: reverts},
        apart=apart,
    )
