"""The coefficients of a model in the columns' own units, with their intervals, and what a reader has to know of them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
from scipy.special import stdtr, stdtrit

from p2pcodistill.training.regression.design import Design, Term, shown
from p2pcodistill.training.regression.paper_table import CHANGED
from p2pcodistill.training.regression.study import RegressionStudy
from p2pcodistill.training.regression.summing import Array

MODEL_NAMES = {
    "gaussian": "linear regression",
    "binomial": "logistic regression",
    "multinomial": "multinomial regression",
    "poisson": "Poisson regression",
    "cox": "Cox regression",
}
RATIOS = {
    "binomial": "odds ratio",
    "multinomial": "odds ratio",
    "poisson": "rate ratio",
    "cox": "hazard ratio",
}
"""What the exponential of a coefficient is called."""
REFERENCE, SEPARATED = "reference", "no finite estimate: it separates the outcomes"
_RUNAWAY_SHARE = 0.01
_MIN_CLUSTERS = 40


@dataclass(frozen=True, slots=True)
class Coefficient:
    """`outcome` is the class that it raises against the first, if there are more than two. `note` says why there is no
    value."""

    term: Term
    outcome: str | None = None
    reference: str | None = None
    value: float | None = None
    error: float | None = None
    low: float | None = None
    high: float | None = None
    p_value: float | None = None
    note: str = ""


def plain_coefficients(design: Design, classes: Sequence[str], parameters_P: Array) -> list[Coefficient]:
    """Those of any `parameters_P`, column by column, without intervals."""
    terms = design.terms
    values_KD = design.coefficients(parameters_P.reshape(-1, len(terms)))
    lost = [(Term(name, None, 0.0, 0.0), 0.0) for name, of in design.categories.items() if len(of) < 2]
    found: list[Coefficient] = []
    for values_D, outcome in zip(values_KD, classes[1:] if len(values_KD) > 1 else [None], strict=True):
        for term, value in sorted(
            [*zip(terms, values_D.tolist(), strict=True), *lost], key=lambda of: of[0].column
        ):
            levels = design.categories.get(term.column) if term.unit else None
            reference = shown(levels[0][0]) if levels else None
            if levels and term.category == levels[1][0]:
                first = Term(term.column, levels[0][0], 0.0, 1.0)
                found.append(Coefficient(first, outcome, reference, value=0.0, note=REFERENCE))
            note = "" if term.unit else "left out"
            found.append(Coefficient(term, outcome, reference, None if note else value, note=note))
    return found


def coefficients_of(study: RegressionStudy) -> list[Coefficient]:
    """Those of the pooled fit without a penalty, with Wald's intervals and p-values. A penalty pulls estimates and intervals
    towards no effect, so that they do not cover the truth."""
    design, fit, question = study.design, study.unpenalised, study.question
    plain = plain_coefficients(design, question.classes, (fit or study.fit).parameters_P)
    if fit is None or study.errors is None:
        note = f"no estimate: {study.failure}"
        return [each if each.note else replace(each, value=None, note=note) for each in plain]
    places = {term: place for place, term in enumerate(design.terms)}
    shape = question.num_outputs, len(places)
    errors_KD, freedom = study.errors.errors_P.reshape(shape), study.errors.degrees_of_freedom
    runaway_KD = np.abs(fit.runaway_P.reshape(shape) @ design.to_own_units(keeps_scale=True).T)
    runs_away_KD = runaway_KD > _RUNAWAY_SHARE * np.abs(fit.runaway_P).max()
    quantile = float(stdtrit(freedom, 0.975))

    def with_interval(each: Coefficient) -> Coefficient:
        if (value := each.value) is None or each.note:
            return each
        output = 0 if each.outcome is None else question.classes.index(each.outcome) - 1
        place = places[each.term]
        if place in fit.aliases:
            return replace(each, value=None, note=f"left out: it {_follows(design, fit.aliases[place])}")
        if not each.term.column and question.has_site_intercepts:
            return replace(each, value=None, note="each site has its own")
        if runs_away_KD[output, place]:
            return replace(each, value=None, note=SEPARATED)
        error = float(errors_KD[output, place])
        p_value = float(2 * stdtr(freedom, -abs(value) / error))
        return replace(
            each, error=error, low=value - quantile * error, high=value + quantile * error, p_value=p_value
        )

    return [*map(with_interval, plain)]


def ratio_of(value: float | None) -> float | None:
    """The exponential, if there is a value."""
    return None if value is None else math.inf if value > 709 else math.exp(value)


def footnotes_of(study: RegressionStudy) -> Iterator[str]:
    """What has to stand beside the estimates wherever they are printed."""
    if study.failure:
        yield f"there are no estimates or intervals: {study.failure}. The model predicts; for a paper, fit fewer columns"
    for name, change in study.changes.items():
        yield f"{CHANGED} {name!r} {change.what}, since {change.why}"


def cautions_of(study: RegressionStudy) -> Iterator[str]:
    """A sentence for everything that keeps the pooled fit from being read as usual."""
    yield from footnotes_of(study)
    if (fit := study.unpenalised) is None or study.errors is None:
        return
    design = study.design
    for place in fit.aliases:
        yield f"{design.terms[place].name!r} is collinear, and left out: it {_follows(design, fit.aliases[place])}"
    if names := [repr(each.term.name) for each in coefficients_of(study) if each.note == SEPARATED]:
        yield (
            f"the outcomes are separated by {', '.join(dict.fromkeys(names))}, so there is no finite estimate for "
            f"these{'' if study.fit.penalty else ', and their predictions are extreme'}: merge rare categories"
        )
    if 0 < (num_clusters := study.errors.num_clusters) < _MIN_CLUSTERS:
        yield f"with only {num_clusters} clusters, the clustered standard errors tend to be too small"


def _follows(design: Design, places: Sequence[int]) -> str:
    terms = design.terms
    if sources := [terms[other].name for other in places if terms[other].column]:
        return f"follows from {', '.join(sources)}"
    return "does not vary within any site"
