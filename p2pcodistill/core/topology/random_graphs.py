"""Random graphs and matchings that are the same on every machine and in every release.

All nodes of a run derive the graph from its name, each for itself. Python's `random` and networkx may draw differently in a
later release, and sites are not upgraded all at once. So the random numbers come from SHA-256, and the algorithms are here.
Their results must never change: the tests pin them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence

from p2pcodistill.core.topology.graph import reached_from
from p2pcodistill.errors import TopologyError

Pair = tuple[int, int]
"""The ranks of two members; for an undirected edge, the lower one comes first."""

MAX_ATTEMPTS = 1000
_WORD_BYTES = 8


class StableRandom:
    """A stream of random numbers that depends only on `label`."""

    def __init__(self, label: str) -> None:
        self._words = _words(label)

    def below(self, limit: int) -> int:
        """A uniform integer from 0 to `limit` - 1."""
        largest = (1 << 8 * _WORD_BYTES) // limit * limit  # larger words would favour small numbers
        while (word := next(self._words)) >= largest:
            pass
        return word % limit

    def ratio(self) -> float:
        """A uniform number from 0 to below 1."""
        return (next(self._words) >> 11) / (1 << 53)

    def shuffled[Item](self, items: Sequence[Item]) -> list[Item]:
        """`items` in random order (Fisher-Yates)."""
        result = list(items)
        for last in range(len(result) - 1, 0, -1):
            other = self.below(last + 1)
            result[last], result[other] = result[other], result[last]
        return result


def _words(label: str) -> Iterator[int]:
    block_index = 0
    while True:
        block = hashlib.sha256(f"p2pcodistill-draws/{label}/{block_index}".encode()).digest()
        for start in range(0, len(block), _WORD_BYTES):
            yield int.from_bytes(block[start : start + _WORD_BYTES], "big")
        block_index += 1


def random_regular(num_sites: int, degree: int, seed: int) -> list[Pair]:
    """The edges of a connected random graph in which every site has `degree` neighbours.

    Stubs are paired at random, and pairs that do not fit are drawn again (Steger and Wormald 1999). `num_sites * degree`
    must be even, and `degree` below `num_sites`. Raises TopologyError if no connected graph is found, as with a degree of 1.
    """
    for attempt in range(MAX_ATTEMPTS):
        draws = StableRandom(f"random-regular/{num_sites}/{degree}/{seed}/{attempt}")
        num_missing = num_sites - 1 - degree
        if num_missing < degree:  # placing the missing edges is quicker, because there are fewer of them
            absent = _paired(num_sites, num_missing, draws)
            everyone = [(a, b) for a in range(num_sites) for b in range(a + 1, num_sites)]
            pairs = None if absent is None else [pair for pair in everyone if pair not in absent]
        else:
            placed = _paired(num_sites, degree, draws)
            pairs = None if placed is None else sorted(placed)
        if pairs is not None and _is_connected(num_sites, pairs):
            return pairs
    raise TopologyError(
        f"found no connected graph of {num_sites} sites with degree {degree}: raise the degree"
    )


def _paired(num_sites: int, degree: int, draws: StableRandom) -> set[Pair] | None:
    """Edges that give every site `degree` neighbours; None after running into a dead end."""
    pairs: set[Pair] = set()
    stubs = [site for site in range(num_sites) for _ in range(degree)]
    while stubs:
        stubs = draws.shuffled(stubs)
        left = []
        for a, b in zip(stubs[::2], stubs[1::2], strict=True):
            pair = (min(a, b), max(a, b))
            if a == b or pair in pairs:
                left += [a, b]
            else:
                pairs.add(pair)
        sites = sorted(set(left))
        if left and all((a, b) in pairs for a in sites for b in sites if a < b):
            return None
        stubs = left
    return pairs


def small_world(num_sites: int, num_neighbours: int, rewiring_ratio: float, seed: int) -> list[Pair]:
    """The edges of a connected small world (Watts and Strogatz 1998).

    It starts as a ring in which each site is joined to its `num_neighbours` nearest sites (an even number). With a
    probability of `rewiring_ratio`, one end of each edge then moves to a random site. Raises TopologyError if no connected
    graph is found.
    """
    for attempt in range(MAX_ATTEMPTS):
        draws = StableRandom(f"small-world/{num_sites}/{num_neighbours}/{rewiring_ratio!r}/{seed}/{attempt}")
        joined: list[set[int]] = [set() for _ in range(num_sites)]
        ring = [
            (a, (a + hop) % num_sites) for hop in range(1, num_neighbours // 2 + 1) for a in range(num_sites)
        ]
        for a, b in ring:
            joined[a].add(b)
            joined[b].add(a)
        for a, b in ring:
            if draws.ratio() >= rewiring_ratio or len(joined[a]) >= num_sites - 1:
                continue
            while (other := draws.below(num_sites)) == a or other in joined[a]:
                pass
            joined[a].remove(b)
            joined[b].remove(a)
            joined[a].add(other)
            joined[other].add(a)
        pairs = [(a, b) for a in range(num_sites) for b in sorted(joined[a]) if a < b]
        if _is_connected(num_sites, pairs):
            return pairs
    raise TopologyError(
        f"found no connected small world of {num_sites} sites with {num_neighbours} neighbours: raise that number"
    )


def random_matchings(num_sites: int, num_matchings: int, seed: int) -> list[list[Pair]]:
    """`num_matchings` random pairings of all sites. If their number is odd, one site is left out of each pairing."""
    matchings = []
    for index in range(num_matchings):
        # Only one hash and one sort per matching, for schedules over a thousand sites. Equal keys are unlikely (2^-64), and
        # then keep the order of the sites.
        label = f"p2pcodistill-draws/random-matching/{num_sites}/{seed}/{index}"
        raw = hashlib.shake_256(label.encode()).digest(_WORD_BYTES * num_sites)
        order = sorted(range(num_sites), key=lambda site: raw[_WORD_BYTES * site : _WORD_BYTES * (site + 1)])
        matchings.append([(min(a, b), max(a, b)) for a, b in zip(order[::2], order[1::2], strict=False)])
    return matchings


def _is_connected(num_sites: int, pairs: Sequence[Pair]) -> bool:
    joined: list[list[int]] = [[] for _ in range(num_sites)]
    for a, b in pairs:
        joined[a].append(b)
        joined[b].append(a)
    return len(reached_from(0, joined.__getitem__)) == num_sites
