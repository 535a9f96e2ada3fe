"""A final model's predictions on held-out examples. They are kept in the run folder, so that models can be compared later
without the models themselves."""

from __future__ import annotations

from pathlib import Path

from safetensors.torch import save

from p2pcodistill.files.atomic import write_durably
from p2pcodistill.metrics.intervals import mean_of
from p2pcodistill.metrics.scores import FEW_ROWS
from p2pcodistill.tasks.base import Predictions


def save_predictions(predictions: Predictions, path: Path) -> None:
    """Write predictions as safetensors, all or nothing: `probabilities_NC` (float32) and `labels_N` (int64), with
    `inputs_digest` in the metadata."""
    tensors = {
        "probabilities_NC": predictions.probabilities_NC.float().contiguous(),
        "labels_N": predictions.labels_N.long().contiguous(),
    }
    write_durably(path, save(tensors, {"inputs_digest": predictions.inputs_digest}))


def is_clearly_better(own: Predictions, other: Predictions) -> bool:
    """Whether `own` has the lower log loss beyond chance: on enough rows, and by the 95 % interval of the row-wise gain."""
    if len(own.labels_N) < FEW_ROWS:
        return False
    own_N, other_N = (
        of.probabilities_NC.gather(1, of.labels_N[:, None])[:, 0].clamp_min(1e-12).log()
        for of in (own, other)
    )
    low = mean_of((own_N - other_N).numpy()).low
    return low is not None and low > 0
