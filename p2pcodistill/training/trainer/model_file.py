"""Writes the final model into the run folder, and checks early that this will be possible.

Its predictions on held-out examples are kept there too, so that models can be compared later without the models themselves.
"""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import save, save_file
from torch import nn

from p2pcodistill.core.checkpoint.snapshot import Schema, take_snapshot
from p2pcodistill.core.files.atomic import replacing, write_durably
from p2pcodistill.core.files.private import FOLDER_MODE, make_private
from p2pcodistill.errors import GroupError
from p2pcodistill.results.writing import write_result
from p2pcodistill.training.tasks.base import Predictions, SaveFolder


def require_writable(schema: Schema) -> None:
    """Raise GroupError if a tensor of the model has a dtype that safetensors does not write, although frames do."""
    for dtype in sorted({dtype for dtype, _ in schema.tensors.values()}):
        try:
            save({"": torch.empty(0, dtype=getattr(torch, dtype))})
        except KeyError:
            name = next(name for name, (other, _) in schema.tensors.items() if other == dtype)
            raise GroupError(
                f"the final model could not be saved: safetensors does not write {dtype}, the dtype of {name!r}; use "
                "another, or register the buffer with persistent=False"
            ) from None


def save_model(
    model: nn.Module, path: Path, save_folder: SaveFolder | None, *, replaces_draft: bool = False
) -> bool:
    """Write `model` to `path`, a safetensors file, as `write_result` does. With `save_folder`, it becomes a folder of the
    same name, without the suffix; a model that `keeps_weights_file` becomes both."""

    def write(staged: Path) -> None:
        if save_folder is None or getattr(model, "keeps_weights_file", False):
            save_model_file(model, staged)
        if save_folder is not None:
            (folder := staged.with_suffix("")).mkdir(FOLDER_MODE)
            save_folder(model, folder)
            make_private(folder)

    return write_result(path, write, replaces_draft=replaces_draft)


def saved_as(path: Path) -> Path:
    """The file or folder that `save_model` has written to `path`."""
    return path.with_suffix("") if path.with_suffix("").is_dir() else path


def folder_of(path: Path) -> Path:
    """The folder that holds what `save_model` has written to `path`."""
    return path.with_suffix("") if path.with_suffix("").is_dir() else path.parent


def save_model_file(model: nn.Module, path: Path) -> None:
    """Write the model as safetensors, all or nothing. Read it with `safetensors.torch.load_model`, into a model on the CPU.

    A snapshot is written, because safetensors refuses tensors that share one storage, as the weights of an LSTM do on a GPU.
    """
    snapshot = take_snapshot(model, 0)
    with replacing(path, path.with_name(f"{path.name}.part"), is_synced=True) as staged:
        save_file(snapshot.tensors, staged, metadata=snapshot.aliases)
        make_private(staged)


def save_predictions(predictions: Predictions, path: Path) -> None:
    """Write predictions as safetensors, all or nothing: `probabilities_NC` (float32) and `labels_N` (int64), with
    `inputs_digest` in the metadata."""
    tensors = {
        "probabilities_NC": predictions.probabilities_NC.float().contiguous(),
        "labels_N": predictions.labels_N.long().contiguous(),
    }
    write_durably(path, save(tensors, {"inputs_digest": predictions.inputs_digest}))
