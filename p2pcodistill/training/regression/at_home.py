"""The three models of a site, which it fits without any further sum: the pooled one, its own, and one of its rows alone.

Axes of arrays are those of `likelihood`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.design import Design
from p2pcodistill.training.regression.likelihood import LikelihoodData, Quadratic
from p2pcodistill.training.regression.newton import Problem, fit_regression, minimise
from p2pcodistill.training.regression.pooling import Pooling
from p2pcodistill.training.regression.study import LONE_PRECISION, RegressionStudy, null_intercepts
from p2pcodistill.training.regression.summing import Array, alone

_LOOSE = 1e-6
"""A precision that only keeps a parameter finite."""
_MIN_SHIFT = 0.25
_MIN_SHIFT_ERRORS = 3.0
"""A site's intercept differs if it is so far off in log odds, log rate or residual deviations, and in standard errors."""


@dataclass(frozen=True, slots=True)
class OtherSites:
    """What a site knows of the other sites' rows. `parameters_P` are those of the pooled fit, and `loss` is the part of its
    objective that does not come from this site; None if the site has added no rows."""

    parameters_P: Array
    loss: Quadratic | None
    pooling: Pooling

    @classmethod
    def of(cls, study: RegressionStudy, *, has_added: bool = True) -> OtherSites:
        """At a member, from the sums."""
        return cls(study.fit.parameters_P, study.fit.others if has_added else None, study.pooling)

    @classmethod
    def received(cls, parameters_P: Array, design: Design, sample: LikelihoodData) -> OtherSites:
        """At a site with the rows `sample`, which has nothing but the pooled fit."""
        ridge_PP, dispersion = design.ridge(sample.num_outputs), _dispersion(design, sample)
        return cls(parameters_P, None, Pooling.around(parameters_P, ridge_PP, sample, dispersion))

    def fit_pooled(self, sample: LikelihoodData, *, has_site_intercepts: bool = False) -> Array:
        """The parameters_P that the pooled fit would have had at this site, if the rows that the site has added had been
        `sample`."""
        if (loss := self.loss) is None:
            return self.parameters_P
        if has_site_intercepts:  # the other sites' rows say nothing of this site's intercept
            loss, is_own_P = loss.at(self.parameters_P), sample.is_intercept_P
            hessian_PP = loss.hessian_PP * np.outer(~is_own_P, ~is_own_P) + np.diag(_LOOSE * is_own_P)
            loss = replace(loss, gradient_P=loss.gradient_P * ~is_own_P, hessian_PP=hessian_PP)
        return minimise(sample.expand, loss, self.parameters_P).point_P

    def to_arrays(self) -> dict[str, Array]:
        """For `from_arrays`, at a member."""
        pooling, loss = self.pooling, self.loss
        arrays = {
            "parameters": self.parameters_P,
            "centre": pooling.centre_P,
            "covariance": pooling.covariance_PP,
            "intercepts": pooling.intercepts_PP,
            "slopes": pooling.slopes_PP,
            "dispersion": np.array([pooling.dispersion]),
        }
        if loss is not None:
            arrays |= {"point": loss.point_P, "value": np.array([loss.value])}
            arrays |= {"gradient": loss.gradient_P, "hessian": loss.hessian_PP}
        return {name: np.ascontiguousarray(each) for name, each in arrays.items()}

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, Array]) -> OtherSites:
        """The inverse of `to_arrays`. Raises KeyError if some are missing."""
        loss = None
        if "point" in arrays:
            loss = Quadratic(arrays["point"], arrays["value"].item(), arrays["gradient"], arrays["hessian"])
        pooling = Pooling(
            arrays["centre"],
            arrays["covariance"],
            arrays["intercepts"],
            arrays["slopes"],
            arrays["dispersion"].item(),
        )
        return cls(arrays["parameters"], loss, pooling)


def needs_own_intercept(study: RegressionStudy, sample: LikelihoodData) -> bool:
    """Whether the pooled fit misses the level of the outcomes in `sample`, by a score test. Its slopes may then carry
    differences between the sites, and mislead the own model."""
    if study.question.has_site_intercepts or sample.family == "cox":
        return False
    own = sample.expand(study.fit.parameters_P)
    scores_K = np.abs(own.gradient_P[sample.is_intercept_P])
    weights_K = own.hessian_PP.diagonal()[sample.is_intercept_P]
    deviation = np.sqrt(study.pooling.dispersion)
    is_large_K = scores_K > _MIN_SHIFT * weights_K * (deviation if sample.family == "gaussian" else 1.0)
    return bool((is_large_K & (scores_K > _MIN_SHIFT_ERRORS * deviation * np.sqrt(weights_K))).any())


def fit_alone(design: Design, sample: LikelihoodData) -> Array:
    """The parameters_P from `sample` alone, with the penalty that suits it best. If they do not converge, only the
    intercepts are fitted."""
    num_outputs, labels_N = sample.num_outputs, sample.labels_N
    has_classes = sample.family in ("binomial", "multinomial")
    counts = np.bincount(labels_N.astype(int), minlength=1 + num_outputs) if has_classes else ()
    start_KD = np.zeros((num_outputs, len(design.terms)))
    exposure = 1.0 if sample.times_N is None else float(sample.times_N.mean())
    start_KD[:, 0] = null_intercepts(sample.family, np.add(counts, 0.5), float(labels_N.mean()), exposure)
    is_used_P = np.tile([term.unit > 0 for term in design.terms], num_outputs)
    lone = Problem(
        start_KD.ravel(),
        design.ridge(num_outputs),
        is_used_P,
        len(sample),
        intercept_precision=LONE_PRECISION,
    )
    try:
        return alone(fit_regression(sample, lone)).parameters_P
    except DataError:
        return lone.start_P


def _dispersion(design: Design, sample: LikelihoodData) -> float:
    """As in `newton.Fit`, from the errors of the site's lone model. One more error of 1 keeps it above 0."""
    if sample.family not in ("gaussian", "poisson"):
        return 1.0
    squares = sample.pearson(fit_alone(design, sample))
    return (squares + 1) / len(sample) if sample.family == "gaussian" else max(1.0, squares / len(sample))
