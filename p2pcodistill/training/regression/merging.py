"""Chooses which categories are taken together if some have too few people, so that a reader can make sense of the result.

Ordered categories only join a neighbour. Gaps join no category of the data for that category's sake. If they have to
join one for their own, it is `(Other)`, or else the most frequent, as in the usual imputation.

Axes of arrays: L groups of categories.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass

from p2pcodistill.training.regression.summing import Array


@dataclass(frozen=True, slots=True)
class Meaning[Level: Hashable]:
    """What is known of a column's levels: their `ranks` if they are ordered, and which are the `gap` and the `other`."""

    ranks: Mapping[Level, int]
    gap: Level | None = None
    other: Level | None = None

    def rank_of(self, group: Sequence[Level]) -> int | None:
        """The lowest in `group`; None if it has no ordered level."""
        return min((self.ranks[level] for level in group if level in self.ranks), default=None)

    def is_loose(self, group: Sequence[Level]) -> bool:
        """Whether `group` only has gaps, or in an ordered column, only levels without a rank."""
        return self.rank_of(group) is None if self.ranks else [*group] == [self.gap]


def taken_together[Level: Hashable](
    groups: Sequence[tuple[Level, ...]], chosen: Collection[int], size_L: Array, meaning: Meaning[Level]
) -> list[tuple[Level, ...]]:
    """Fewer `groups`, since some of those at the `chosen` places have joined others. Any that are left have to be judged
    again. If the categories of the data become one, all do: a term for gaps alone would pass for the column's."""
    by_size = sorted(range(len(groups)), key=lambda place: size_L[place])
    loose = [place for place in by_size if meaning.is_loose(groups[place])]
    real = [place for place in by_size if place not in loose]
    if few := [place for place in real if place in chosen]:
        joints = (
            neighbours(groups, few, size_L, meaning) if meaning.ranks else [_with_the_smallest(few, real)]
        )
        if len(real) - sum(len(joint) - 1 for joint in joints) <= 1:
            joints = [by_size]
    else:
        few = [place for place in loose if place in chosen]
        spare = [place for place in by_size if place in loose or groups[place] == (meaning.other,)]
        joints = [_with_the_smallest(few, spare) if len(spare) > 1 else [*few, real[-1]]]
    return joined(groups, joints)


def neighbours[Level: Hashable](
    groups: Sequence[tuple[Level, ...]], chosen: Collection[int], size_L: Array, meaning: Meaning[Level]
) -> list[list[int]]:
    """Pairs of places in an ordered column. From the smallest on, each `chosen` group joins a neighbour that is chosen too,
    or else the smaller one. A group waits if that neighbour has just joined another."""
    ranks = {
        place: rank for place, group in enumerate(groups) if (rank := meaning.rank_of(group)) is not None
    }
    line, pairs, taken = sorted(ranks, key=ranks.__getitem__), list[list[int]](), set[int]()
    for place in sorted(chosen, key=lambda place: (size_L[place], ranks[place])):
        at = line.index(place)
        beside = [*line[max(0, at - 1) : at], *line[at + 1 : at + 2]]
        if beside:
            pair = [place, min(beside, key=lambda other: (other not in chosen, size_L[other]))]
            if taken.isdisjoint(pair):
                pairs.append(pair)
                taken.update(pair)
    return pairs


def joined[Level: Hashable](
    groups: Sequence[tuple[Level, ...]], joints: Sequence[Sequence[int]]
) -> list[tuple[Level, ...]]:
    """The `groups` that are in none of the `joints`, and then one group for the places in each joint."""
    gone = {place for joint in joints for place in joint}
    return [
        *(group for place, group in enumerate(groups) if place not in gone),
        *(tuple(level for place in sorted(joint) for level in groups[place]) for joint in joints),
    ]


def _with_the_smallest(few: Sequence[int], by_size: Sequence[int]) -> list[int]:
    """The `few` become one. The largest of all stays apart if it can, and a single one joins the smallest of the others."""
    joint = [place for place in few if place != by_size[-1]] or [*few]
    return joint if len(joint) > 1 else joint + [place for place in by_size if place not in joint][:1]
