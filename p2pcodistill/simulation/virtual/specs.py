"""What a node would tell its rank, for training without a node: in virtual time, in benchmarks and in tests."""

from __future__ import annotations

from pathlib import Path

from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.federated.privacy.rules import privacy_spec_of
from p2pcodistill.simulation.files import NodeFiles


def spec_of(config: NodeConfig, folder: Path = Path("unused")) -> GroupSpec:
    """For a site whose run folder, and that of any ledger, is `folder`. The caller sets up the exchange, with any global
    model. Creates nothing."""
    privacy = privacy_spec_of(config, folder / "site.key")
    return GroupSpec.without_node(
        config, RunPaths(folder), outbox_folder=folder, num_students=1, privacy=privacy
    )


def spec_of_node(place: NodeFiles) -> GroupSpec:
    """The same for a simulated site, from its node's file. Creates its folder for training checkpoints."""
    config = parse_model(NodeConfig, load_toml(place.node_file), source=str(place.node_file))
    spec = spec_of(config, place.run_folder)
    spec.training_folder.mkdir(exist_ok=True)
    task = config.task.located_in(place.node_file.parent)
    return spec.model_copy(
        update={"num_students": 0, "task": task, "global_model": config.global_model, "sums": config.sums}
    )
