"""The regression of all sites' rows: they add up loss, gradient and Hessian, and each takes the same Newton step (GLORE;
Wu et al. 2012). The last Hessian gives the standard errors.

Axes of arrays are those of `likelihood`; F counts the parameters that are free to change.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import ArrayLike

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.likelihood import LikelihoodData, Quadratic
from p2pcodistill.training.regression.summing import Array, Summing, add_up, fits, symmetric, upper

PENALTIES = tuple(2.0**power for power in range(-6, 15))
_MAX_STEPS = 60
_MAX_TUNING_STEPS = 12
_SETTLED_STEP = 0.05
"""Once no parameter moves farther, the penalty is kept."""
_LAST_STEP, _LAST_PENALISED_STEP = 5e-6, 2e-4
"""The last step leaves an error of about its square in the parameters, but one of its size in the standard errors."""
_FLAT_GAIN, _RUNAWAY_STEP = 1e-6, 0.1
"""Parameters that still move so far for so little gain are on their way to infinity."""
_SAME_STEP = 0.01
"""On that way, Newton repeats the same step, which divides the gain by e each time. So they are all taken at once."""
_MAX_STEP = 2.5
"""Longer ones usually overshoot, and each halving would cost a sum."""
_ALIAS_TOLERANCE = 1e-9
_LOOSE, _FIXED = 1e-10, 1e9
"""Precisions that only keep a parameter finite, and that keep it where it is."""


class PerfectSeparationError(DataError):
    """The terms separate the outcomes, completely or nearly."""


@dataclass(frozen=True, slots=True)
class Problem:
    """What all sites know before the fit. The penalty is `penalty` / 2 times the quadratic form `ridge_PP`; None chooses
    it."""

    start_P: Array
    ridge_PP: Array
    is_used_P: Array
    num_rows: int
    num_sites: int = 1
    penalty: float | None = None
    has_site_intercepts: bool = False
    intercept_precision: float = 0.0
    """Keeps the intercept near its start, as a site that lacks a class needs when it is alone."""


@dataclass(frozen=True, slots=True)
class Fit:
    """With intercepts by site, that in `parameters_P` is the one that suits the rows of all sites."""

    parameters_P: Array
    covariance_PP: Array
    """0 for parameters that were not estimated."""
    penalty: float
    best_penalty: float
    """The one to predict with: `penalty`, unless that is 0."""
    dispersion: float
    """The variance of a number's errors, or how many times that of counts is Poisson's; else 1."""
    degrees_of_freedom: float
    """The rows less the parameters that were estimated."""
    aliases: dict[int, list[int]]
    """Terms that were left out, each with the earlier terms that it follows from."""
    runaway_P: Array
    """The direction in which parameters grow without end, because terms separate the outcomes; 0 if there is none."""
    others: Quadratic
    """The penalty and the loss of the other sites' rows, as far as the last sum shows it."""


def fit_regression(
    sample: LikelihoodData,
    problem: Problem,
    name: str = "newton",
    check: Callable[[str, Array], Summing[None]] | None = None,
) -> Summing[Fit]:
    """Fit the rows of all sites, of which this one adds `sample`, by sums of this `name`. Once the loss has halved, each
    sum's name and point_P go through the `check` first.

    Raises DataError if the outcomes are completely separated, or the steps do not converge.
    """
    is_free_P = problem.is_used_P & ~(sample.is_intercept_P & problem.has_site_intercepts)
    aliases: dict[int, list[int]] = {}
    point_P, penalty, is_tuning = problem.start_P, problem.penalty or 0.0, problem.penalty is None
    ridge = Quadratic.around(np.zeros_like(point_P), problem.ridge_PP)
    anchor = Quadratic.around(point_P, np.diag(problem.intercept_precision * sample.is_intercept_P))
    best: Quadratic | None = None
    last_P = np.zeros_like(point_P)
    first_loss = 0.0
    for number in range(_MAX_STEPS):
        if check and best and best.value < first_loss / 2:
            yield from check(f"{name}-{number}", point_P)
        own, total, pearson = yield from _sum_at(
            f"{name}-{number}", sample, point_P, problem.has_site_intercepts
        )
        loss = total + anchor
        if best is not None and not _is_no_worse(loss + ridge * penalty, best + ridge * penalty):
            point_P = (point_P + best.point_P) / 2
            continue
        if not math.isfinite(loss.value):
            break
        if best is None and problem.penalty == 0:
            aliases = _find_aliases(loss.hessian_PP, is_free_P[: sample.terms_ND.shape[1]])
            is_free_P = is_free_P & ~np.isin(np.arange(len(point_P)) % sample.terms_ND.shape[1], [*aliases])
        best = loss
        first_loss = first_loss or loss.value
        if is_tuning:
            penalty = _choose_penalty(best, problem, sample, is_free_P)
        objective = _restricted(best + ridge * penalty, is_free_P)
        step_P = np.zeros_like(point_P)
        step_P[is_free_P] = objective.step()
        size, gain = np.abs(step_P).max(), -best.gradient_P @ step_P
        is_tuning = is_tuning and size > _SETTLED_STEP and number < _MAX_TUNING_STEPS
        runs_away = not penalty and size > _RUNAWAY_STEP and gain < _FLAT_GAIN
        runs_away = runs_away and sample.family != "gaussian"
        if (
            not penalty and sample.family not in ("gaussian", "poisson") and best.value < math.log(2)
        ):  # no row is wrong
            raise PerfectSeparationError(
                "the columns separate the outcomes completely, so there is no maximum-likelihood fit: leave out a column "
                "that gives the outcome away, or remove task.penalty = 0"
            )
        is_last = runs_away or size < (_LAST_PENALISED_STEP if penalty else _LAST_STEP)
        if sample.family == "gaussian" or is_last:
            point_P = point_P + step_P
        elif not penalty and size > _RUNAWAY_STEP and np.abs(step_P - last_P).max() < _SAME_STEP * size:
            point_P, step_P = point_P + step_P * (1 + math.log(gain / _FLAT_GAIN)), 0 * step_P
        else:
            point_P = point_P + step_P / max(1.0, size / max(_MAX_STEP, np.abs(point_P).max() / 2))
        last_P = step_P
        if is_last:
            if problem.has_site_intercepts:
                point_P[sample.is_intercept_P] = yield from _common_intercepts(name, sample, point_P, problem)
            num_estimated = is_free_P.sum() + problem.has_site_intercepts * problem.num_sites
            if not penalty and problem.num_rows <= num_estimated:
                raise DataError("there are too few rows for a fit without a penalty: leave out columns")
            freedom = max(1.0, float(problem.num_rows - num_estimated))
            squares = {"gaussian": 2 * best.at(point_P).value, "poisson": pearson}
            dispersion = max(squares.get(sample.family, freedom) / freedom, 1e-12)
            covariance_PP = np.zeros_like(problem.ridge_PP)
            covariance_PP[np.ix_(is_free_P, is_free_P)] = np.linalg.inv(objective.hessian_PP)
            held = Quadratic.around(point_P, np.diag(np.where(is_free_P, _FLAT_GAIN, _FIXED)))
            return Fit(
                point_P,
                covariance_PP * (dispersion if sample.family == "gaussian" else 1.0),
                penalty,
                penalty or _choose_penalty(best, problem, sample, is_free_P),
                dispersion,
                freedom,
                aliases,
                step_P * runs_away,
                best - own + ridge * penalty + held,
            )
    raise DataError(
        "the regression does not converge: look for impossible values in the columns, or raise task.penalty"
    )


def minimise(
    loss: Callable[[Array], Quadratic], prior: Quadratic, start_P: Array, *, tolerance: float = 1e-4
) -> Quadratic:
    """The sum of `loss` and `prior` at its minimum, by Newton's steps at one site. The last one is below `tolerance`."""
    best = loss(start_P) + prior
    for _ in range(_MAX_STEPS):
        step_P = best.step()
        if np.abs(step_P).max() < tolerance:
            return best.at(best.point_P + step_P)
        for _ in range(_MAX_STEPS):
            with np.errstate(all="ignore"):
                if _is_no_worse(tried := loss(best.point_P + step_P) + prior, best):
                    best = tried
                    break
            step_P = step_P / 2
    return best


def _is_no_worse(tried: Quadratic, best: Quadratic) -> bool:
    return tried.value <= best.value + 1e-9 * (1 + abs(best.value)) and bool(
        np.isfinite(tried.hessian_PP).all()
    )


def _common_intercepts(name: str, sample: LikelihoodData, point_P: Array, problem: Problem) -> Summing[Array]:
    """Those that suit the slopes of `point_P` on all rows. A mean of the sites' own would help to tell their parts apart."""
    start_K = point_P[sample.is_intercept_P]
    common = Problem(start_K, np.diag(0 * start_K), np.ones(len(start_K), bool), problem.num_rows, penalty=1)
    common = replace(common, intercept_precision=problem.intercept_precision)
    fit = yield from fit_regression(sample.with_slopes_fixed(point_P), common, f"{name}-intercept")
    return fit.parameters_P


def part_at(sample: LikelihoodData, point_P: Array, has_site_intercepts: bool) -> tuple[Quadratic, float]:
    """The loss that a site adds, and its part of Pearson's statistic."""
    is_own_P = sample.is_intercept_P & has_site_intercepts
    own_P = with_own_intercepts(sample, point_P) if has_site_intercepts else point_P
    own = sample.expand(own_P)
    with np.errstate(all="ignore"):
        pearson = sample.pearson(own_P) if sample.family == "poisson" else 0.0
        if has_site_intercepts and fits(own.hessian_PP):  # they follow the slopes, and drop out
            follows_PK = following_slopes(own.hessian_PP, is_own_P)
            gradient_P = own.gradient_P - follows_PK @ own.gradient_P[is_own_P]
            own = Quadratic(
                point_P, own.value, gradient_P, own.hessian_PP - follows_PK @ own.hessian_PP[is_own_P]
            )
    return own, pearson


def _sum_at(
    name: str, sample: LikelihoodData, point_P: Array, has_site_intercepts: bool
) -> Summing[tuple[Quadratic, Quadratic, float]]:
    """The site's own loss, the total, and Pearson's statistic. If the loss of a site overflows, the total is infinite."""
    own, pearson = part_at(sample, point_P, has_site_intercepts)
    parts: list[ArrayLike] = [[own.value, min(pearson, 1e12)], own.gradient_P, upper(own.hessian_PP)]
    overflows = not fits(*parts)
    if overflows:
        parts = [np.zeros_like(part) for part in parts]
    num_overflows, (value, pearson), gradient_P, half = yield from add_up(name, overflows, *parts)
    total = Quadratic(
        point_P, math.inf if num_overflows else value, gradient_P, symmetric(half, len(point_P))
    )
    return own, total, pearson


def following_slopes(hessian_PP: Array, is_own_P: Array) -> Array:
    """The follows_PK: how far a site's best intercepts fall when each parameter rises by 1."""
    weights_KK = hessian_PP[np.ix_(is_own_P, is_own_P)] + _LOOSE * np.eye(is_own_P.sum())
    return np.linalg.solve(weights_KK, hessian_PP[is_own_P]).T


def with_own_intercepts(sample: LikelihoodData, point_P: Array) -> Array:
    """`point_P` with the intercepts that suit its slopes best on the rows of `sample`. Where those lack a class, the
    intercepts are as far out as to make no difference."""
    own_P, ones = point_P.copy(), sample.with_slopes_fixed(point_P)
    start_K = point_P[sample.is_intercept_P]
    if fits(ones.expand(start_K).hessian_PP):
        prior = Quadratic.around(start_K, _LOOSE * np.eye(len(start_K)))
        own_P[sample.is_intercept_P] = minimise(ones.expand, prior, start_K, tolerance=1e-7).point_P
    return own_P


def _restricted(whole: Quadratic, is_free_P: Array) -> Quadratic:
    hessian_FF = whole.hessian_PP[np.ix_(is_free_P, is_free_P)] + _LOOSE * np.eye(is_free_P.sum())
    return Quadratic(whole.point_P[is_free_P], whole.value, whole.gradient_P[is_free_P], hessian_FF)


def _choose_penalty(loss: Quadratic, problem: Problem, sample: LikelihoodData, is_free_P: Array) -> float:
    """The one under which the rows are most probable, if the `loss` is quadratic: Laplace's evidence (MacKay 1992)."""
    ridge = Quadratic.around(np.zeros_like(loss.point_P), problem.ridge_PP).at(loss.point_P)
    free = _restricted(loss, is_free_P)
    ridge_F, ridge_FF = ridge.gradient_P[is_free_P], ridge.hessian_PP[np.ix_(is_free_P, is_free_P)]
    num_penalised = (is_free_P & ~sample.is_intercept_P).sum()

    def surprise(penalty: float) -> float:
        gradient_F, hessian_FF = free.gradient_P + penalty * ridge_F, free.hessian_PP + penalty * ridge_FF
        least = (
            free.value
            + penalty * ridge.value
            - float(gradient_F @ np.linalg.solve(hessian_FF, gradient_F)) / 2
        )
        if sample.family == "gaussian":  # with the best variance of the errors
            least = (problem.num_rows - 1) / 2 * math.log(max(least, 1e-12))
        return float(least + (np.linalg.slogdet(hessian_FF)[1] - num_penalised * math.log(penalty)) / 2)

    return min(PENALTIES, key=surprise)


def _find_aliases(hessian_PP: Array, is_free_D: Array) -> dict[int, list[int]]:
    """Of collinear terms, the last is left out, as in R. One that follows from no others does not vary within any site."""
    gram_DD = hessian_PP[: len(is_free_D), : len(is_free_D)]
    rest_DD, limit = gram_DD.copy(), _ALIAS_TOLERANCE * max(1.0, gram_DD.diagonal().max())
    kept: list[int] = []
    aliases = {}
    for term in np.flatnonzero(is_free_D).tolist():
        if rest_DD[term, term] > limit:
            kept.append(term)
            later = slice(term + 1, None)
            rest_DD[later, later] -= np.outer(
                rest_DD[later, term], rest_DD[term, later] / rest_DD[term, term]
            )
        else:
            weights = np.linalg.solve(gram_DD[np.ix_(kept, kept)], gram_DD[kept, term])
            aliases[term] = [other for other, weight in zip(kept, weights, strict=True) if abs(weight) > 1e-4]
    return aliases
