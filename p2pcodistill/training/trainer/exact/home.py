"""What a site makes of a saved exact regression: its own model, one of its rows alone, and the comparison of the three.

Axes of arrays: N rows, K outputs, P parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import FOLDER_MODE
from p2pcodistill.core.runfolder import PREDICTIONS_FILE
from p2pcodistill.metrics.survival import estimate_concordance
from p2pcodistill.own_model.choice import GLOBAL, LONE, OWN, compare_models
from p2pcodistill.own_model.events import ModelsCompared
from p2pcodistill.training.regression.at_home import OtherSites, fit_alone
from p2pcodistill.training.regression.likelihood import LikelihoodData, means_of
from p2pcodistill.training.regression.newton import with_own_intercepts
from p2pcodistill.training.regression.summing import Array
from p2pcodistill.training.regression.validation import (
    LOSS_NAMES,
    NUM_FOLDS,
    cross_validate,
    folds_of,
    losses_of,
)
from p2pcodistill.training.tasks.base import Predictions
from p2pcodistill.training.tasks.model_folder import describe_model
from p2pcodistill.training.tasks.table.exact_model import COEFFICIENTS_FILE, Regression
from p2pcodistill.training.tasks.table.exact_rows import ExactRows
from p2pcodistill.training.tasks.table.saved import describe_table_model
from p2pcodistill.training.trainer.home.verdict import model_paths
from p2pcodistill.training.trainer.model_file import save_model, save_predictions

OTHER_SITES_FILE = "other-sites.safetensors"
"""In the training folder: what the sums have shown of the other sites' rows, for an own model that is made later."""
_SUMMARIES = {
    OWN: "one site's own model, by partial pooling with the {}",
    LONE: "a model of one site's rows alone, with the terms of the {}",
}


def keep_other_sites(training_folder: Path, others: OtherSites, digest: str, rows: ExactRows) -> None:
    """Note `others` for the global model with this `digest`, and for these `rows`. Raises OSError."""
    training_folder.mkdir(FOLDER_MODE, exist_ok=True)
    metadata = {"global_model": digest, "rows": rows.digest}
    write_durably(training_folder / OTHER_SITES_FILE, save(others.to_arrays(), metadata))


def read_other_sites(training_folder: Path, digest: str) -> tuple[OtherSites, str] | None:
    """What `keep_other_sites` has noted for that model, and the digest of the rows; None if there is nothing."""
    try:
        with safe_open(training_folder / OTHER_SITES_FILE, framework="numpy") as file:
            metadata, arrays = file.metadata() or {}, {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        if metadata["global_model"] == digest:
            return OtherSites.from_arrays(arrays), metadata["rows"]
    except SafetensorError, OSError, KeyError:
        pass
    return None


def save_folder(path: Path, rows: ExactRows, summary: str, write: Callable[[Path], None]) -> None:
    """Save a regression of such `rows` as the model at `path`, whose own files `write` adds. Raises OSError."""

    def write_all(_model: torch.nn.Module, folder: Path) -> None:
        write(folder)
        more = f"\nWhat it is: {summary}. `{COEFFICIENTS_FILE}` has its coefficients.\n"
        describe_table_model(rows.features, rows.config, folder, more)
        describe_model(folder, rows.config)

    path.parent.mkdir(FOLDER_MODE, exist_ok=True)
    save_model(torch.nn.Module(), path, write_all)


class ExactHome:
    """At a site with `rows`, which has the `pooled` model and writes into `run_folder`."""

    def __init__(self, rows: ExactRows, pooled: Regression, run_folder: Path) -> None:
        self._rows, self._pooled, self._design = rows, pooled, pooled.design
        self._question = rows.question(is_shared=True)
        self.sample = self._question.sample(self._design, rows.rows)
        self._paths = model_paths(run_folder)
        self.compared: tuple[ModelsCompared, LikelihoodData] | None = None
        """Once `make` has ended: the models' figures, and the rows that they are from. A single row allows none."""

    def make(self, others: OtherSites, *models: str) -> Iterator[None]:
        """Save the `models` among `OWN` and `LONE`, and compare them with the global one. Yields now and then. Raises
        OSError."""
        rows, sample = self._rows, self.sample
        known: dict[str, Callable[[LikelihoodData], Array]] = {
            OWN: others.pooling.fit,
            LONE: partial(fit_alone, self._design),
        }
        fitted = {name: known[name](sample) for name in models}
        for name, parameters_P in fitted.items():
            summary = _SUMMARIES[name].format(self._pooled.summary)
            save_folder(
                self._paths[name], rows, summary, partial(self._pooled.save_with, parameters_P, summary)
            )
        fitted[GLOBAL], has_intercept = others.parameters_P, rows.config.site_intercepts
        if has_intercept and others.loss is not None:
            fitted[GLOBAL] = with_own_intercepts(sample, others.parameters_P)
            self._pooled.keep_site_intercepts(fitted[GLOBAL][sample.is_intercept_P])
        if rows.held_out is not None:
            held_out = self._question.sample(self._design, rows.held_out)
            self._compare(
                held_out, {name: held_out.linear(of) for name, of in fitted.items()}, rows.groups_N, 0
            )
            return
        fitters = {name: known[name] for name in models}
        fitters = {GLOBAL: partial(others.fit_pooled, has_site_intercepts=has_intercept), **fitters}
        fold_N = folds_of(sample, rows.groups_N, has_classes=bool(rows.config.classes))
        folds = []
        for fold in cross_validate(sample, fold_N, fitters, rows.config.max_held_out_examples):
            folds.append(fold)
            yield
        if folds:
            chosen_N = np.concatenate([indices for indices, _ in folds])
            linear = {name: np.concatenate([each[name] for _, each in folds]) for name in fitters}
            groups_N = None if rows.groups_N is None else rows.groups_N[chosen_N]
            self._compare(sample.take(chosen_N), linear, groups_N, NUM_FOLDS)

    def _compare(
        self, sample: LikelihoodData, linear: Mapping[str, Array], groups_N: Array | None, num_folds: int
    ) -> None:
        """`linear` has each model's predictors_NK for the rows of `sample`, to which it was not fitted."""
        family, unit, rows = sample.family, self._design.label.deviation, self._rows
        metrics: dict[str, dict[str, float]] = {name: {} for name in linear}
        for name, linear_NK in linear.items():
            means_NK = means_of(family, linear_NK)
            if family not in LOSS_NAMES:
                labels_N = torch.from_numpy(sample.labels_N.astype(np.int64))
                inputs = f"exact-{rows.features.digest[:16]}:{rows.validation_digest}"
                path = self._paths[name].with_name(
                    f"own-{PREDICTIONS_FILE}" if name == OWN else PREDICTIONS_FILE
                )
                save_predictions(Predictions(torch.from_numpy(means_NK), labels_N, inputs), path)
            elif family != "cox":
                errors_N = (means_NK[:, 0] - sample.labels_N) * unit
                metrics[name]["rmse"] = float(np.sqrt(np.mean(errors_N**2)))
                metrics[name]["mae"] = float(np.abs(errors_N).mean())
            elif sample.times_N is not None and (
                index := estimate_concordance(linear_NK[:, 0], sample.times_N, sample.labels_N > 0)
            ):
                metrics[name]["c_index"] = index.value
        losses = {name: losses_of(sample, linear_NK, unit, groups_N) for name, linear_NK in linear.items()}
        loss_name = LOSS_NAMES.get(family, "log loss")
        self.compared = (
            compare_models(losses, loss_name=loss_name, num_folds=num_folds, metrics=metrics),
            sample,
        )
