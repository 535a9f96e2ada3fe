"""Writes a checkpoint of the global model in the form of a final model."""

from __future__ import annotations

import shutil
from pathlib import Path

import torch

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


def export_checkpoint(run: RunPaths, digest: str, folder: Path) -> Path | None:
    """Write a checkpoint of `run` into a new `folder`, as its task saves its final model, and return the path of the model.
    None unless the node has launched a built-in task without local tensors. Raises UserError."""
    if not run.group_spec.is_file():
        return None
    spec = parse_model(GroupSpec, read_json(run.group_spec), source=str(run.group_spec))
    if spec.group.script or spec.group.module or spec.codistillation.local or not spec.task.is_built_in:
        return None
    tensors = read_tensors(CheckpointStore(run.checkpoints), digest)
    path = RunPaths(folder).model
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
