"""The raw graph that every file reader returns, also for a networkx graph. Its nodes have no site names yet, and its
parallel links are not merged."""

from __future__ import annotations

import difflib
import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from p2pcodistill.core.topology.named import MAX_EDGES, MAX_SITES
from p2pcodistill.errors import TopologyError

if TYPE_CHECKING:
    import networkx

type Attributes = Mapping[Any, Any]
type Link = tuple[Any, Any, Attributes]
"""The ids of its two ends, and its attributes."""

_DECIMAL_COMMA = re.compile(r"\d+,(?:\d{1,2}|\d{4,})|0,\d{3}|\d,\d+[eE][+-]?\d+")


@dataclass(frozen=True, slots=True)
class ListedGraph:
    """The result of every graph reader."""

    nodes: Mapping[Hashable, Attributes]
    """The attributes of each node by its id, in the order of the file."""
    links: Sequence[Link]
    is_directed: bool = True
    notes: tuple[str, ...] = ()
    """Clauses that say how the reader understood what could also mean something else."""
    prefers_labels: bool = False
    """Whether ids only serve to refer to nodes, as in GML."""
    lists_nodes: bool = True
    """False if nodes only appear as the ends of links, where a misspelt name makes another node."""
    is_mixing_matrix: bool = False
    """Whether the weights of the links, with those of the self-loops, are the entries of a mixing matrix."""

    @classmethod
    def of(cls, graph: networkx.Graph[Any]) -> ListedGraph:
        """The nodes and links of `graph`, which stays as it is."""
        links: list[Link] = list(graph.edges(data=True))
        defaults = graph.graph.get("edge_default")  # of GraphML
        if defaults and isinstance(defaults, dict):
            links = [(a, b, {**defaults, **own}) for a, b, own in links]
        return cls(dict(graph.nodes.items()), links, graph.is_directed())


class TooLargeError(TopologyError):
    """A graph is past a limit. The message follows the name of its source."""


def require_within_limits(num_nodes: int, num_links: int = 0) -> None:
    """Raise TooLargeError. Readers call this as soon as they know either number."""
    if num_nodes > MAX_SITES:
        raise TooLargeError(f"has more than {MAX_SITES:,} sites, which is the limit of a run: remove some")
    if num_links > MAX_EDGES:
        raise TooLargeError(f"has more than {MAX_EDGES:,} links, which is the limit of a graph: remove some")


def require_listed(ends: Iterable[Any], ids: list[Any]) -> None:
    """Raise TopologyError if one of the `ends` of links is not among the `ids`. A file without any is a list of edges."""
    known = set(ids)
    if ids and (strangers := [end for end in ends if end not in known]):
        by_name = {str(each).lower(): each for each in ids}
        near = difflib.get_close_matches(str(strangers[0]).lower()[:100], by_name, n=1)
        advice = f"correct it to {by_name[near[0]]!r:.60}" if near else "correct it"
        raise TopologyError(
            f"an edge ends at {strangers[0]!r:.60}, which is the id of no node: {advice}, or add it to the nodes"
        )


def parse_number(text: str) -> float:
    """Some countries write 1,5 for 1.5. Raises ValueError, also for 1,500, which may be either of two numbers."""
    return float(text.replace(",", ".") if _DECIMAL_COMMA.fullmatch(text) else text)
