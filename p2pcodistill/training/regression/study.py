"""From a cohort to its models: the thresholds for disclosure, the pooled fit, and partial pooling."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.codings import DIFFERS, NumberCoding
from p2pcodistill.training.regression.cohort import ODD, Cohort
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.design import ROUNDED, Change, Design, DesignTerms, design_of
from p2pcodistill.training.regression.likelihood import LikelihoodData, means_of
from p2pcodistill.training.regression.marks import choose_fills
from p2pcodistill.training.regression.newton import (
    PENALTIES,
    Fit,
    PerfectSeparationError,
    Problem,
    fit_regression,
    part_at,
    with_own_intercepts,
)
from p2pcodistill.training.regression.pooling import Pooling, pool
from p2pcodistill.training.regression.small_cells import clear_small_cells
from p2pcodistill.training.regression.standard_errors import Errors, clustered_errors, independent_errors
from p2pcodistill.training.regression.summing import Array, Summing, add_up
from p2pcodistill.training.regression.thresholds import ASK_FOR_JOINT_CHECKS, ROWS_PER_PARAMETER

MAX_PARAMETERS = 1000
_NEAR = 3.0
"""The penalised fit starts from the unpenalised one, and needs fewer sums, if no parameter of that lies farther out."""
_MIN_RESIDUAL = 0.02
"""A row whose class is predicted more closely has next to no weight in the gradient and the Hessian."""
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
    may_change: Sequence[str] = ()
    """The columns that the thresholds may change; `*` stands for all."""

    @property
    def num_outputs(self) -> int:
        """The linear predictors of a row."""
        return max(1, len(self.classes) - 1)

    @property
    def outcome_columns(self) -> list[str]:
        """The further columns whose values are in the fit's totals. Cox's model only has the order of its times."""
        return [] if self.classes else [*filter(None, (self.label, self.time))]

    def rounded(self, rows: Columns, cohort: Cohort) -> Columns:
        """The `rows` as the site adds them to the fit."""
        return rows.rounded({name: cohort.grids.get(name) for name in (*self.numbers, *self.outcome_columns)})

    def sample(self, design: Design, rows: Columns) -> LikelihoodData:
        """The terms and labels of `rows`."""
        labels_N = (rows.class_N if self.classes else rows.numbers[self.label]).astype(np.float64)
        labels_N = (labels_N - design.label.mean) / design.label.deviation
        times_N = None if self.time is None else rows.numbers[self.time]
        return LikelihoodData(self.family, design.matrix(rows), labels_N, times_N, self.num_outputs)


@dataclass(frozen=True, slots=True)
class RegressionStudy:
    """The pooled `fit` to predict with, and this site's `pooling`. A paper prints the `unpenalised` fit and its `errors`.
    If there is none, `failure` says why."""

    question: Question
    design: Design
    changes: dict[str, Change]
    fit: Fit
    pooling: Pooling
    unpenalised: Fit | None
    errors: Errors | None
    failure: str


def study(own: Columns, cohort: Cohort, question: Question) -> Summing[RegressionStudy]:
    """Answer `question` for the `cohort`, to which this site has added the rows `own`.

    Raises DataError if the cohort has too few rows for the model as it was asked for, and like `fit_regression`.
    """
    _require_outcomes(cohort, question)
    design, changes = yield from _choose_design(own, cohort, question)
    own = question.rounded(own, cohort)
    is_used_P = np.tile([term.unit > 0 for term in design.terms], question.num_outputs).astype(bool)
    problem = Problem(
        _start_of(cohort, question, len(design.terms)),
        design.ridge(question.num_outputs),
        is_used_P,
        cohort.num_rows,
        cohort.num_sites,
        question.penalty,
        question.has_site_intercepts,
        intercept_precision=0.0 if cohort.count_G.all() else LONE_PRECISION,
    )
    sample = question.sample(design, own)
    unpenalised, errors, failure = None, None, ""
    check = partial(_require_overlap, own, cohort, question, sample)
    try:
        fit = unpenalised = yield from fit_regression(sample, replace(problem, penalty=0.0), check=check)
    except DataError as error:
        if question.penalty == 0:
            raise
        failure = str(error).partition(":")[0]
        if (
            isinstance(error, PerfectSeparationError)
            and question.penalty is not None
            and question.penalty < PENALTIES[0]
            and _guards_border(cohort, question)
        ):
            raise DataError(
                f"{failure}. So small a penalty hides nobody either: remove task.penalty, or raise it to {PENALTIES[0]:.2f}"
            ) from None
    else:
        to_own_units_PP = np.kron(np.eye(question.num_outputs), design.to_own_units())
        errors = independent_errors(question.family, fit, to_own_units_PP)
        if cohort.num_people < cohort.num_rows:
            errors = yield from clustered_errors(sample, own.groups_N, problem, fit, to_own_units_PP)
    if question.penalty != 0:
        is_near = unpenalised and np.abs(unpenalised.parameters_P - problem.start_P).max() < _NEAR
        start_P = fit.parameters_P if is_near else problem.start_P
        fit = yield from fit_regression(sample, replace(problem, start_P=start_P), "ridge")
    # Processors round differently, and all sites have to save the same bits.
    count, total_P = yield from add_up("parameters", 1, fit.parameters_P, is_last=True)
    fit = replace(fit, parameters_P=total_P / count) if count else fit
    return RegressionStudy(
        question, design, changes, fit, pool(sample, problem, fit), unpenalised, errors, failure
    )


def null_intercepts(family: str, class_counts: Array, mean: float, exposure: float) -> Array | float:
    """Those of a model without any other term. The mean `exposure` of counts is NaN if nearly all rows have 1."""
    if family in ("binomial", "multinomial"):
        intercepts_K: Array = np.log(class_counts[1:] / class_counts[0])
        return intercepts_K
    return math.log(max(mean, 1e-3) / (exposure if exposure > 0 else 1.0)) if family == "poisson" else 0.0


def _start_of(cohort: Cohort, question: Question, num_terms: int) -> Array:
    """The parameters_P of Newton's first sum."""
    start_KD = np.zeros((question.num_outputs, num_terms))
    mean = 0.0 if question.family != "poisson" else cohort.numbers[question.label].mean_and_deviation()[0][0]
    exposure = 1.0 if question.time is None else cohort.numbers[question.time].mean_and_deviation()[0][0]
    start_KD[:, 0] = null_intercepts(question.family, cohort.count_G[1:].clip(0.5), mean, exposure)
    return start_KD.ravel()


def _guards_border(cohort: Cohort, question: Question) -> bool:
    return question.family in ("binomial", "multinomial") and cohort.thresholds.has_readers


def _require_overlap(
    own: Columns, cohort: Cohort, question: Question, sample: LikelihoodData, name: str, point_P: Array
) -> Summing[None]:
    """If the terms nearly separate the classes, the totals at `point_P` only have the people on the border."""
    if not _guards_border(cohort, question):
        return
    if question.has_site_intercepts:
        point_P = with_own_intercepts(sample, point_P)
    residuals_NK = sample.residuals(means_of(sample.family, sample.linear(point_P)))
    by_class = [residuals_NK.sum(axis=1), *residuals_NK.T]
    people = np.array([own.people_in(np.abs(each_N) > _MIN_RESIDUAL) for each_N in by_class])
    if not cohort.thresholds.checks_jointly:
        if (
            yield from cohort.thresholds.is_refused(
                name, len(own) > 0 and int(people.min()) < cohort.min_rows
            )
        ):
            raise PerfectSeparationError(
                f"the columns nearly separate a site's outcomes, so a maximum-likelihood fit may show fewer than "
                f"{cohort.min_rows} people (sums.min_rows). To check that together, {ASK_FOR_JOINT_CHECKS}"
            )
    elif not (yield from cohort.thresholds.has_enough(f"{name}-border", people, subtracts=True)).all():
        raise PerfectSeparationError(
            "the columns separate the outcomes completely, or so nearly that a maximum-likelihood fit would show fewer "
            f"than {cohort.min_rows} people (sums.min_rows): leave out a column that gives the outcome away, or remove "
            "task.penalty = 0"
        )


def _choose_design(
    unrounded: Columns, cohort: Cohort, question: Question
) -> Summing[tuple[Design, dict[str, Change]]]:
    """See `design_of`. A model that is shared only has terms that pick out enough people."""
    family, label = question.family, question.label
    own = question.rounded(unrounded, cohort)
    checks_pairs = question.is_shared and cohort.thresholds.checks_pairs
    terms = DesignTerms.of(
        cohort, question.numbers, by_class=checks_pairs and family in ("binomial", "multinomial")
    )

    def approve(number: int) -> Summing[bool]:
        num_columns = len(terms.numbers)
        yield from _fill_gaps(f"fills-{number}", own, cohort, terms)
        codings = [
            NumberCoding(
                column=name,
                num_rows=len(own),
                grid=cohort.grids.get(name),
                is_term=True,
                codes=terms.codes.get(name),
                fill=terms.fills.get(name),
            )
            for name in terms.numbers
        ]
        for name in (
            yield from cohort.history.find_differing(
                f"earlier-{number}", unrounded, codings, cohort.thresholds
            )
        ):
            del terms.numbers[name]
            terms.reasons[name] = DIFFERS
        _allowed_design(cohort, question, terms)
        cohort.history.note(each for each in codings if each.column in terms.numbers)
        return len(terms.numbers) == num_columns

    design, _ = design_of(cohort, family, question.numbers, label, question.references, terms)
    if question.is_shared and _num_parameters(design, cohort, question) <= MAX_PARAMETERS:
        sample = question.sample(design.model_copy(update={"numbers": {}, "categories": {}}), own)

        def first_hessian(terms_ND: Array) -> Array:
            size = terms_ND.shape[1]
            start_P = _start_of(cohort, question, size)
            part, _ = part_at(replace(sample, terms_ND=terms_ND), start_P, question.has_site_intercepts)
            return part.hessian_PP[:size, :size]

        yield from clear_small_cells(
            own, cohort, terms, family, label, _stratum_of(own, question), first_hessian, approve
        )
    else:
        yield from _fill_gaps("fills", own, cohort, terms)
    design, changes = _allowed_design(cohort, question, terms)
    _require_size(design, cohort, question)
    return design, changes


def _fill_gaps(title: str, own: Columns, cohort: Cohort, terms: DesignTerms) -> Summing[None]:
    """Find what the gaps without a term count as: the usual code, or a number within a deviation of the mean."""
    wanted = {}
    for name, has_gap_term in terms.numbers.items():
        column = cohort.numbers[name]
        if column.count_G[0] < cohort.num_rows and not has_gap_term and name not in terms.fills:
            mean_G, deviation_G = column.for_model(cohort.num_rows).mean_and_deviation()
            if column.fill is None:
                mean = float(mean_G[0])
                if cohort.thresholds.has_readers and not cohort.thresholds.tells_precision:
                    mean = column.rounded_like_totals(mean)
                wanted[name] = mean, float(deviation_G[0])
            else:
                wanted[name] = column.fill, 0.0
    terms.fills |= yield from choose_fills(title, own, wanted, cohort.history.fills(own), cohort.thresholds)
    for name in wanted.keys() - terms.fills.keys():
        del terms.numbers[name]
        terms.reasons[name] = (
            "the sites' values have different units or steps, so that no number can fill its few gaps unseen"
        )


def _allowed_design(
    cohort: Cohort, question: Question, terms: DesignTerms
) -> tuple[Design, dict[str, Change]]:
    """See `design_of`. Raises DataError unless the sites have allowed the changes."""
    design, changes = design_of(
        cohort, question.family, question.numbers, question.label, question.references, terms
    )
    changes |= {
        name: Change(f"has {ROUNDED}", ODD, cohort.is_rounded_coarsely(name))
        for name in question.outcome_columns
        if name in cohort.rounding_steps
    }
    allowed = {*map(str.lower, question.may_change)}
    refused = [name for name, each in changes.items() if each.needs_consent and name.lower() not in allowed]
    if refused and "*" not in question.may_change:
        columns = json.dumps(sorted([*question.may_change, *refused]), ensure_ascii=False)
        checks_pairs = question.is_shared and cohort.thresholds.checks_pairs
        has_pairs = checks_pairs and (terms.causes.keys() - cohort.withheld.keys() or terms.codes)
        relax = 'try thresholds = "terms" or a lower min_rows' if has_pairs else "lower min_rows"
        raise DataError(
            f"nothing is fitted, since sums.min_rows would change the model. To allow that, each site adds may_change = "
            f"{columns} to [sums] in its own file; to keep the model, all {relax} there. Do not drop or edit the few "
            "rows, not even for a new run: the difference of the totals would show them. A site can subtract its own "
            "rows, so the others need enough people without it. The changes: "
            + "; ".join(f"{name!r} {changes[name].what}, since {changes[name].why}" for name in refused)
        )
    return design, changes


def _stratum_of(own: Columns, question: Question) -> Array | None:
    """If each site has a baseline of its own, the rows that have a bearing on the slopes: those that are at risk when an
    event happens, or those of a site whose outcomes vary."""
    if question.family == "cox":
        assert question.time is not None
        times_N = own.numbers[question.time]
        return np.asarray(times_N >= times_N[own.class_N == 1].min(initial=np.inf))
    if not question.has_site_intercepts:
        return None
    if question.classes:
        return np.full(len(own), len(np.unique(own.class_N)) > 1)
    return np.full(len(own), question.family == "gaussian" or own.numbers[question.label].any())


def _num_parameters(design: Design, cohort: Cohort, question: Question) -> int:
    num_intercepts = cohort.num_sites - 1 if question.has_site_intercepts else 0
    return (sum(term.unit > 0 for term in design.terms) + num_intercepts) * question.num_outputs


def _require_outcomes(cohort: Cohort, question: Question) -> None:
    rare = [question.classes[index] for index in cohort.rare_classes if index or question.family != "cox"]
    if rare and question.is_shared:
        raise DataError(
            f"all sites together, or all but one, have fewer than {cohort.min_rows} rows or people (sums.min_rows) of the "
            f"class {rare[0]!r}: add rows, or merge it with another class at all sites"
        )
    for name in question.outcome_columns:
        if name in cohort.reasons:
            column = "label" if name == question.label else "exposure"
            raise DataError(
                f"nothing is fitted, since sums.min_rows withholds the {column}: {cohort.reasons[name]}"
            )
        if (
            name == question.time
            and cohort.thresholds.has_readers
            and np.isnan(cohort.numbers[name].sum_G[0])
        ):
            raise DataError(
                f"the exposure sets fewer than {cohort.min_rows} people apart (sums.min_rows), whose rows the totals "
                "would show: remove task.exposure_column at all sites, for a new run"
            )
    if not question.classes and not cohort.numbers[question.label].mean_and_deviation()[1][0] > 0:
        raise DataError(
            f"the label is the same in all rows of all sites, or in all but fewer than {cohort.min_rows}: check "
            "task.label_column"
        )


def _require_size(design: Design, cohort: Cohort, question: Question) -> None:
    if not any(term.column and term.unit for term in design.terms):
        raise DataError(
            f"no column differs in at least {cohort.min_rows} rows (sums.min_rows): add columns or rows"
        )
    num_parameters, num_people = _num_parameters(design, cohort, question), cohort.num_people
    has_few_rows = question.is_shared and num_parameters * ROWS_PER_PARAMETER > num_people
    if has_few_rows or num_parameters > MAX_PARAMETERS:
        units = "rows" if num_people == cohort.num_rows else "people"
        limit = f"{num_people:,} {units} allow {num_people // ROWS_PER_PARAMETER} without giving rows away"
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
