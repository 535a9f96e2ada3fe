"""Writes a checkpoint of the global model in the form of a final model."""

from __future__ import annotations

import shutil
from pathlib import Path

import torch
from safetensors.torch import save_file

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.files.private import FOLDER_MODE
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.runfolder import CONFIG_FILE, RunPaths
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore
from p2pcodistill.federated.global_model.checkpoints.tensors import read_tensors, require_fit
from p2pcodistill.training.tasks.model_folder import read_json
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.model_file import save_model, saved_as


def export_checkpoint(run: RunPaths, digest: str, folder: Path) -> Path:
    """Write a checkpoint of `run` into a new `folder`, and return the path of the model. A built-in task that the node has
    launched saves it as it saves its final model. Any other model becomes one safetensors file, and so does one
    that lacks its local tensors. Raises UserError."""
    tensors = read_tensors(CheckpointStore(run.checkpoints), digest)
    path = RunPaths(folder).model
    spec = None
    if run.group_spec.is_file():
        spec = parse_model(GroupSpec, read_json(run.group_spec), source=str(run.group_spec))
    if (
        spec is None
        or spec.group.script
        or spec.group.module
        or spec.codistillation.local
        or not spec.task.is_built_in
    ):
        folder.mkdir(FOLDER_MODE, parents=True)
        save_file(
            {name: each for name, each in tensors.items() if not name.startswith("p2pcodistill.")}, path
        )
        return path
    places = {"training_folder": run.training, "model_path": run.model, "task": spec.task.located_in(Path())}
    learner = Learner(spec.model_copy(update=places), torch.device("cpu"))
    part = ModelPart.of(learner.model, learner.offers.published)
    require_fit(tensors, part.read(), digest)
    for name, own in part.state().items():
        own.copy_(tensors.get(name, own))  # a tied weight is saved once
    folder.mkdir(FOLDER_MODE, parents=True)
    save_model(learner.model, path, learner.offers.save_folder)
    for source in map(run.path.joinpath, (CONFIG_FILE, "vocabulary.json")):
        if source.is_file() and path.is_file():  # unlike a folder, a file does not say what it is
            shutil.copy(source, folder)
    return saved_as(path)
