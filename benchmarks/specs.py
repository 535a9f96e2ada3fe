"""What a node would tell its rank, for benchmarks and tests that train without a node."""

from __future__ import annotations

from pathlib import Path

from p2pcodistill.config.privacy import privacy_spec_of
from p2pcodistill.config.site import GroupSpec, NodeConfig


def spec_of(config: NodeConfig, folder: Path = Path("unused")) -> GroupSpec:
    """For a site whose run folder, and that of any ledger, is `folder`. The caller sets up the exchange. Creates nothing."""
    return GroupSpec(
        site=config.name,
        link_address="",
        link_token="",
        outbox_folder=folder,
        training_folder=folder / "training",
        model_path=folder / "model.safetensors",
        error_path=folder / "error.txt",
        teachers=({},),
        num_students=1,
        group=config.group,
        task=config.task,
        training=config.training.of_site(config.name, starts_alike=config.starts_alike),
        codistillation=config.codistillation,
        frames=config.frames,
        privacy=privacy_spec_of(config, folder / "site.key"),
    )
