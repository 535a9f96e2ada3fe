"""The topology of a run with a global model: its edges are the network links, and every member's updates are flooded
along them to all others."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property

from p2pcodistill.core.topology.graph import Topology, reached_from


class FloodedTopology(Topology):
    """The members and neighbours of `graph`. Directions, weights and schedules make no difference to a global model.

    The `unplaced` are further members, without links: they have left, and the others pass on what they have contributed.
    """

    def __init__(self, graph: Topology, unplaced: Sequence[str] = ()) -> None:
        self._graph, self._unplaced = graph, frozenset(unplaced)
        members = (*graph.members, *unplaced)
        edges = [(member, other, 1.0) for member in members for other in members if other != member]
        super().__init__(members, edges, source=graph.source, links=graph.links)

    def neighbours_of(self, member: str) -> tuple[str, ...]:
        """The members with which `member` has a link. They pass on the frames of the others."""
        return () if member in self._unplaced else self._graph.neighbours_of(member)

    def neighbours_past(self, member: str, gone: Collection[str]) -> tuple[str, ...]:
        """The neighbours of `member`, and those whom it would reach through members that are `gone`, in member order. If all
        connect to these, the others stay connected however many have gone."""
        reached = reached_from(
            member, lambda each: self.neighbours_of(each) if each == member or each in gone else ()
        )
        direct = self.neighbours_of(member)
        return tuple(
            other
            for other in self.members
            if other in direct or (other in reached and other != member and other not in gone)
        )

    def _require_connected(self) -> None:
        """The graph is, and the unplaced need not be."""

    @cached_property
    def digest(self) -> bytes:
        """Differs from that of the graph, so a site without the table `[global_model]` is refused when it connects."""
        return hashlib.sha256(b"p2pcodistill-global-model-1" + self._graph.digest).digest()


def undirected(graph: Topology) -> Topology:
    """What a global model uses of `graph`: a fixed graph with one edge each way between neighbours."""
    edges = [(member, other, 1.0) for member in graph.members for other in graph.neighbours_of(member)]
    return Topology(graph.members, edges, source=graph.source, links=graph.links)


def flooded_neighbours(topology: Topology) -> Mapping[str, frozenset[str]] | None:
    """The neighbours of each member if frames are flooded along `topology`; None otherwise."""
    if not isinstance(topology, FloodedTopology):
        return None
    return {member: frozenset(topology.neighbours_of(member)) for member in topology.members}
