"""A site's own regression, by partial pooling: its parameters are common ones plus a deviation with a normal prior.

The common parameters are what the other sites' rows say, which is the fit's last total less the site's own part. Spreads
of the deviation are weighted by their Laplace evidence on the site's rows, so neither validation rows nor a sum are needed.
A site that is like the others then gets about the pooled fit, and an unlike one its own intercept and slopes.

Axes of arrays are those of `likelihood`.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass, replace

import numpy as np
from scipy.special import softmax

from p2pcodistill.training.regression.likelihood import LikelihoodData, Quadratic
from p2pcodistill.training.regression.newton import Fit, Problem, minimise
from p2pcodistill.training.regression.summing import Array

_SPREADS = tuple(itertools.product((0.02, 0.1, 0.4, 1.6), (0.01, 0.05, 0.15, 0.4)))
"""Standard deviations between sites: of the intercept, and of the slope of a standardised column."""
_STEEPNESS = 2.0
"""The standard deviation of a site's calibration slope, at a spread of 1."""
_WIDE = 1.6, 0.12
_MAX_DOUBTFUL_ROWS = 50_000
"""With more rows, the prior hardly matters."""
_INTERCEPT_PRECISION = 0.01


@dataclass(frozen=True, slots=True)
class Pooling:
    """What the other sites' rows say of the common parameters, and how far those of a site lie from these."""

    centre_P: Array
    covariance_PP: Array
    intercepts_PP: Array
    slopes_PP: Array
    """Both are covariances of a site's deviation, at a spread of 1."""
    dispersion: float

    @classmethod
    def around(
        cls, parameters_P: Array, ridge_PP: Array, sample: LikelihoodData, dispersion: float
    ) -> Pooling:
        """For a site that only has the pooled `parameters_P`."""
        is_intercept_P = sample.is_intercept_P
        ones_PP = np.diag(is_intercept_P.astype(float))
        unit = dispersion if sample.family == "gaussian" else 1.0
        # Of several classes, each deviates, also the first, against which the others are measured.
        intercepts_PP = ones_PP + np.outer(is_intercept_P, is_intercept_P) * (sample.num_outputs > 1)
        slopes_PP = np.linalg.inv(ridge_PP + ones_PP) - ones_PP
        # Pooled slopes also carry the differences between sites, so all may be too steep or too flat within one.
        steeper_P = _STEEPNESS * parameters_P * ~is_intercept_P
        slopes_PP += np.outer(steeper_P, steeper_P)
        return cls(parameters_P, 0 * ridge_PP, unit * intercepts_PP, unit * slopes_PP, dispersion)

    def fit(self, sample: LikelihoodData) -> Array:
        """The own parameters_P of a site with these rows."""
        # With a far outlier, the other sites' slopes can make the loss of counts overflow.
        flat_P = self.centre_P * sample.is_intercept_P
        points = [min(flat_P, self.centre_P, key=lambda point_P: sample.expand(point_P).value)]
        surprises = []
        for intercept, slope in _SPREADS if len(sample) <= _MAX_DOUBTFUL_ROWS else [_WIDE]:
            deviation_PP = intercept**2 * self.intercepts_PP + slope**2 * self.slopes_PP
            prior = Quadratic.around(self.centre_P, np.linalg.inv(self.covariance_PP + deviation_PP))
            least = minimise(
                lambda point_P: sample.expand(point_P) * (1 / self.dispersion), prior, points[-1]
            )
            points.append(least.point_P)
            log_ratio = np.linalg.slogdet(least.hessian_PP)[1] - np.linalg.slogdet(prior.hessian_PP)[1]
            surprises.append(least.value + log_ratio / 2)
        own_P: Array = softmax(-np.array(surprises)) @ np.array(points[1:])
        return own_P


def pool(sample: LikelihoodData, problem: Problem, fit: Fit) -> Pooling:
    """That of the site that has added `sample` to `fit`."""
    dispersion = fit.dispersion if sample.family == "gaussian" else max(1.0, fit.dispersion)
    prior_PP = (fit.best_penalty - fit.penalty) * problem.ridge_PP
    prior_PP += _INTERCEPT_PRECISION * np.diag(sample.is_intercept_P)
    others = fit.others + Quadratic.around(problem.start_P, prior_PP)
    pooling = Pooling.around(others.point_P + others.step(), problem.ridge_PP, sample, dispersion)
    pooling = replace(pooling, covariance_PP=dispersion * np.linalg.inv(others.hessian_PP))
    if sample.family == "poisson" and len(sample):  # pooled counts also vary because the sites differ
        return replace(pooling, dispersion=max(1.0, sample.pearson(pooling.fit(sample)) / len(sample)))
    return pooling
