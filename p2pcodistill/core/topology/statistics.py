"""Statistics of a topology: degrees, diameter, spectral gap, and how many exchanges information needs to spread.

Information is assumed to move along one edge per exchange, from a teacher to its students. This bounds how far it can
have spread, not how much of it distillation passes on.
"""

from __future__ import annotations

import functools
import heapq
import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.core.topology.graph import Topology

Matrix = NDArray[np.float64]

MAX_STARTS = 64
"""In longer schedules, the spread is only measured from this many starting points."""
MAX_GAP_SITES = 2000
MAX_GAP_OPERATIONS = 2e11
_VANISHED = 1e-12


@dataclass(frozen=True, slots=True)
class Range:
    """The minimum, mean and maximum of a statistic over the sites."""

    least: int
    mean: float
    most: int


@dataclass(frozen=True, slots=True)
class PropagationTime:
    """How many exchanges information needs from one site to another."""

    most: int
    """The maximum over all pairs of sites of which one reaches the other, and over all starting points in the schedule."""
    mean: float
    """The mean over the same."""
    cut_off: tuple[str, str] | None
    """A site, and another that its knowledge never reaches; None if there are no such sites."""


def num_teachers_at_once(topology: Topology) -> Range:
    """The number of teachers of a site in one exchange, over all sites and exchanges."""
    return _range([len(table) for member in topology.members for table in topology.schedule_of(member)])


def num_teachers(topology: Topology) -> Range:
    """The number of different teachers of a site, over all exchanges."""
    return _range([len(topology.teachers_of(member)) for member in topology.members])


def num_students(topology: Topology) -> Range:
    """The number of different students of a site, over all exchanges."""
    return _range([len(topology.students_of(member)) for member in topology.members])


def _range(counts: list[int]) -> Range:
    return Range(min(counts), sum(counts) / len(counts), max(counts))


def hub_of(topology: Topology) -> str | None:
    """The hub of a star: the only neighbour of every other site. None for other graphs, and for fewer than three sites."""
    num_others = len(topology.members) - 1
    counts = {member: len(topology.neighbours_of(member)) for member in topology.members}
    hubs = [member for member, num_neighbours in counts.items() if num_neighbours == num_others]
    return hubs[0] if num_others > 1 and len(hubs) == 1 and sum(counts.values()) == 2 * num_others else None


def num_flooded_uploads(topology: Topology) -> Range:
    """How many frames a site sends if one of each member reaches all others on shortest paths. All edges go both ways.

    Where several neighbours are equally near to the origin, timing decides which sends, so `least` and `most` are bounds.
    """
    members = topology.members
    if num_teachers(topology).least == len(members) - 1:
        return _range([len(members) - 1])
    rank = {member: index for index, member in enumerate(members)}
    senders, receivers = np.array([(rank[a], rank[b]) for a in members for b in topology.students_of(a)]).T
    least, most = np.zeros((2, len(members)), dtype=int)
    for origin in members:
        hops = distances_from(topology, origin)
        hops_by_rank = np.array([hops[member] for member in members])
        is_used = hops_by_rank[senders] + 1 == hops_by_rank[receivers]
        has_one_sender = np.bincount(receivers[is_used], minlength=len(members)) == 1
        most += np.bincount(senders[is_used], minlength=len(members))
        least += np.bincount(senders[is_used & has_one_sender[receivers]], minlength=len(members))
    return Range(int(least.min()), len(members) - 1.0, int(most.max()))


def distances_from(topology: Topology, origin: str) -> dict[str, int]:
    """Hops from `origin` to each member that its knowledge can reach, over the edges of all exchanges."""
    hops, frontier = {origin: 0}, [origin]
    num_members = len(topology.members)
    while frontier:
        following = []
        for teacher in frontier:
            if len(hops) == num_members:  # saves visiting most edges of dense graphs
                return hops
            for student in topology.students_of(teacher):
                if student not in hops:
                    hops[student] = hops[teacher] + 1
                    following.append(student)
        frontier = following
    return hops


def diameter(topology: Topology) -> int | None:
    """The longest of all shortest paths, over the edges of all exchanges; None if some pair of members has no path."""
    longest = 0
    for origin in topology.members:
        hops = distances_from(topology, origin)
        if len(hops) < len(topology.members):
            return None
        longest = max(longest, *hops.values())
    return longest


def measure_spread(topology: Topology) -> PropagationTime:
    """Simulate the spread of knowledge along the schedule, with all sites at the same exchange."""
    count = len(topology.members)
    rank = {member: index for index, member in enumerate(topology.members)}
    phases = [
        [[rank[teacher] for teacher in topology.teachers_at(member, index)] for member in topology.members]
        for index in range(topology.period)
    ]
    num_starts = min(topology.period, MAX_STARTS)
    most, total, num_reached = 0, 0, 0
    cut_off: tuple[str, str] | None = None
    for start in range(num_starts):
        known = [1 << site for site in range(count)]  # bit k: the knowledge of site k has arrived here
        num_exchanges, last_news, num_pairs = 0, 0, 0
        while num_pairs < count * (count - 1) and num_exchanges - last_news < topology.period:
            phase = phases[(start + num_exchanges) % topology.period]
            num_exchanges += 1
            news = list(known)
            for site, teachers in enumerate(phase):
                for teacher in teachers:
                    news[site] |= known[teacher]
            num_new = sum(bits.bit_count() for bits in news) - count - num_pairs
            known = news
            if num_new:
                last_news = num_exchanges
                num_pairs += num_new
                total += num_exchanges * num_new
        most, num_reached = max(most, last_news), num_reached + num_pairs
        for site, bits in enumerate(known):
            if cut_off is None and bits.bit_count() < count:
                origin = next(other for other in range(count) if not bits >> other & 1)
                cut_off = topology.members[origin], topology.members[site]
    return PropagationTime(most, total / num_reached if num_reached else 0.0, cut_off)


def longest_way_s(topology: Topology, hop_s: Callable[[str, str], float]) -> float:
    """The longest of all quickest paths between members, in seconds, if `hop_s(teacher, student)` is the time of an edge."""
    longest_s = 0.0
    for origin in topology.members:
        arrived_s: dict[str, float] = {}
        queue = [(0.0, origin)]
        while queue:
            now_s, member = heapq.heappop(queue)
            if member in arrived_s:
                continue
            arrived_s[member] = now_s
            for student in topology.students_of(member):
                if student not in arrived_s:
                    heapq.heappush(queue, (now_s + hop_s(member, student), student))
        longest_s = max(longest_s, *arrived_s.values())
    return longest_s


def mixing_matrix(topology: Topology, exchange_index: int, *, averages: bool = False) -> Matrix:
    """W, whose rows give the mean that each site would hold after this exchange if models were averaged. Rows sum to 1.

    If all edges go both ways, these are Metropolis weights, 1 / (1 + the larger of both degrees), with the rest for the site
    itself. Otherwise, each site weights itself and its teachers equally. The weights of the edges are ignored.
    With `averages`, they are those of `--average` instead: k teachers share k / (k + 1) by the weights of their edges.
    """
    count = len(topology.members)
    rank = {member: index for index, member in enumerate(topology.members)}
    given = np.zeros((count, count))
    for site, member in enumerate(topology.members):
        table = topology.teachers_at(member, exchange_index)
        total = sum(table.values())
        for teacher, weight in table.items():
            given[site, rank[teacher]] = weight * len(table) / total
    joined = given > 0
    degrees = joined.sum(axis=1)
    if not averages and (joined == joined.T).all():
        weights: Matrix = joined / (1.0 + np.maximum.outer(degrees, degrees))
        weights[np.diag_indices(count)] = 1.0 - weights.sum(axis=1)
        return weights
    equal: Matrix = (given if averages else joined) + np.eye(count)
    equal /= equal.sum(axis=1, keepdims=True)
    return equal


def spectral_gap(topology: Topology, *, averages: bool = False) -> float | None:
    """1 - |lambda_2| of `mixing_matrix`: the share by which averaging reduces differences between sites at each exchange.

    For a schedule, lambda_2 is that of the product over a period, as a geometric mean per exchange. Long periods are cut
    short to limit the computing time. Among many random pairings of few sites, some make averages exact by luck. There, it
    is what the mean square of differences loses, 1 - sqrt(lambda_2 of the mean of W^T W) (Boyd et al. 2006). None for more
    than `MAX_GAP_SITES` sites.
    """
    count = len(topology.members)
    if count > MAX_GAP_SITES:
        return None
    if count == 1:
        return 1.0
    matrix_at = functools.partial(mixing_matrix, topology, averages=averages)
    if topology.period == 1:
        matrix = matrix_at(0)
        values = np.linalg.eigvalsh(matrix) if (matrix == matrix.T).all() else np.linalg.eigvals(matrix)
        others = np.delete(values, np.abs(values - 1.0).argmin())  # which belongs to what all have in common
        return max(0.0, 1.0 - float(np.abs(others).max()))
    num_exchanges = max(1, min(topology.period, int(MAX_GAP_OPERATIONS / (2 * count**3))))
    if_exact = 1.0
    if topology.source.startswith("random-matching"):
        if_exact = 1.0 - math.sqrt(0.5 if count % 2 else (count - 2) / (2 * (count - 1)))
        if topology.period >= 10 * count:
            return if_exact
    # W preserves vectors of ones. Subtracting the mean of every column sets this eigenvalue to 0 and keeps all others.
    product, log_scale = _without_means(matrix_at(0)), 0.0
    for index in range(num_exchanges):
        if index:
            product = _without_means(matrix_at(index) @ product)
        scale = float(np.abs(product).max())
        if scale < _VANISHED:  # no differences are left, apart from rounding errors
            return if_exact
        product /= scale  # prevents underflow in a long product
        log_scale += np.log(scale)
    radius = float(np.abs(np.linalg.eigvals(product)).max())
    if radius < _VANISHED:
        return if_exact
    return max(0.0, 1.0 - float(np.exp((np.log(radius) + log_scale) / num_exchanges)))


def _without_means(columns: Matrix) -> Matrix:
    centred: Matrix = columns - columns.mean(axis=0)
    return centred
