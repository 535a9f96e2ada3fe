"""Computes the drawing positions of a topology's sites, and how far its edges bend to avoid other sites."""

from __future__ import annotations

import math
from typing import Literal

from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.topology.statistics import hub_of

Point = tuple[float, float]
Kind = Literal["circle", "star", "line", "torus", "tree", "hypercube"]

_KINDS: dict[str, Kind] = {"line": "line", "torus": "torus", "tree": "tree", "hypercube": "hypercube"}
_MAX_CUBE_SITES = 16
_INWARD_BEND = 0.15
_AROUND_TORUS_BEND = 0.7  # of a grid step


class GraphLayout:
    """The places of all sites, depending on the kind of graph. The default is a circle in member order."""

    def __init__(self, topology: Topology) -> None:
        self._rank = {member: rank for rank, member in enumerate(topology.members)}
        count = len(self._rank)
        hub = hub_of(topology) if count > 3 else None
        self.kind: Kind = "star" if hub else _KINDS.get(topology.source.partition(":")[0], "circle")
        if self.kind == "hypercube" and count > _MAX_CUBE_SITES:
            self.kind = "circle"
        self._num_columns = (
            int(topology.source.rpartition("x")[2]) if self.kind == "torus" and count > 1 else 1
        )
        self.places: dict[str, Point]
        match self.kind:
            case "star":
                around = [member for member in topology.members if member != hub]
                self.places = {member: _on_circle(i, count - 1) for i, member in enumerate(around)}
                self.places |= {hub: (0.0, 0.0)} if hub else {}
            case "line":
                self.places = {member: (0.5 * rank, 0.0) for member, rank in self._rank.items()}
            case "torus":
                columns = self._num_columns
                self.places = {
                    member: (float(rank % columns), -float(rank // columns))
                    for member, rank in self._rank.items()
                }
            case "tree":
                self.places = _tree_places(topology, self._rank)
            case "hypercube":
                self.places = {member: _at_corner(rank, count) for member, rank in self._rank.items()}
            case "circle":
                self.places = {member: _on_circle(rank, count) for member, rank in self._rank.items()}

    def bend(self, start: str, end: str) -> float:
        """How far an edge bulges to the right, as a share of its length."""
        a, b, count = self._rank[start], self._rank[end], len(self._rank)
        if self.kind == "torus":
            columns = self._num_columns
            length = max(abs(a % columns - b % columns), abs(a // columns - b // columns))
            return 0.0 if length == 1 else _AROUND_TORUS_BEND / length
        num_clockwise = (b - a) % count
        is_beside = min(num_clockwise, count - num_clockwise) == 1
        if self.kind != "circle" or count < 4 or is_beside or 2 * num_clockwise == count:
            return 0.0
        return _INWARD_BEND if 2 * num_clockwise < count else -_INWARD_BEND


def _on_circle(rank: int, count: int) -> Point:
    angle = math.pi / 2 - 2 * math.pi * rank / count
    return math.cos(angle), math.sin(angle)


def _at_corner(rank: int, count: int) -> Point:
    """The corners of a square, of a cube seen at an angle, or of a tesseract seen along its axis of symmetry."""
    dimension = count.bit_length() - 1
    axes = [(1.0, 0.0), (0.0, 1.0), (0.45, 0.35)]
    if dimension == 4:
        axes = [(math.cos(math.pi * k / 4), math.sin(math.pi * k / 4)) for k in range(4)]
    corner = [axis for place, axis in enumerate(axes) if rank >> place & 1]
    return sum(x for x, _ in corner), sum(y for _, y in corner)


def _tree_places(topology: Topology, rank: dict[str, int]) -> dict[str, Point]:
    """Leaves side by side, and every other site centred above its branches. Members must be ordered by depth."""
    branches = {
        member: [other for other in topology.students_of(member) if rank[other] > rank[member]]
        for member in rank
    }
    depth = {topology.members[0]: 0}
    for member in topology.members:
        depth |= dict.fromkeys(branches[member], depth[member] + 1)
    num_leaves = sum(1 for below in branches.values() if not below)
    places: dict[str, Point] = {}
    next_leaf = num_leaves
    for member in reversed(topology.members):
        if below := branches[member]:
            x = sum(places[other][0] for other in below) / len(below)
        else:
            next_leaf -= 1
            x = float(next_leaf)
        places[member] = x, -depth[member] * max(1.0, num_leaves / 5)
    return places
