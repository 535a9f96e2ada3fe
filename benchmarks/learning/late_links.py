"""Trains sites with the production code in one process and in virtual time, where a frame comes about three steps late."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from typing import Any

from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies, Student
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

TABLES: dict[str, dict[str, Any]] = {
    "codistilled": {"codistillation": {"wait_s": 600.0}},
    "averaged": {"codistillation": {"averaging_share": "auto", "wait_s": 600.0}},
    "global": {"codistillation": {"min_exchanges": 30}, "global_model": {"own_model_share": 0.0}},
}
"""What the sites' files say in each of our ways. All else is the default."""
LINK = LinkShape(bandwidth_mbit=10, latency_ms=40, jitter_ms=4)
_STEP_S = 0.05


def site_names(num_sites: int) -> list[str]:
    """In the order of their indices."""
    return [f"site{index}" for index in range(num_sites)]


def train_together[Made: Student](
    make: Callable[[int, Join], Made],
    num_sites: int,
    tables: Mapping[str, Any],
    seed: int,
    topology: str = "ring",
) -> tuple[list[Made], list[int]]:
    """The trained students that `make` has made for each index, and the bytes that each site has sent."""
    names = site_names(num_sites)
    students: dict[str, Made] = {}
    copies = Copies(
        build_topology(topology, names),
        lambda name, join: students.setdefault(name, make(names.index(name), join)),
        codistillation=CodistillationConfig(**tables["codistillation"]),
        frames=FramesConfig(**tables.get("frames", {})),
        global_model=GlobalModelConfig(**tables["global_model"]) if "global_model" in tables else None,
        step_time_s=_STEP_S,
        settings=VirtualSettings(seed=seed),
        shapes=dict.fromkeys(itertools.combinations(names, 2), (LINK, LINK)),
    )
    copies.run()
    nodes = copies.network.sites
    sent = [sum(link.wire_from(name).num_bytes_sent for link in nodes[name].links.values()) for name in names]
    return [students[name] for name in names], sent
