"""Makes the specification for training in virtual time from the configuration file of a site's node."""

from __future__ import annotations

from p2pcodistill.config.site import GroupSpec, NodeConfig
from p2pcodistill.config.strict import load_toml, parse_model
from p2pcodistill.simulation.files import NodeFiles


def spec_of(place: NodeFiles) -> GroupSpec:
    """What the node with this file would pass to its ranks, as far as it applies to a single rank without a node."""
    config = parse_model(NodeConfig, load_toml(place.node_file), source=str(place.node_file))
    folder = place.run_folder
    training_folder = folder / "training"
    training_folder.mkdir(exist_ok=True)
    return GroupSpec(
        site=config.name,
        link_address="",
        link_token="",
        outbox_folder=folder,
        training_folder=training_folder,
        model_path=folder / "model.safetensors",
        error_path=folder / "group-error.txt",
        teachers=({},),  # the caller sets up the exchange
        num_students=0,
        group=config.group,
        task=config.task.located_in(place.node_file.parent),
        training=config.training.of_site(config.name, starts_alike=config.starts_alike),
        codistillation=config.codistillation,
        frames=config.frames,
        global_model=config.global_model,
        sums=config.sums,
    )
