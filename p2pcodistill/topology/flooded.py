"""The topology of a run with a global model: its edges are the links, and everybody learns from everybody along them."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from functools import cached_property

from p2pcodistill.topology.graph import Topology


class FloodedTopology(Topology):
    """The members and neighbours of `graph`. Directions, weights and schedules make no difference to a global model."""

    def __init__(self, graph: Topology) -> None:
        self._graph = graph
        edges = [
            (member, other, 1.0) for member in graph.members for other in graph.members if other != member
        ]
        super().__init__(graph.members, edges, source=graph.source, links=graph.links)

    def neighbours_of(self, member: str) -> tuple[str, ...]:
        """The members with which `member` has a link. They pass on the frames of the others."""
        return self._graph.neighbours_of(member)

    @cached_property
    def digest(self) -> bytes:
        """Differs from that of the graph, so a site without the table `[global_model]` is refused when it connects."""
        return hashlib.sha256(b"p2pcodistill-global-model-1" + self._graph.digest).digest()


def flooded_neighbours(topology: Topology) -> Mapping[str, frozenset[str]] | None:
    """The neighbours of each member if frames are flooded along `topology`; None otherwise."""
    if not isinstance(topology, FloodedTopology):
        return None
    return {member: frozenset(topology.neighbours_of(member)) for member in topology.members}
