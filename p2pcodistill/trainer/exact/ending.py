"""What a site does with an exact fit: it saves that, its own model and one of its rows alone, and compares the three.

Axes of arrays: N rows, K outputs, P parameters.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.choice import GLOBAL, LONE, OWN, RowLosses, compare_models
from p2pcodistill.metrics.survival import estimate_concordance
from p2pcodistill.regression.cohort import Cohort
from p2pcodistill.regression.estimates import cautions_of
from p2pcodistill.regression.likelihood import Sample, means_of
from p2pcodistill.regression.study import Study
from p2pcodistill.regression.summing import Array
from p2pcodistill.regression.table_one import TABLE_ONE_FILE
from p2pcodistill.regression.validation import NUM_FOLDS, cross_validate, folds_of, refit_pooled
from p2pcodistill.runfolder import (
    BASELINE_FOLDER,
    OWN_MODEL_FILE,
    PREDICTIONS_FILE,
)
from p2pcodistill.tasks.base import FineTuning, Predictions
from p2pcodistill.tasks.model_folder import describe_model
from p2pcodistill.tasks.table.exact_model import COEFFICIENTS_FILE, FOREST_FILE, save_regression, summary_of
from p2pcodistill.tasks.table.exact_rows import ExactRows
from p2pcodistill.tasks.table.saved import describe_table_model
from p2pcodistill.telemetry.training_events import Evaluated, TaskDescribed, WorkerWarned
from p2pcodistill.trainer.ending import describe_summed_model, finished_by_sums
from p2pcodistill.trainer.exact.summing import Summed
from p2pcodistill.trainer.home.verdict import announce, forget_own_model
from p2pcodistill.trainer.model_file import save_model
from p2pcodistill.trainer.predictions import save_predictions

if TYPE_CHECKING:
    from p2pcodistill.trainer.loop import Training

_LOSSES = {"gaussian": "squared error", "poisson": "Poisson deviance", "cox": "partial log loss"}
_SUMMARIES = {
    OWN: "one site's own model, by partial pooling with the {}",
    LONE: "a model of one site's rows alone, with the terms of the {}",
}


class ExactEnding:
    """On rank 0 of the site that has `summed` with its `rows`. `left_out` says why members are not in the fit."""

    def __init__(
        self,
        training: Training,
        rows: ExactRows,
        summed: Summed[tuple[Cohort, Study]],
        left_out: dict[str, str],
    ) -> None:
        self._training, self._spec, self._rows = training, training.learner.spec, rows
        self._summed = summed
        self._cohort, self._study = summed.result
        self._summary = summary_of(self._study, self._cohort, rows.config)
        self._digest = hashlib.sha256(self._study.fit.parameters_P.tobytes()).hexdigest()[:16]
        self._finished = finished_by_sums(self._spec, summed, summed.num_sums, self._digest, left_out)
        model = self._spec.model_path
        self._paths = {
            GLOBAL: model,
            OWN: model.with_name(OWN_MODEL_FILE),
            LONE: model.parent / BASELINE_FOLDER / model.name,
        }

    def save(self) -> Iterator[None]:
        """Write and report all results, and yield now and then. Raises OSError."""
        spec, found, summed, report = self._spec, self._study, self._summed, self._training.report
        forget_own_model(spec.model_path.parent)
        self._save(GLOBAL, None)
        places = f"model/{COEFFICIENTS_FILE}, model/{FOREST_FILE} and {TABLE_ONE_FILE}"
        report(TaskDescribed([f"has fitted a {self._summary}", f"its run folder has {places}"]))
        for caution in cautions_of(found):
            report(WorkerWarned(caution))
        if spec.global_model is not None:
            report(self._finished)
        yield
        sample = found.question.sample(found.design, self._rows.rows)
        fitters: dict[str, Callable[[Sample], Array]] = {
            GLOBAL: partial(refit_pooled, found) if summed.has_added else lambda _: found.fit.parameters_P
        }
        if found.question.is_shared:
            fitters[LONE] = self._fit_alone
            if spec.global_model is not None and spec.global_model.own_model_share:
                fitters[OWN] = found.pooling.fit
        models = {
            name: fit(sample) if name != GLOBAL else found.fit.parameters_P for name, fit in fitters.items()
        }
        for name in models.keys() - {GLOBAL}:
            self._save(name, models[name])
        if self._rows.held_out is None:
            yield from self._cross_validate(sample, fitters)
        else:
            held_out = found.question.sample(found.design, self._rows.held_out)
            self._compare(
                held_out, {name: held_out.linear(each_P) for name, each_P in models.items()}, None, 0
            )

    def _fit_alone(self, sample: Sample) -> Array:
        try:
            return self._study.fit_alone(sample)
        except DataError:  # what a site predicts that has learnt nothing from its rows
            return self._study.problem.start_P

    def _save(self, name: str, parameters_P: Array | None) -> None:
        rows, summary = self._rows, _SUMMARIES.get(name, "{}").format(self._summary)

        def write(_model: torch.nn.Module, folder: Path) -> None:
            save_regression(self._study, self._cohort, summary, folder, parameters_P)
            more = f"\nWhat it is: {summary}. `{COEFFICIENTS_FILE}` has its coefficients.\n"
            describe_table_model(rows.features, rows.config, folder, more)
            describe_model(folder, rows.config)
            if name == GLOBAL and self._spec.global_model is not None:
                describe_summed_model(folder, self._finished, self._cohort.num_rows)

        self._paths[name].parent.mkdir(exist_ok=True)
        save_model(self._training.model, self._paths[name], FineTuning((), write))

    def _cross_validate(
        self, sample: Sample, fitters: Mapping[str, Callable[[Sample], Array]]
    ) -> Iterator[None]:
        config, groups_N = self._rows.config, self._rows.groups_N
        fold_N = folds_of(sample, groups_N, has_classes=bool(config.classes))
        folds = []
        for fold in cross_validate(sample, fold_N, fitters, config.max_held_out_examples):
            folds.append(fold)
            yield
        if folds:
            chosen_N = np.concatenate([indices for indices, _ in folds])
            linear = {name: np.concatenate([each[name] for _, each in folds]) for name in fitters}
            self._compare(
                sample.take(chosen_N), linear, None if groups_N is None else groups_N[chosen_N], NUM_FOLDS
            )

    def _compare(
        self, sample: Sample, linear: Mapping[str, Array], groups_N: Array | None, num_folds: int
    ) -> None:
        """`linear` has each model's predictors_NK for the rows of `sample`, to which it was not fitted."""
        family, unit = sample.family, self._study.design.label.deviation
        losses, metrics = {}, {}
        for name, linear_NK in linear.items():
            means_NK, metrics[name] = means_of(family, linear_NK), dict[str, float]()
            if family not in _LOSSES:
                labels_N = sample.labels_N.astype(np.int64)
                losses[name] = RowLosses.of_classes(means_NK, labels_N, groups_N)
                path = self._paths[name].with_name(f"{'own-' * (name == OWN)}{PREDICTIONS_FILE}")
                save_predictions(
                    Predictions(torch.from_numpy(means_NK), torch.from_numpy(labels_N), self._inputs()), path
                )
                continue
            losses[name] = RowLosses(
                sample.losses(linear_NK) * (1 if family == "cox" else 2 * unit**2), groups_N=groups_N
            )
            if sample.times_N is None:
                errors_N = (means_NK[:, 0] - sample.labels_N) * unit
                metrics[name] = {
                    "rmse": float(np.sqrt(np.mean(errors_N**2))),
                    "mae": float(np.abs(errors_N).mean()),
                }
            elif index := estimate_concordance(linear_NK[:, 0], sample.times_N, sample.labels_N > 0):
                metrics[name] = {"c_index": index.value}
        choice = compare_models(
            losses, loss_name=_LOSSES.get(family, "log loss"), num_folds=num_folds, metrics=metrics
        )
        figures = choice.metrics.get(GLOBAL, {})
        shown: dict[str, float] = {
            key: figures[key] for key in ("accuracy", "auc", "rmse", "mae", "c_index") if key in figures
        }
        loss = choice.losses[GLOBAL]
        if family == "gaussian":  # in the unit that training by steps has
            loss /= unit**2 * (float(sample.labels_N.var()) or 1.0)
        self._training.report(Evaluated(self._summed.num_sums, loss, 0.0, shown, len(sample)))
        if len(linear) > 1:
            announce(choice, self._spec.model_path.parent, self._digest, self._training.report)

    def _inputs(self) -> str:
        """Tells the validation rows apart; see `Predictions`."""
        return f"exact-{self._rows.features.digest[:16]}:{self._rows.validation_digest}"
