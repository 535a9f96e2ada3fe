"""Saves a topology in files that name its sites, so that it does not depend on the order of the members."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.topology.graph import Edge, LinkAttributes, Topology


def save_graph(
    path: Path, nodes: Sequence[str], edges: Iterable[Edge], links: Mapping[tuple[str, str], LinkAttributes]
) -> None:
    """Write one graph as networkx's node-link JSON. Raises OSError."""
    listed = []
    for teacher, student, weight in edges:
        link = asdict(links[teacher, student]) if (teacher, student) in links else {}
        known = {key: value for key, value in link.items() if value is not None}
        listed.append(
            {"source": teacher, "target": student} | ({"weight": weight} if weight != 1 else {}) | known
        )
    document = {
        "directed": True,
        "multigraph": False,
        "nodes": [{"id": node} for node in nodes],
        "edges": listed,
    }
    write_whole(path, f"{json.dumps(document, indent=1)}\n".encode())


def save_topology(topology: Topology, folder: Path, stem: str) -> list[Path]:
    """Write a file for each graph of the schedule into `folder`, and return their paths. Raises OSError."""
    paths = []
    for index in range(topology.period):
        paths.append(folder / (f"{stem}.json" if topology.period == 1 else f"{stem}-{index}.json"))
        edges = [
            (teacher, student, weight)
            for student in topology.members
            for teacher, weight in topology.teachers_at(student, index).items()
        ]
        save_graph(paths[-1], topology.members, edges, topology.links)
    return paths
