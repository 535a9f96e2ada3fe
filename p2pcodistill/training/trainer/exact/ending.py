"""What a site does with an exact fit: it saves and reports that, and then goes on at home."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.core.runfolder import OWN_MODEL_FILE
from p2pcodistill.core.telemetry.training_events import Evaluated, TaskDescribed
from p2pcodistill.federated.global_model.description import describe_summed_model
from p2pcodistill.federated.sums.events import RegressionFitted
from p2pcodistill.own_model.choice import GLOBAL, LONE, OWN
from p2pcodistill.own_model.events import ModelsCompared
from p2pcodistill.training.regression.at_home import OtherSites, needs_own_intercept
from p2pcodistill.training.regression.cohort import Cohort
from p2pcodistill.training.regression.estimates import cautions_of, coefficients_of
from p2pcodistill.training.regression.labels import Labels
from p2pcodistill.training.regression.likelihood import LikelihoodData
from p2pcodistill.training.regression.paper_table import TABLE_ONE_FILE, TABLE_ONE_PAGE
from p2pcodistill.training.regression.printed import INTERVAL, MAX_LINES, measure_of, printed_lines
from p2pcodistill.training.regression.study import RegressionStudy
from p2pcodistill.training.tasks.table.exact_model import (
    COEFFICIENTS_FILE,
    FOREST_FILE,
    Regression,
    save_regression,
    summary_of,
)
from p2pcodistill.training.tasks.table.exact_rows import ExactRows
from p2pcodistill.training.tasks.table.review import Review
from p2pcodistill.training.trainer.ending import finished_by_sums
from p2pcodistill.training.trainer.exact.home import ExactHome, keep_other_sites, save_folder
from p2pcodistill.training.trainer.exact.summing import Summed
from p2pcodistill.training.trainer.home.verdict import announce
from p2pcodistill.training.trainer.model_file import saved_as

if TYPE_CHECKING:
    from p2pcodistill.training.trainer.loop import Training


class ExactEnding:
    """On rank 0 of the site that has `summed` with its `rows`. `left_out` says why members are not in the fit."""

    def __init__(
        self,
        training: Training,
        rows: ExactRows,
        summed: Summed[tuple[Cohort, Review, RegressionStudy]],
        left_out: dict[str, str],
        labels: Labels,
    ) -> None:
        self._training, self._spec, self._rows = training, training.learner.spec, rows
        self._summed = summed
        self._cohort, review, self._study = summed.result
        self._summary = summary_of(self._study, self._cohort, rows.config, review.gaps)
        self._cautions = [*cautions_of(self._study)]
        self._lines = printed_lines(
            coefficients_of(self._study), self._study.design.family, labels, rows.config.classes
        )
        self._digest = hashlib.sha256(self._study.fit.parameters_P.tobytes()).hexdigest()[:16]
        self._finished = finished_by_sums(self._spec, summed, summed.num_sums, self._digest, left_out)

    def save(self) -> Iterator[None]:
        """Write and report all results, and yield now and then. Raises OSError."""
        spec, found, summed, report = self._spec, self._study, self._summed, self._training.report
        rows, folder = self._rows, spec.model_path.parent
        save_folder(spec.model_path, rows, self._summary, self._write)
        places = f"model/{COEFFICIENTS_FILE}, model/{FOREST_FILE}, {TABLE_ONE_FILE} and {TABLE_ONE_PAGE}"
        report(TaskDescribed([f"has fitted a {self._summary}", f"its run folder has {places}"]))
        report(self._fitted())
        for caution in self._cautions:
            self._training.warn(caution)
        if spec.global_model is not None:
            report(self._finished)
        yield
        others, models = OtherSites.of(found, has_added=summed.has_added), []
        if found.question.is_shared:
            keep_other_sites(spec.training_folder, others, self._digest, rows)
            wants_own = spec.global_model is not None and spec.global_model.own_model_share > 0
            models = [LONE, OWN] if wants_own or saved_as(folder / OWN_MODEL_FILE).exists() else [LONE]
        home = ExactHome(rows, Regression(rows.features, rows.config, saved_as(spec.model_path)), folder)
        if needs_own_intercept(found, home.sample):
            self._training.warn(
                "the outcome has another level at this site than the pooled fit predicts, so the global model and the "
                "sites' own can be worse than lone ones: set task.site_intercepts = true at all sites"
            )
        yield from home.make(others, *models)
        if home.compared is not None:
            report(self._evaluated(*home.compared))
            if models:
                announce(home.compared[0], folder, self._digest, report)

    def _fitted(self) -> RegressionFitted:
        lines = self._lines[:MAX_LINES]
        return RegressionFitted(
            self._summary,
            measure_of(self._study.design.family),
            INTERVAL,
            [line.depth for line in lines],
            [line.label for line in lines],
            [line.estimate for line in lines],
            [line.p_value for line in lines],
            len(self._lines) - len(lines),
            self._cautions,
        )

    def _write(self, folder: Path) -> None:
        save_regression(self._study, self._cohort, self._summary, self._cautions, self._lines, folder)
        if self._spec.global_model is not None:
            describe_summed_model(folder, self._finished, self._cohort.num_rows)

    def _evaluated(self, compared: ModelsCompared, sample: LikelihoodData) -> Evaluated:
        figures, loss = compared.metrics.get(GLOBAL, {}), compared.losses[GLOBAL]
        shown: dict[str, float] = {
            key: figures[key] for key in ("accuracy", "auc", "rmse", "mae", "c_index") if key in figures
        }
        if sample.family == "gaussian":  # in the unit that training by steps has
            loss /= self._study.design.label.deviation**2 * (float(sample.labels_N.var()) or 1.0)
        return Evaluated(self._summed.num_sums, loss, 0.0, shown, len(sample))
