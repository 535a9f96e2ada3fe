"""Turns a graph from a file or from networkx into sites and directed edges, by the same rules for all formats.

Parallel links are one edge, and self-loops are left out. In an undirected graph, every link goes both ways. Links can have
the attributes `weight`, `bandwidth_mbit`, `latency_ms` and `loss_ratio`; others are ignored.
"""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from p2pcodistill.core.topology.graph import Edge, LinkAttributes
from p2pcodistill.core.topology.listed import Attributes, ListedGraph, parse_number, require_within_limits
from p2pcodistill.core.topology.site_names import site_names
from p2pcodistill.core.words import counted, whole
from p2pcodistill.errors import TopologyError

if TYPE_CHECKING:
    import networkx

_LINK_ATTRIBUTES = ("bandwidth_mbit", "latency_ms", "loss_ratio")
_ATTRIBUTES = frozenset({"weight", *_LINK_ATTRIBUTES})


@dataclass(frozen=True, slots=True)
class FileGraph:
    """A user's graph: site names in its order, directed edges, and the attributes of links by (teacher, student)."""

    nodes: tuple[str, ...]
    edges: tuple[Edge, ...]
    links: dict[tuple[str, str], LinkAttributes]
    notes: tuple[str, ...] = ()
    """One line that names the source and says what was merged, left out or renamed; none if nothing was. For `Topology`."""
    diagonal: dict[str, float] | None = None
    """If the file is a mixing matrix: each site's weight for itself, unless that is 0. The `edges` have the rest."""


def from_networkx(
    graph: networkx.Graph[Any], members: Collection[str] = (), *, source: str = "the networkx graph"
) -> FileGraph:
    """What `read_graph_file` would return for a file with `graph`, which stays as it is. Raises TopologyError."""
    return from_listed(ListedGraph.of(graph), members, source=source)


def from_listed(graph: ListedGraph, members: Collection[str], *, source: str) -> FileGraph:
    """Name the sites as `site_names` does, and merge the links. Raises TopologyError, which names `source`."""
    try:
        require_within_limits(len(graph.nodes), len(graph.links))
    except TopologyError as error:
        raise TopologyError(f"{source} {error}") from None
    try:
        names, renamed = site_names(graph, members)
        weights, links, merged = _merged(graph, dict(zip(graph.nodes, names, strict=True)))
    except TopologyError as error:
        raise TopologyError(f"{source}: {error}") from None
    clauses = "; ".join(filter(None, [*graph.notes, *merged, renamed]))
    edges = tuple((teacher, student, weight) for (teacher, student), weight in weights.items())
    diagonal = None
    if graph.is_mixing_matrix:
        name_of = dict(zip(graph.nodes, names, strict=True))
        diagonal = {name_of[a]: attributes["weight"] for a, b, attributes in graph.links if a == b}
    return FileGraph(
        tuple(names), edges, links, (whole(f"{source}: {clauses}"),) if clauses else (), diagonal
    )


def _merged(
    graph: ListedGraph, names: dict[Any, str]
) -> tuple[dict[tuple[str, str], float], dict[tuple[str, str], LinkAttributes], list[str]]:
    """The weight and the link of each edge, and clauses on what was merged and left out.

    Of parallel links, the largest weight counts, and the fastest link: a connection only takes one of them.
    """
    weights: dict[tuple[str, str], float] = {}
    links: dict[tuple[str, str], LinkAttributes] = {}
    num_loops = num_parallel = 0
    kept: dict[str, None] = {}
    last_attributes: Attributes | None = None
    last_read: tuple[float, LinkAttributes | None] = (1.0, None)
    for a, b, attributes in graph.links:
        ends = names[a], names[b]
        if ends[0] == ends[1]:
            num_loops += 1
            continue
        if attributes is not last_attributes:  # the links of a matrix share theirs
            last_attributes, last_read = attributes, _read(attributes, *ends) if attributes else (1.0, None)
        weight, link = last_read
        if ends in weights:
            num_parallel += 1
            if weight != weights[ends]:
                weight, kept["the largest weight"] = max(weight, weights[ends]), None
            if link is not None and link != links.get(ends, link):
                link, kept["the fastest link"] = min(link, links[ends], key=_slowness), None
        for pair in (ends,) if graph.is_directed else (ends, ends[::-1]):
            weights[pair] = weight
            if link is not None:
                links[pair] = link
    clauses = []
    if num_parallel:
        keeping = f", keeping {' and '.join(kept)}" if kept else ""
        clauses.append(f"merged {counted(num_parallel, 'parallel link')}{keeping}")
    if num_loops:
        clauses.append(f"left out {counted(num_loops, 'self-loop')}")
    return weights, links, clauses


def _slowness(link: LinkAttributes) -> tuple[float, float, float]:
    return -(link.bandwidth_mbit or math.inf), link.latency_ms, link.loss_ratio


def _read(attributes: Attributes, teacher: str, student: str) -> tuple[float, LinkAttributes | None]:
    """The weight of a link, and what else is known about it."""

    def refusal(name: str, problem: str) -> TopologyError:
        return TopologyError(f"the {name} of {teacher} -> {student} {problem}")

    values: dict[str, float] = {}
    for key, value in attributes.items():
        name = _plain(key)
        if name in _ATTRIBUTES and (key == name or name not in attributes):
            try:
                values[name] = parse_number(value) if isinstance(value, str) else float(value)
            except TypeError, ValueError, OverflowError:
                raise refusal(name, f"is not a number: {str(value)[:40]!r}") from None
    weight = values.pop("weight", 1.0)
    if not 0 < weight < math.inf:
        raise refusal("weight", f"must be greater than 0, not {weight}")
    if not values:
        return weight, None
    link = LinkAttributes(**values)
    if link.bandwidth_mbit is not None and not (0 < link.bandwidth_mbit < math.inf):
        raise refusal(
            "bandwidth_mbit", f"must be greater than 0, not {link.bandwidth_mbit}: leave it out for no limit"
        )
    if not 0 <= link.latency_ms < math.inf:
        raise refusal("latency_ms", f"must be 0 or more, not {link.latency_ms}")
    if not 0 <= link.loss_ratio < 1:
        raise refusal("loss_ratio", f"must be from 0 to below 1, not {link.loss_ratio}")
    return weight, link


@functools.lru_cache(maxsize=256)
def _plain(name: object) -> str:
    """`latency_ms` for `Latency (ms)`."""
    return "_".join(re.findall(r"[a-z0-9]+", str(name).lower()))
