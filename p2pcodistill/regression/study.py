"""From a cohort to its models: the thresholds for disclosure, the pooled fit, and partial pooling."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.regression.cohort import Cohort, Columns
from p2pcodistill.regression.design import Design, design_of
from p2pcodistill.regression.likelihood import Sample
from p2pcodistill.regression.newton import Fit, Problem, fit_regression
from p2pcodistill.regression.pooling import Pooling, pool
from p2pcodistill.regression.summing import Array, Summing

ROWS_PER_PARAMETER = 3
"""With fewer, a model comes close to repeating its rows. DataSHIELD has the same default."""
MAX_PARAMETERS = 1000
LONE_PRECISION = 0.01
"""Keeps an intercept finite if a class has no rows."""


@dataclass(frozen=True, slots=True)
class Question:
    """The model to fit. `numbers` are the columns of numbers to predict from, as all columns of categories are. `label` and
    `time` name further ones, unless the label is one of `classes`."""

    family: str
    numbers: Sequence[str]
    label: str
    classes: Sequence[str]
    time: str | None
    references: Mapping[str, str]
    penalty: float | None = None
    has_site_intercepts: bool = False
    is_shared: bool = True
    """Whether other sites see the model. If not, it may have more parameters than rows, and a class without any."""

    @property
    def num_outputs(self) -> int:
        """The linear predictors of a row."""
        return max(1, len(self.classes) - 1)

    def sample(self, design: Design, rows: Columns) -> Sample:
        """The terms and labels of `rows`."""
        labels_N = (rows.class_N if self.classes else rows.numbers[self.label]).astype(np.float64)
        labels_N = (labels_N - design.label.mean) / design.label.deviation
        times_N = None if self.time is None else rows.numbers[self.time]
        return Sample(self.family, design.matrix(rows), labels_N, times_N, self.num_outputs)


@dataclass(frozen=True, slots=True)
class Study:
    """The pooled `fit`, which is the same at all sites, and this site's `pooling`. `notes` name what has no term."""

    question: Question
    design: Design
    problem: Problem
    fit: Fit
    pooling: Pooling
    notes: list[str]


def study(own: Columns, cohort: Cohort, question: Question) -> Summing[Study]:
    """Answer `question` for the `cohort`, to which this site has added the rows `own`.

    Raises DataError if the cohort has too few rows for the model, and like `fit_regression`.
    """
    _require_outcomes(cohort, question)
    design, notes = design_of(cohort, question.family, question.numbers, question.label, question.references)
    is_used_P = np.tile([term.unit > 0 for term in design.terms], question.num_outputs).astype(bool)
    _require_size(design, cohort, question, int(is_used_P.sum()))
    start_KD = np.zeros((question.num_outputs, len(design.terms)))
    mean = 0.0 if question.family != "poisson" else cohort.numbers[question.label].mean_and_deviation()[0][0]
    exposure = 1.0 if question.time is None else cohort.numbers[question.time].mean_and_deviation()[0][0]
    start_KD[:, 0] = null_intercepts(question.family, cohort.count_G[1:].clip(0.5), mean, exposure)
    problem = Problem(
        start_KD.ravel(),
        design.ridge(question.num_outputs),
        is_used_P,
        cohort.num_rows,
        cohort.num_sites,
        question.penalty,
        question.has_site_intercepts,
        intercept_precision=0.0 if cohort.count_G.all() else LONE_PRECISION,
    )
    sample = question.sample(design, own)
    fit = yield from fit_regression(sample, problem)
    pooling, parameters_P = yield from pool(sample, problem, fit)
    return Study(question, design, problem, replace(fit, parameters_P=parameters_P), pooling, notes)


def null_intercepts(family: str, class_counts: Array, mean: float, exposure: float) -> Array | float:
    """Those of a model without any other term. The mean `exposure` of counts is NaN if nearly all rows have 1."""
    if family in ("binomial", "multinomial"):
        intercepts_K: Array = np.log(class_counts[1:] / class_counts[0])
        return intercepts_K
    return math.log(max(mean, 1e-3) / (exposure if exposure > 0 else 1.0)) if family == "poisson" else 0.0


def _require_outcomes(cohort: Cohort, question: Question) -> None:
    needed = list(zip(question.classes, cohort.count_G[1:], strict=True))[question.family == "cox" :]
    if rare := [name for name, count in needed if count < cohort.min_rows and question.is_shared]:
        raise DataError(
            f"all sites together have fewer than {cohort.min_rows} rows (sums.min_rows) of the class {rare[0]!r}: add rows, "
            "or merge it with another class at all sites"
        )
    if not question.classes and not cohort.numbers[question.label].mean_and_deviation()[1][0] > 0:
        raise DataError(
            f"the label is the same in all rows of all sites, or in all but fewer than {cohort.min_rows}: check "
            "task.label_column"
        )


def _require_size(design: Design, cohort: Cohort, question: Question, num_parameters: int) -> None:
    if not any(term.column and term.unit for term in design.terms):
        raise DataError(
            f"no column differs in at least {cohort.min_rows} rows (sums.min_rows): add columns or rows"
        )
    num_parameters += question.has_site_intercepts * (cohort.num_sites - 1) * question.num_outputs
    has_few_rows = question.is_shared and num_parameters * ROWS_PER_PARAMETER > cohort.num_rows
    if has_few_rows or num_parameters > MAX_PARAMETERS:
        limit = (
            f"{cohort.num_rows:,} rows allow {cohort.num_rows // ROWS_PER_PARAMETER} without giving rows away"
        )
        if not has_few_rows:
            limit = f"an exact fit takes {MAX_PARAMETERS}"
        largest = max(design.categories, key=lambda name: len(design.categories[name]), default=None)
        example = (
            f", such as {largest!r} with {len(design.categories[largest])} categories" if largest else ""
        )
        raise DataError(
            f"the model has {num_parameters:,} parameters, but {limit}: leave out columns at all sites{example}, or remove "
            "[sums] to train by steps"
        )
