"""A final model's predictions on held-out examples. They are kept in the run folder, so that models can be compared later
without the models themselves."""

from __future__ import annotations

from pathlib import Path

from safetensors.torch import save

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.training.tasks.base import Predictions


def save_predictions(predictions: Predictions, path: Path) -> None:
    """Write predictions as safetensors, all or nothing: `probabilities_NC` (float32) and `labels_N` (int64), with
    `inputs_digest` in the metadata."""
    tensors = {
        "probabilities_NC": predictions.probabilities_NC.float().contiguous(),
        "labels_N": predictions.labels_N.long().contiguous(),
    }
    write_durably(path, save(tensors, {"inputs_digest": predictions.inputs_digest}))
