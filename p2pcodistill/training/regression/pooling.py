"""A site's own regression, by partial pooling: its parameters are common ones plus a deviation with a normal prior.

The spread of the intercepts and that of the slopes are chosen by the sum of the sites' Laplace evidences, so no validation
rows are needed. Alike sites then get the pooled fit, and unlike ones their own intercept and slopes. Two sums tell a site
what the others' rows say of its parameters; the rest happens at home.

Axes of arrays are those of `likelihood`.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass, replace

import numpy as np
from scipy.special import softmax

from p2pcodistill.training.regression.likelihood import Quadratic, Sample
from p2pcodistill.training.regression.newton import Fit, Problem, minimise
from p2pcodistill.training.regression.summing import Array, Summing, add_up, symmetric, upper

_SPREADS = tuple(itertools.product((0.01, 0.1, 0.2, 0.4, 0.8, 1.6), (0.003, 0.03, 0.06, 0.12, 0.25, 0.5)))
"""Standard deviations between sites: of the intercept, and of the slope of a standardised column."""
_WIDE = 1.6, 0.12
_WIDER = tuple(itertools.product((0.2, 0.8), (0.06, 0.12, 0.25, 0.5)))
_UNLIKE_CHANCE = 0.2
"""That of a site being unlike the others, and having one of the `_WIDER` spreads."""
_MAX_DOUBTFUL_ROWS = 50_000
"""With more rows, the prior hardly matters."""
_INTERCEPT_PRECISION = 0.01


@dataclass(frozen=True, slots=True)
class Pooling:
    """What the other sites' rows say of the common parameters, and how far those of a site lie from these."""

    centre_P: Array
    covariance_PP: Array
    spread: tuple[float, float] | None
    """None if no sum has told it."""
    intercepts_PP: Array
    slopes_PP: Array
    """Both are covariances of a site's deviation, at a spread of 1."""
    dispersion: float

    @classmethod
    def around(cls, parameters_P: Array, ridge_PP: Array, sample: Sample, dispersion: float) -> Pooling:
        """For a site that only has the pooled `parameters_P`. Its own rows then decide how far it differs."""
        return cls(parameters_P, 0 * ridge_PP, None, *_deviations(sample, ridge_PP, dispersion), dispersion)

    def fit(self, sample: Sample) -> Array:
        """The own parameters_P of a site with these rows."""
        spreads, chances = [self.spread or _WIDE], [1 - _UNLIKE_CHANCE]
        if self.spread is None and len(sample) <= _MAX_DOUBTFUL_ROWS:
            spreads, chances = [*_SPREADS], [1.0] * len(_SPREADS)
        elif len(sample) <= _MAX_DOUBTFUL_ROWS:
            spreads += [(max(a, spreads[0][0]), max(b, spreads[0][1])) for a, b in _WIDER]
            chances += [_UNLIKE_CHANCE / len(_WIDER)] * len(_WIDER)
        points, surprises = [self.centre_P], []
        for intercept, slope in spreads:
            deviation_PP = intercept**2 * self.intercepts_PP + slope**2 * self.slopes_PP
            prior = Quadratic.around(self.centre_P, np.linalg.inv(self.covariance_PP + deviation_PP))
            least = minimise(
                lambda point_P: sample.expand(point_P) * (1 / self.dispersion), prior, points[-1]
            )
            points.append(least.point_P)
            surprises.append(least.value + _log_ratio(least.hessian_PP, prior.hessian_PP) / 2)
        own_P: Array = softmax(np.log(chances) - surprises) @ np.array(points[1:])
        return own_P


def pool(sample: Sample, problem: Problem, fit: Fit) -> Summing[tuple[Pooling, Array]]:
    """The `Pooling` of the site that has added `sample` to `fit`, and the fit's parameters_P with the same bits at all
    sites, whose processors may have rounded differently."""
    is_intercept_P, point_P = sample.is_intercept_P, fit.parameters_P
    dispersion = fit.dispersion if sample.family == "gaussian" else max(1.0, fit.dispersion)
    unit = dispersion if sample.family == "gaussian" else 1.0
    intercepts_PP, slopes_PP = _deviations(sample, problem.ridge_PP, dispersion)

    def precision_of(spread: tuple[float, float]) -> Array:
        return np.linalg.inv(spread[0] ** 2 * intercepts_PP + spread[1] ** 2 * slopes_PP)

    wide = Quadratic.around(point_P, precision_of(_WIDE))
    loss = minimise(lambda at_P: sample.expand(at_P) * (1 / dispersion), wide, point_P) - wide
    loss = loss.at(point_P)
    values, gradients, hessians = [], [], []
    for spread in _SPREADS:
        each = _marginal(loss, precision_of(spread))
        values.append(each.value)
        gradients.append(each.gradient_P[is_intercept_P])
        hessians.append(each.hessian_PP[np.ix_(is_intercept_P, is_intercept_P)])
    num_members, common_P, *totals = yield from add_up("spread", 1, point_P, values, gradients, hessians)
    surprises = [  # with the common intercept integrated out
        value + (np.linalg.slogdet(hessian)[1] - gradient @ np.linalg.solve(hessian, gradient)) / 2
        for value, gradient, hessian in zip(*totals, strict=True)
    ]
    spread = _SPREADS[int(np.argmin(np.round(surprises, 6)))]

    own = _marginal(loss, precision_of(spread)) * unit  # which keeps the sum in range if errors are tiny
    has_total, gradient_P, half = yield from add_up(
        "centre", 1, own.gradient_P, upper(own.hessian_PP), is_last=True
    )
    if not has_total:
        pooling = Pooling.around(point_P, problem.ridge_PP, sample, dispersion)
        return replace(pooling, spread=spread), common_P / num_members
    others = (Quadratic(point_P, 0.0, gradient_P, symmetric(half, len(point_P))) - own) * (1 / unit)
    prior_PP = fit.best_penalty * problem.ridge_PP / dispersion
    others += Quadratic.around(
        problem.start_P, prior_PP + _INTERCEPT_PRECISION / unit * np.diag(is_intercept_P)
    )
    covariance_PP = np.linalg.inv(others.hessian_PP)
    pooling = Pooling(point_P + others.step(), covariance_PP, spread, intercepts_PP, slopes_PP, dispersion)
    return pooling, common_P / num_members


def _deviations(sample: Sample, ridge_PP: Array, dispersion: float) -> tuple[Array, Array]:
    """The `intercepts_PP` and `slopes_PP` of a `Pooling`."""
    is_intercept_P, unit = sample.is_intercept_P, dispersion if sample.family == "gaussian" else 1.0
    # Of several classes, each deviates, also the first, against which the others are measured.
    classes_PP = np.outer(is_intercept_P, is_intercept_P) * (sample.num_outputs > 1)
    intercepts_PP = unit * (np.diag(is_intercept_P.astype(float)) + classes_PP)
    return intercepts_PP, unit * (np.linalg.inv(ridge_PP + np.diag(is_intercept_P)) - np.diag(is_intercept_P))


def _marginal(loss: Quadratic, precision_PP: Array) -> Quadratic:
    """Minus the log evidence of a site's rows, as a function of the common parameters: its deviation is integrated out."""
    hessian_PP = loss.hessian_PP + precision_PP
    solved = np.linalg.solve(hessian_PP, np.column_stack([loss.gradient_P, loss.hessian_PP]))
    value = (_log_ratio(hessian_PP, precision_PP) - float(loss.gradient_P @ solved[:, 0])) / 2
    return Quadratic(loss.point_P, value, precision_PP @ solved[:, 0], precision_PP @ solved[:, 1:])


def _log_ratio(first_PP: Array, second_PP: Array) -> float:
    return float(np.linalg.slogdet(first_PP)[1] - np.linalg.slogdet(second_PP)[1])
