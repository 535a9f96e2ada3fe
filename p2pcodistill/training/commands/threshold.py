"""The flags by which `evaluate` and `predict` take a threshold, or find the one for a sensitivity."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.core.runfolder import OWN_MODEL_FILE, PREDICTIONS_FILE, RunPaths
from p2pcodistill.errors import ConfigError, DataError

if TYPE_CHECKING:
    from p2pcodistill.metrics.intervals import Array
    from p2pcodistill.training.tasks.saved import SavedModel


def add_threshold(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that `apply_threshold` reads."""
    how = parser.add_mutually_exclusive_group()
    how.add_argument(
        "--threshold",
        metavar="P",
        type=_share,
        help="for binary classification of a table: predict the second class if its probability is at least P "
        "(default: 0.5)",
    )
    how.add_argument(
        "--sensitivity",
        metavar="SHARE",
        type=_share,
        help="use the highest threshold that reaches this sensitivity (recall) on the validation data, such as 0.9",
    )
    parser.add_argument(
        "--validation",
        metavar="FILE",
        type=Path,
        action="append",
        default=[],
        help="labelled validation data for --sensitivity; may be repeated (default: the validation predictions "
        "that the run saved)",
    )


def apply_threshold(options: argparse.Namespace, model: SavedModel) -> tuple[float | None, list[str]]:
    """Give `model` the threshold that the command asks for. Returns it, and sentences about it. Raises UserError."""
    if options.validation and options.sensitivity is None:
        raise ConfigError("--validation is for --sensitivity: add that, or leave it out")
    if options.threshold is None and options.sensitivity is None:
        return None, []
    from p2pcodistill.metrics.thresholds import threshold_for
    from p2pcodistill.training.tasks.data_summary import noted_warnings
    from p2pcodistill.training.tasks.table.saved import SavedTableModel

    if not isinstance(model, SavedTableModel) or len(model.classes) != 2:
        raise ConfigError(
            "a threshold is for models of a table that predict one of two classes: leave the flag out"
        )
    threshold, found, warnings = options.threshold, "", list[str]()
    if threshold is None:
        for path in options.validation:
            if not path.exists():
                raise DataError(f"no such file or folder: {path}")
        if options.validation:
            with noted_warnings() as warnings:
                probabilities_NK, labels_N, *_ = model.labelled_outputs(
                    options.validation, lambda _num_rows: None
                )
        else:
            probabilities_NK, labels_N = _kept_predictions(model.folder)
        threshold, reached = threshold_for(options.sensitivity, probabilities_NK[:, 1], labels_N == 1)
        found = f" On {len(labels_N):,} validation rows, that has a sensitivity of {reached}."
    model.threshold = threshold
    return threshold, [
        f"{model.classes[1]!r} is predicted from a probability of {threshold:g} on.{found}",
        *warnings,
    ]


def _share(text: str) -> float:
    try:
        if 0 < (share := float(text)) <= 1:
            return share
    except ValueError:
        pass
    raise argparse.ArgumentTypeError("write a number above 0 and at most 1, such as 0.9")


def _kept_predictions(folder: Path) -> tuple[Array, Array]:
    """Those of the model in `folder` on rows that it was not fitted to. They stay beside it, as the folder may be passed
    on."""
    from safetensors import SafetensorError
    from safetensors.numpy import load_file

    folder = folder.absolute()
    names = {
        RunPaths(folder).model.stem: PREDICTIONS_FILE,
        Path(OWN_MODEL_FILE).stem: f"own-{PREDICTIONS_FILE}",
    }
    try:
        kept = load_file(folder.with_name(names[folder.name]))
        probabilities_NK, labels_N = kept["probabilities_NC"], kept["labels_N"]
        if probabilities_NK.shape == (*labels_N.shape, 2) and labels_N.ndim == 1:
            return probabilities_NK, labels_N
    except KeyError, OSError, SafetensorError:
        pass
    raise ConfigError(
        f"--sensitivity: no run has kept validation rows for {folder}: name labelled rows in --validation FILE"
    )
