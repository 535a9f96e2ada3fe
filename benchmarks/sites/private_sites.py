"""Trains sites from their files' tables with the reference loop in virtual time, each with its privacy ledger."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.privacy.accounting import noise_multiplier_for
from p2pcodistill.federated.privacy.ledger import write_ledger
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.simulation.virtual.training_job import ReferenceStudent


def prepare(config: NodeConfig, folder: Path) -> GroupSpec:
    """Create a site's `folder`, and in it any ledger."""
    spec = spec_of(config, folder)
    spec.training_folder.mkdir(parents=True)
    if spec.privacy is not None:
        write_ledger(spec.privacy, noise_multiplier_for(spec.privacy.plan))
    return spec


def train(tables: Sequence[Mapping[str, Any]], folder: Path) -> GroupSpec:
    """Train one global model at the sites with these `tables`, which agree in `[codistillation]`. Returns the first's."""
    configs = {table["name"]: parse_model(NodeConfig, dict(table), source="site.toml") for table in tables}
    specs = {name: prepare(config, folder / name) for name, config in configs.items()}
    first = next(iter(configs.values()))

    def launch(name: str, join: Join) -> ReferenceStudent:
        joined = functools.partial(join, privacy=specs[name].privacy)
        return ReferenceStudent(specs[name], joined, clock=lambda: copies.now_s)

    copies = Copies(
        build_topology("full", [*specs]),
        launch,
        codistillation=first.codistillation,
        frames=first.frames,
        # A private site puts its own `num_units` in place of a weight that is not set.
        global_model=first.global_model and first.global_model.model_copy(update={"weight": None}),
    )
    copies.run()
    return specs[first.name]
