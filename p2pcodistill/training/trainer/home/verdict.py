"""The recommendation in a run folder: its evidence, and its place among the models there."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
from torch import nn

from p2pcodistill.core.runfolder import (
    BASELINE_FOLDER,
    OWN_MODEL_FILE,
    RECOMMENDATION_FILE,
    RunPaths,
)
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.own_model.choice import GLOBAL, LONE, OWN, compare_models
from p2pcodistill.own_model.events import ModelsCompared
from p2pcodistill.own_model.own_training import Measured
from p2pcodistill.own_model.recommendation import recommend
from p2pcodistill.training.config.common_keys import HasLabels
from p2pcodistill.training.data.examples import spread_evenly
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.model_file import saved_as

PRIVATE_NOTICE_FILE = "DO-NOT-SHARE.txt"
PRIVATE_NOTICE = (
    "This site's own model must not leave the site. It was trained on the site's rows without noise, so the guarantee of\n"
    "differential privacy does not cover it. Only the global model is covered.\n"
)
_MAX_KEPT_CLASSES = 1000


def measure(learner: Learner, model: nn.Module) -> Measured:
    """`model` on the validation data of `learner`; row by row, if its task allows that."""
    evaluation, offers = learner.evaluate(model), learner.offers
    if offers.row_losses is not None:
        with learner.evaluating(model):
            return Measured(_in_groups(offers.row_losses(model), offers.held_out_groups), evaluation.metrics)
    if not _has_log_loss(learner):
        return Measured(evaluation.loss, evaluation.metrics)
    predicted = learner.predict(model)
    probabilities_NK, labels_N = predicted.probabilities_NC.float().numpy(), predicted.labels_N.numpy()
    rows = RowLosses.of_classes(probabilities_NK, labels_N)
    if offers.outputs == "multi-label" and isinstance(task := learner.spec.task, HasLabels):
        num_labels = len(task.classes) or 1  # each label of an example has been made a row of its own
        losses_N = np.bincount(np.arange(len(labels_N)) // num_labels, rows.losses_N) / num_labels
        rows = RowLosses(losses_N)
    elif probabilities_NK.shape[1] > _MAX_KEPT_CLASSES:
        rows = RowLosses(rows.losses_N)
    return Measured(_in_groups(rows, offers.held_out_groups), evaluation.metrics)


def _in_groups(rows: RowLosses, groups: Sequence[int]) -> RowLosses:
    """`rows` are those of all validation examples, or are spread evenly over them."""
    if len(groups) < len(rows.losses_N) or not groups:
        return rows
    chosen_N = spread_evenly(len(rows.losses_N), len(groups)).numpy()
    return replace(rows, groups_N=np.array(groups, np.uint64)[chosen_N])


def choose(learner: Learner, measured: Mapping[str, Measured]) -> ModelsCompared:
    """Among the models that `measure` has evaluated; see `compare_models`."""
    has_rows = isinstance(measured[GLOBAL].losses, RowLosses)
    is_squared = learner.offers.outputs == "numbers" and learner.spec.task.is_built_in
    return compare_models(
        {name: of.losses for name, of in measured.items()},
        loss_name="squared error" if is_squared else "log loss" if _has_log_loss(learner) else "loss",
        metrics={name: of.metrics for name, of in measured.items()},
        num_rows=None if has_rows else learner.offers.num_held_out,
    )


def _has_log_loss(learner: Learner) -> bool:
    """The predictions of a user's own task may only stand in for something else, unless it says that they are classes."""
    if learner.spec.task.is_built_in:
        return learner.offers.outputs != "numbers"
    return learner.offers.outputs == "classes"


def model_paths(run_folder: Path) -> dict[str, Path]:
    """Where `save_model` is told to write each of a site's models."""
    lone = RunPaths(run_folder / BASELINE_FOLDER).model
    return {GLOBAL: RunPaths(run_folder).model, OWN: run_folder / OWN_MODEL_FILE, LONE: lone}


def announce(
    choice: ModelsCompared,
    run_folder: Path,
    digest: str,
    report: Callable[[Event], None],
    *,
    global_model: Path | None = None,
) -> None:
    """Once the models are saved in `run_folder`: write the recommendation there, and `report` it.

    `digest` is that of the global model; "" without one. `global_model` says where that is, if elsewhere. Raises OSError.
    """
    files = model_paths(run_folder) | ({GLOBAL: global_model} if global_model else {})
    places = {name: saved_as(file) for name, file in files.items()}
    recommend(choice, run_folder / RECOMMENDATION_FILE, places, digest, report)
