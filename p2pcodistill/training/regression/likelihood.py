"""The loss of one site's rows, which is minus their log-likelihood, with its gradient and Hessian.

Axes of arrays: N rows, E rows with an event, D terms, K outputs (the classes but the first, or else 1), P = K x D
parameters.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
from scipy.special import expit, logsumexp, softmax

from p2pcodistill.training.regression.summing import Array

_BATCH_ROWS = 1 << 14


@dataclass(frozen=True, slots=True)
class Quadratic:
    """A function of the parameters, by its value and its first two derivatives at a point."""

    point_P: Array
    value: float
    gradient_P: Array
    hessian_PP: Array

    @classmethod
    def around(cls, centre_P: Array, precision_PP: Array) -> Quadratic:
        """Minus the log of a normal density, without its constant."""
        return cls(centre_P, 0.0, np.zeros_like(centre_P), precision_PP)

    def at(self, point_P: Array) -> Quadratic:
        """The same function, described at another point."""
        step_P = point_P - self.point_P
        change_P = self.hessian_PP @ step_P
        value = self.value + float(step_P @ (self.gradient_P + change_P / 2))
        return Quadratic(point_P, value, self.gradient_P + change_P, self.hessian_PP)

    def __add__(self, other: Quadratic) -> Quadratic:
        other = other.at(self.point_P)
        gradient_P, hessian_PP = self.gradient_P + other.gradient_P, self.hessian_PP + other.hessian_PP
        return Quadratic(self.point_P, self.value + other.value, gradient_P, hessian_PP)

    def __mul__(self, factor: float) -> Quadratic:
        return Quadratic(
            self.point_P, factor * self.value, factor * self.gradient_P, factor * self.hessian_PP
        )

    def __sub__(self, other: Quadratic) -> Quadratic:
        return self + other * -1.0

    def step(self) -> Array:
        """The way from the point to the minimum."""
        return -np.linalg.solve(self.hessian_PP, self.gradient_P)


@dataclass(frozen=True, slots=True)
class LikelihoodData:
    """Rows, of which there may be none. The first term is the intercept, except in Cox's model. A label is a number, the
    index of a class, or whether the event happened at the row's time. The time of a count is its exposure, whose
    logarithm is an offset, as `offset_NK` is."""

    family: str
    terms_ND: Array
    labels_N: Array
    times_N: Array | None = None
    num_outputs: int = 1
    offset_NK: Array | None = None

    def __len__(self) -> int:
        return len(self.labels_N)

    @property
    def is_intercept_P(self) -> Array:
        """Which parameters are intercepts."""
        return np.tile((np.arange(self.terms_ND.shape[1]) == 0) & (self.family != "cox"), self.num_outputs)

    def take(self, chosen: Array | slice) -> LikelihoodData:
        """The `chosen` rows."""
        times_N, offset_NK = (
            None if each is None else each[chosen] for each in (self.times_N, self.offset_NK)
        )
        terms_ND, labels_N = self.terms_ND[chosen], self.labels_N[chosen]
        return replace(self, terms_ND=terms_ND, labels_N=labels_N, times_N=times_N, offset_NK=offset_NK)

    def with_slopes_fixed(self, parameters_P: Array) -> LikelihoodData:
        """These rows with the intercept as their only term, and the other terms at `parameters_P` as an offset."""
        offset_NK = self.linear(np.where(self.is_intercept_P, 0.0, parameters_P))
        return replace(self, terms_ND=self.terms_ND[:, :1], times_N=None, offset_NK=offset_NK)

    def linear(self, parameters_P: Array) -> Array:
        """The linear predictors_NK."""
        linear_NK: Array = self.terms_ND @ parameters_P.reshape(self.num_outputs, -1).T
        if self.family == "poisson" and self.times_N is not None:
            linear_NK += np.log(self.times_N)[:, None]
        return linear_NK if self.offset_NK is None else linear_NK + self.offset_NK

    def losses(self, linear_NK: Array) -> Array:
        """The loss of each row. Of a number, it is half the squared error; of a censored row, 0."""
        linear_N, labels_N = linear_NK[:, 0], self.labels_N
        losses_N: Array
        match self.family:
            case "gaussian":
                losses_N = (linear_N - labels_N) ** 2 / 2
            case "poisson":  # half the deviance
                losses_N = np.exp(linear_N) - labels_N * (1 + linear_N - np.log(np.maximum(labels_N, 1e-300)))
            case "binomial":
                losses_N = np.logaddexp(0, np.where(labels_N > 0, -linear_N, linear_N))
            case "multinomial":
                logits = np.pad(linear_NK, ((0, 0), (1, 0)))
                losses_N = logsumexp(logits, axis=1) - logits[np.arange(len(self)), labels_N.astype(int)]
            case _:
                losses_N = _RiskSets(self, linear_N).losses_N
        return losses_N

    def pearson(self, parameters_P: Array) -> float:
        """The sum of the squared errors of numbers, or of counts in units of their variances."""
        means_N = means_of(self.family, self.linear(parameters_P))[:, 0]
        variances_N = means_N.clip(1e-300) if self.family == "poisson" else 1.0
        return float(((self.labels_N - means_N) ** 2 / variances_N).sum())

    def expand(self, parameters_P: Array) -> Quadratic:
        """The loss of all rows at `parameters_P`, which is not finite if they are far off."""
        size, terms_ND = len(parameters_P), self.terms_ND
        if not len(self):
            return Quadratic.around(parameters_P, np.zeros((size, size)))
        with np.errstate(all="ignore"):
            linear_NK = self.linear(parameters_P)
            if self.family == "cox":
                return _RiskSets(self, linear_NK[:, 0]).expand(parameters_P)
            means_NK = means_of(self.family, linear_NK)
            if self.family == "multinomial":
                hessian_PP = _multinomial_hessian(terms_ND, means_NK[:, 1:])
            else:
                means_N = means_NK[:, -1]
                variances = {"gaussian": np.ones(len(self)), "poisson": means_N}
                hessian_PP = gram(terms_ND, variances.get(self.family, means_N * means_NK[:, 0]))
            value = float(self.losses(linear_NK).sum())
            return Quadratic(parameters_P, value, (self.residuals(means_NK).T @ terms_ND).ravel(), hessian_PP)

    def gradients_by_group(self, parameters_P: Array, group_N: Array) -> Array:
        """The gradients_GP of the loss of each of G groups, given the index of each row's group."""
        linear_NK = self.linear(parameters_P)
        if self.family == "cox":
            shares = _RiskSets(self, linear_NK[:, 0]).gradients_by_row()
        else:
            residuals_NK = self.residuals(means_of(self.family, linear_NK))
            shares = (residual_N * term_N for residual_N in residuals_NK.T for term_N in self.terms_ND.T)
        return np.column_stack([np.bincount(group_N, share_N) for share_N in shares])

    def residuals(self, means_NK: Array) -> Array:
        """The derivatives_NK of each row's loss by its linear predictors."""
        residuals_NK: Array
        if self.family == "multinomial":
            residuals_NK = means_NK[:, 1:] - (self.labels_N[:, None] == 1 + np.arange(self.num_outputs))
        else:
            residuals_NK = means_NK[:, -1:] - self.labels_N[:, None]
        return residuals_NK


def means_of(family: str, linear_NK: Array) -> Array:
    """What a model predicts: the probabilities of all classes, or else one column with a number, a count or a relative
    hazard."""
    means: Array = linear_NK
    if family == "binomial":
        means = expit(np.hstack([-linear_NK, linear_NK]))
    elif family == "multinomial":
        means = softmax(np.pad(linear_NK, ((0, 0), (1, 0))), axis=1)
    elif family != "gaussian":
        means = np.exp(np.minimum(linear_NK, 700))
    return means


def gram(terms_ND: Array, weights_N: Array) -> Array:
    """The weighted sums_DD of the products of each two terms."""
    gram_DD = np.zeros((terms_ND.shape[1],) * 2)
    for start in range(0, len(terms_ND), _BATCH_ROWS):
        batch = slice(start, start + _BATCH_ROWS)
        gram_DD += (terms_ND[batch].T * weights_N[batch]) @ terms_ND[batch]
    return gram_DD


def _multinomial_hessian(terms_ND: Array, means_NK: Array) -> Array:
    num_outputs, num_terms = means_NK.shape[1], terms_ND.shape[1]
    hessian_PP = np.zeros((num_outputs * num_terms,) * 2)
    for start in range(0, len(terms_ND), _BATCH_ROWS):
        batch = slice(start, start + _BATCH_ROWS)
        weighted = (means_NK[batch, :, None] * terms_ND[batch, None, :]).reshape(-1, len(hessian_PP))
        hessian_PP -= weighted.T @ weighted
    for output in range(num_outputs):
        block = slice(output * num_terms, (output + 1) * num_terms)
        hessian_PP[block, block] += gram(terms_ND, means_NK[:, output])
    return hessian_PP


class _RiskSets:
    """Cox's partial likelihood in one stratum. Of m events at one time, the lth leaves l/m of their hazards out of its
    risk set (Efron 1977). T counts the distinct times."""

    def __init__(self, sample: LikelihoodData, linear_N: Array) -> None:
        assert sample.times_N is not None
        self._terms_ND, self._is_event_N = sample.terms_ND, sample.labels_N > 0
        times_T, self._time_N = np.unique(sample.times_N, return_inverse=True)
        self._num_times = len(times_T)
        events_E = np.flatnonzero(self._is_event_N)
        events_E = events_E[np.argsort(self._time_N[events_E], kind="stable")]
        self._time_E = time_E = self._time_N[events_E]
        rank_E = np.arange(len(time_E)) - np.searchsorted(time_E, time_E)
        self._share_E = rank_E / np.bincount(time_E, minlength=self._num_times)[time_E]
        linear_N = linear_N - linear_N.max(initial=-np.inf)
        self._hazards_N = np.exp(linear_N)
        self._totals_E = self._at_risk(self._hazards_N)
        self.losses_N = np.zeros(len(linear_N))
        self.losses_N[events_E] = np.log(self._totals_E) - linear_N[events_E]

    def _at_risk(self, values_N: Array) -> Array:
        """The sum of `values_N` over the risk set of each event."""
        later_T = np.bincount(self._time_N, values_N, self._num_times)[::-1].cumsum()[::-1]
        tied_T = np.bincount(self._time_N, values_N * self._is_event_N, self._num_times)
        sums_E: Array = later_T[self._time_E] - self._share_E * tied_T[self._time_E]
        return sums_E

    def _while_at_risk(self, values_E: Array) -> Array:
        """For each row, the sum of `values_E` over the events, weighted by the row's share of their risk sets."""
        shares_E = values_E / self._totals_E
        earlier_T = np.bincount(self._time_E, shares_E, self._num_times).cumsum()
        tied_T = np.bincount(self._time_E, self._share_E * shares_E, self._num_times)
        sums_N: Array = self._hazards_N * (earlier_T[self._time_N] - self._is_event_N * tied_T[self._time_N])
        return sums_N

    def gradients_by_row(self) -> Iterator[Array]:
        """For each term, minus the score residuals of the rows (Therneau and Grambsch 2000, section 4.5)."""
        expected_N = self._while_at_risk(np.ones(len(self._time_E)))
        num_tied_T = np.bincount(self._time_E, minlength=self._num_times).clip(1)
        for term_N in self._terms_ND.T:
            means_E = self._at_risk(self._hazards_N * term_N) / self._totals_E
            means_T = np.bincount(self._time_E, means_E, self._num_times) / num_tied_T
            observed_N = self._is_event_N * (term_N - means_T[self._time_N])
            yield expected_N * term_N - self._while_at_risk(means_E) - observed_N

    def expand(self, parameters_P: Array) -> Quadratic:
        expected_N = self._while_at_risk(np.ones(len(self._time_E)))
        means_DE = np.array([self._at_risk(self._hazards_N * term_N) for term_N in self._terms_ND.T])
        means_DE /= self._totals_E
        hessian_PP = gram(self._terms_ND, expected_N) - means_DE @ means_DE.T
        gradient_P = (expected_N - self._is_event_N) @ self._terms_ND
        return Quadratic(parameters_P, float(self.losses_N.sum()), gradient_P, hessian_PP)
