"""Decides whether the first line of an edge list is an edge or a header, where its form alone does not show that.

`5 10` can be an edge, or the numbers of nodes and edges; `u v` can be an edge, or the names of the columns. The lines
below it decide. If they fit both, the file is refused, or a note says how the line was read.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from p2pcodistill.errors import TopologyError

_NUMBER = re.compile(r"[0-9]{1,9}")
_USUAL_COLUMNS = re.compile(r"u v|i j|(node|site|vertex|peer|id)[ _]?[1a] \1[ _]?[2b]")


class FirstLineKind(NamedTuple):
    """How a first line is interpreted, with the clause that explains this to the user."""

    is_header: bool
    note: str | None = None


def is_count(field: str) -> bool:
    """Whether `field` could be a number of nodes or edges."""
    return _NUMBER.fullmatch(field) is not None


def read_first_line(where: str, fields: Sequence[str], below: Sequence[tuple[str, str]]) -> FirstLineKind:
    """Decide on a line that has the form of an edge. `where` names it, and `below` has the ends of all other edges.

    Raises TopologyError if it is as likely to have counts as to be an edge.
    """
    sites = {end for ends in below for end in ends}
    new = [end for end in dict.fromkeys(fields[:2]) if end not in sites]
    if len(sites) + len(new) == 2 * len(below) + 2 and all(map(is_count, sites)) == is_count(fields[0]):
        return FirstLineKind(False)  # separate pairs, as in one graph of a schedule
    if all(map(is_count, fields)):
        return _counts_or_edge(where, fields, below, sites, new)
    if len(new) < 2:
        return FirstLineKind(False)
    usual = _USUAL_COLUMNS.fullmatch(" ".join(fields[:2]).lower())
    is_usual = usual and not (usual[1] and any(site.lower().startswith(usual[1]) for site in sites))
    if len(fields) == 2 and (is_usual or all(map(is_count, sites))):
        return FirstLineKind(True, f"read {where} as the names of the columns")
    return FirstLineKind(
        False,
        f"read {where} as an edge between two sites that no other line has: if it is a header, call the columns source "
        "and target",
    )


def _counts_or_edge(
    where: str, fields: Sequence[str], below: Sequence[tuple[str, str]], sites: set[str], new: list[str]
) -> FirstLineKind:
    a, b = fields[:2]
    # Matrix Market counts rows, columns and entries.
    num_nodes, num_edges = int(a), int(fields[2] if a == b and len(fields) == 3 else b)
    edges = set(below)
    one_way = {(x, y) for x, y in edges if (y, x) not in edges}
    # A link that is listed in both directions may be counted once, and the other way round.
    edge_counts = {len(below), 2 * len(below) if one_way else len(below) / 2}
    fits_nodes, fits_edges = num_nodes == len(sites), num_edges in edge_counts
    is_swapped = num_edges == len(sites) and num_nodes in edge_counts
    if not _are_consecutive(sites) and _are_consecutive(sites | {a, b}):
        fits_edges = is_swapped = False  # only with it are the nodes numbered without a gap
    leaves_gap = _are_consecutive(sites) and not _are_consecutive(sites | {a, b})
    is_no_edge = a == b or len(new) == 2 or leaves_gap
    if (fits_nodes and fits_edges and (is_no_edge or (a, b) in edges)) or (is_swapped and new and is_no_edge):
        return FirstLineKind(True, f"read {where} as the numbers of nodes and edges")
    if one_way == {(b, a)}:  # it is the only edge whose way back is missing
        may_count = fits_nodes and fits_edges
        return FirstLineKind(
            False, f"read {where} as an edge: remove it if it has counts" if may_count else None
        )
    if (fits_nodes and fits_edges) or (
        leaves_gap and (fits_nodes or (fits_edges and num_nodes > len(sites)))
    ):
        raise TopologyError(
            f"{where} could be either a header with counts or an edge, above {len(sites):,} nodes and {len(below):,} edges: "
            "remove it if it is a header, or put the line 'source target weight' above it if it is an edge"
        )
    if new and (is_no_edge or fits_nodes) and 0 < num_nodes - 1 <= num_edges:
        return FirstLineKind(
            False,
            f"read {where} as an edge, although no other line has site {new[0]}: remove it if it is a header with counts",
        )
    return FirstLineKind(False)


def _are_consecutive(sites: Collection[str]) -> bool:
    return all(map(is_count, sites)) and max(map(int, sites)) - min(map(int, sites)) == len(sites) - 1
