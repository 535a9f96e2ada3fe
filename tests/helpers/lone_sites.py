"""A site without peers, which trains a built-in task in the test's own process."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch

from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.runfolder import CONFIG_FILE
from p2pcodistill.simulation.virtual import specs
from p2pcodistill.training.trainer.loop import Training


def spec_of(task: dict[str, Any], folder: Path = Path("unused"), **training: Any) -> GroupSpec:
    """What the ranks of a lone site with this table `[task]` are told; `folder` is its run folder."""
    config = parse_model(
        NodeConfig, {"name": "berlin", "task": task, "training": training}, source="site.toml"
    )
    return specs.spec_of(config, folder).model_copy(update={"training": config.training})


def train_alone(task: dict[str, Any], folder: Path, **training: Any) -> Training:
    """Train to the end, which leaves the model in the run folder `folder`."""
    spec = spec_of(task, folder, precision="float32", **training)
    spec.training_folder.mkdir(parents=True)
    (folder / CONFIG_FILE).write_text(
        json.dumps({"members": [spec.site], "task": spec.task.model_dump(mode="json")})
    )
    finished = Training(spec, torch.device("cpu"), None)
    finished.run()
    return finished
