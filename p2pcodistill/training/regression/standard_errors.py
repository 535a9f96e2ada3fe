"""The standard errors of a fit: for independent rows, or for clusters of rows such as the visits of a patient.

Counts that vary more than Poisson's model allows get quasi-Poisson errors (Wedderburn 1974), which need no further sum.

Clusters get the sandwich of Liang and Zeger (1986), and each lies at one site. One more sum then has, for each coefficient,
the squares of all clusters' influences on it. The whole matrix of the sandwich is not summed, since one of its cells may be
over the only patient who has been in two categories.

Axes of arrays are those of `likelihood`; G counts this site's clusters.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from scipy.special import chdtrc

from p2pcodistill.training.regression.likelihood import LikelihoodData
from p2pcodistill.training.regression.newton import Fit, Problem, following_slopes, with_own_intercepts
from p2pcodistill.training.regression.summing import Array, Summing, add_up

_CHANCE = 0.05
_MIN_RATIO, _MAX_RATIO = 1e-12, 1e12
"""Of a clustered variance to that of independent rows. Within these, a sum has room, and no standard error is 0."""


@dataclass(frozen=True, slots=True)
class Errors:
    """The standard errors_P of the coefficients in the columns' own units, and the degrees of freedom of their tests.
    `num_clusters` is 0 if they take the rows to be independent."""

    errors_P: Array
    degrees_of_freedom: float
    num_clusters: int = 0
    overdispersion: float | None = None
    """By which the variances of Poisson's model have been multiplied, if they have."""


def independent_errors(family: str, fit: Fit, to_own_units_PP: Array) -> Errors:
    """Those that the model implies, unless Pearson's test finds that counts are overdispersed."""
    errors_P, freedom = _implied_errors(fit, to_own_units_PP), fit.degrees_of_freedom
    if family == "poisson" and chdtrc(freedom, fit.dispersion * freedom) < _CHANCE:
        return Errors(errors_P * math.sqrt(fit.dispersion), freedom, overdispersion=fit.dispersion)
    return Errors(errors_P, freedom if family == "gaussian" else math.inf)


def _implied_errors(fit: Fit, to_own_units_PP: Array) -> Array:
    errors_P: Array = np.sqrt(((to_own_units_PP @ fit.covariance_PP) * to_own_units_PP).sum(axis=1).clip(0))
    return errors_P


def clustered_errors(
    sample: LikelihoodData, groups_N: Array | None, problem: Problem, fit: Fit, to_own_units_PP: Array
) -> Summing[Errors]:
    """Those of a `fit` by maximum likelihood. `groups_N` numbers the cluster of each row in `sample` from 0; without it,
    each row is a cluster.

    Small samples are corrected for as in statsmodels: by G / (G - 1) x (N - 1) / (N - P) for the pooled numbers, and not in
    Cox's model. A linear regression is left with G - 1 degrees of freedom.
    """
    plain_P = _implied_errors(fit, to_own_units_PP)
    inverse_hessian_PP = fit.covariance_PP / (fit.dispersion if sample.family == "gaussian" else 1.0)
    gradients_GP = _gradients(sample, groups_N, fit.parameters_P, problem.has_site_intercepts)
    influences_GP = gradients_GP @ (inverse_hessian_PP @ to_own_units_PP.T) / np.where(plain_P, plain_P, 1.0)
    count, ratios_P = yield from add_up(
        "clusters", len(gradients_GP), (influences_GP**2).sum(axis=0).clip(max=_MAX_RATIO)
    )
    num_clusters = round(float(count))
    if sample.family != "cox":
        num_estimated = int(np.count_nonzero(fit.covariance_PP.diagonal()))
        if problem.has_site_intercepts:
            num_estimated += problem.num_sites * sample.num_outputs
        ratios_P *= num_clusters / max(1, num_clusters - 1)
        ratios_P *= (problem.num_rows - 1) / max(1, problem.num_rows - num_estimated)
    freedom = max(1.0, num_clusters - 1.0) if sample.family == "gaussian" else math.inf
    return Errors(plain_P * np.sqrt(ratios_P.clip(_MIN_RATIO)), freedom, num_clusters)


def _gradients(
    sample: LikelihoodData, groups_N: Array | None, parameters_P: Array, has_site_intercepts: bool
) -> Array:
    """The gradients_GP of the clusters' losses. Intercepts by site follow the slopes, and drop out."""
    if not len(sample):
        return np.zeros((0, len(parameters_P)))
    group_N = np.arange(len(sample)) if groups_N is None else groups_N
    if not has_site_intercepts:
        return sample.gradients_by_group(parameters_P, group_N)
    own_P, is_own_P = with_own_intercepts(sample, parameters_P), sample.is_intercept_P
    gradients_GP = sample.gradients_by_group(own_P, group_N)
    follows_PK = following_slopes(sample.expand(own_P).hessian_PP, is_own_P)
    profiled_GP: Array = gradients_GP - gradients_GP[:, is_own_P] @ follows_PK.T
    return profiled_GP
