"""Splits a large model into *fragments* (groups of tensors), and assigns each to a sync slot and to an owning rank.

The fragments of one sync slot (a *turn* in variable names) are exchanged together. The split and the slots follow from
the tensors' sizes alone, so all sites agree on them. They are part of the checkpoint format, and must never change. Each
site assigns the owning ranks by itself. All functions are pure, and need no torch.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence

MAX_FRAGMENT_WEIGHTS = 80_000_000
"""A contribution has at most three bytes for each weight, so a frame stays below 256 MB. This many are one fragment."""
MAX_FRAGMENTS = 1023
"""A chain has to hold two frames of each, and two records."""
_NUM_FRAGMENTS = 32
"""A larger model has about so many fragments or more, so that ranks can get even shares."""
MAX_TURNS = 8
"""In an interval. A frame is then late by an eighth of the time that all fragments take on the link."""


def split_into_fragments(sizes: Mapping[str, int]) -> list[list[str]]:
    """The names of the tensors in each fragment, given the weights of each tensor. Names are in sorted order."""
    names, num_weights = sorted(sizes), sum(sizes.values())
    if num_weights <= MAX_FRAGMENT_WEIGHTS:
        return [names]
    fragments: list[list[str]] = [[]]
    size = 0
    for name in names:
        is_full = _NUM_FRAGMENTS * size >= num_weights or size + sizes[name] > MAX_FRAGMENT_WEIGHTS
        if size and sizes[name] and is_full:
            fragments.append([])
            size = 0
        fragments[-1].append(name)
        size += sizes[name]
    return fragments


def max_unfragmented_bytes() -> int:
    """The most that the tensors of a frame take, unless it has only one: 256 MB."""
    return MAX_FRAGMENT_WEIGHTS * 16 // 5


def is_always_fragmented(num_numbers: int) -> bool:
    """Whether a teacher with so many numbers travels in fragments, whatever their precision. A smaller teacher only does
    if its keyframe would exceed `max_unfragmented_bytes`."""
    return num_numbers > MAX_FRAGMENT_WEIGHTS


def split_teacher(sizes: Mapping[str, int], itemsizes: Mapping[str, int]) -> list[list[str]]:
    """The `cut` of a model that codistils, given the numbers of each tensor and their bytes. Empty tensors are left out.

    Any tensor may have to travel exactly, so a number counts by its bytes if it has more than three. A model that could
    never need fragments is one.
    """
    sizes = {name: size for name, size in sizes.items() if size}
    num_bytes = sum(size * itemsizes[name] for name, size in sizes.items())
    if not is_always_fragmented(sum(sizes.values())) and num_bytes <= max_unfragmented_bytes():
        return [sorted(sizes)]
    return split_into_fragments({name: size * max(itemsizes[name], 3) // 3 for name, size in sizes.items()})


def fragment_sizes(sizes: Mapping[str, int]) -> list[int]:
    """The weights of each fragment of the `cut`."""
    return [sum(sizes[name] for name in names) for names in split_into_fragments(sizes)]


def sync_slots_of(sizes: Sequence[int]) -> list[int]:
    """The turn of each of the fragments with these `sizes`. Neighbours share a turn, and no turn is empty."""
    total = max(1, sum(sizes))
    ends = itertools.accumulate(sizes)
    places = [MAX_TURNS * (2 * end - size) // (2 * total) for end, size in zip(ends, sizes, strict=True)]
    used = sorted({*places})
    return [used.index(place) for place in places]


def owners_of(sizes: Sequence[int], num_ranks: int) -> list[int]:
    """The rank that owns each of the fragments with these `sizes`. Each fragment goes to the rank that has least so far.
    Unusually large fragments go first, and the rest in their order, so that the ranks share the work of each turn.

    Rank 0 has the smallest of these shares, because it also passes all frames on and makes all calls.
    """
    loads, owners = [0] * num_ranks, [0] * len(sizes)
    large = 2 * sum(sizes) // len(sizes)
    for index in sorted(range(len(sizes)), key=lambda index: -max(sizes[index], large)):
        owners[index] = loads.index(min(loads))
        loads[owners[index]] += sizes[index]
    lightest = min(sorted({*owners}), key=loads.__getitem__)
    return [{0: lightest, lightest: 0}.get(owner, owner) for owner in owners]


def owned_weights(sizes: Mapping[str, int], num_ranks: int) -> list[int]:
    """How many weights each rank owns, given those of each tensor."""
    loads, of_fragments = [0] * num_ranks, fragment_sizes(sizes)
    for size, owner in zip(of_fragments, owners_of(of_fragments, num_ranks), strict=True):
        loads[owner] += size
    return loads


def sync_slots_between(first: int, last: int, num_turns: int) -> frozenset[int]:
    """The turns of the exchanges after the `first` up to the `last`, which are counted from 1."""
    return frozenset(number % num_turns for number in range(max(first, last - num_turns), last))
