"""The difference between two models' losses on the same rows, with an interval.

Axes of arrays: N rows, U units (rows, or groups of rows that are not independent), K classes, R resamples.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from p2pcodistill.metrics.intervals import Array, resample, sums_by_group

MIN_UNITS = 8
"""Fewer independent rows than this give no interval."""
MIN_EVENTS = 3
"""Nor do rows of which fewer than this are outside the most frequent class: the lower risk would win on each of them."""
_MIN_PROBABILITY = 1e-12
_MIN_ERROR_NATS = 2.0
"""Of a total over cross-validated rows. So a difference of less than about 4 in the log-likelihood never counts."""


@dataclass(frozen=True, slots=True)
class RowLosses:
    """A model's loss on each row, by a proper scoring rule such as the log loss or the squared error."""

    losses_N: Array
    probabilities_NK: Array | None = None
    """Of a classifier, with the true `labels_N`."""
    labels_N: Array | None = None
    groups_N: Array | None = None
    """Equal for rows that are not independent, such as those of one patient."""
    counts_N: Array | None = None
    """If a row's loss is a sum, such as over the words of a sentence: of how many terms."""
    nat: float = 1.0
    """The loss that stands for 1 in the log-likelihood: of a squared error, twice its mean."""

    @classmethod
    def of_classes(cls, probabilities_NK: Array, labels_N: Array, groups_N: Array | None = None) -> RowLosses:
        """The log loss of these predictions."""
        likelihoods_N = probabilities_NK[np.arange(len(labels_N)), labels_N].astype(np.float64)
        return cls(-np.log(likelihoods_N.clip(_MIN_PROBABILITY)), probabilities_NK, labels_N, groups_N)

    @property
    def mean(self) -> float:
        """The loss for each term."""
        total = len(self.losses_N) if self.counts_N is None else self.counts_N.sum()
        return float(np.sum(self.losses_N, dtype=np.float64) / total) if total else math.nan


@dataclass(frozen=True, slots=True)
class Difference:
    """One mean loss minus another, with its standard `error` and its 95 % `interval`, as far as the rows allow these."""

    value: float
    error: float | None = None
    interval: tuple[float, float] | None = None


def paired_loss_difference(one: RowLosses, other: RowLosses, *, num_folds: int = 0) -> Difference:
    """The mean loss of `one` minus that of `other`, both finite and on the same rows.

    A few rows often make up most of such a difference. So the interval is the studentised bootstrap's, which allows for
    skew, and at least the normal one.

    In cross-validation with `num_folds`, each row has also trained the models of the other folds. That about doubles the
    variance, which is corrected as by Nadeau and Bengio (2003). If the models differ in few parameters, their predictions
    may also agree by chance: the variance between the rows then vanishes, while the difference does not. So it has a floor.
    """
    differences_U: Array = np.asarray(one.losses_N, np.float64) - other.losses_N
    counts_U: Array = (
        np.ones(len(differences_U)) if one.counts_N is None else np.asarray(one.counts_N, np.float64)
    )
    if one.groups_N is not None:
        unit_N = np.unique(one.groups_N, return_inverse=True)[1]
        differences_U, counts_U = np.bincount(unit_N, differences_U), np.bincount(unit_N, counts_U)
    num_units, value = len(counts_U), float(differences_U.sum() / counts_U.sum())
    if num_units < 2:
        return Difference(value)
    residuals_U = differences_U - value * counts_U
    spread = float(np.linalg.norm(residuals_U))
    error = spread / float(counts_U.sum()) * math.sqrt(num_units / (num_units - 1))
    if num_folds > 1:
        error *= math.sqrt(1 + num_folds / (num_folds - 1))
        error = math.hypot(error, _MIN_ERROR_NATS * min(one.nat, other.nat) / float(counts_U.sum()))
    if num_units < MIN_UNITS or _num_events(one) < MIN_EVENTS:
        return Difference(value, error)
    lowest, highest = _quantiles_of_t(residuals_U / spread, counts_U) if spread else (0.0, 0.0)
    if not math.isfinite(lowest + highest):
        return Difference(value, error)
    return Difference(value, error, (value - max(highest, 1.96) * error, value - min(lowest, -1.96) * error))


def _num_events(rows: RowLosses) -> int:
    if rows.labels_N is None:
        return len(rows.losses_N)
    return len(rows.labels_N) - int(np.unique(rows.labels_N, return_counts=True)[1].max())


def _quantiles_of_t(residuals_U: Array, counts_U: Array) -> tuple[float, float]:
    """Over resamples: by how many of its standard errors the mean of a resample is off."""
    terms = (residuals_U, counts_U, residuals_U**2, residuals_U * counts_U, counts_U**2)
    residual_R, count_R, square_R, product_R, count_square_R = resample(sums_by_group(np.array(terms).T)).T
    with np.errstate(divide="ignore", invalid="ignore"):
        off_R = residual_R / count_R
        spread_R = np.sqrt((square_R - 2 * off_R * product_R + off_R**2 * count_square_R).clip(0))
        t_R = np.where(spread_R > 1e-6, residual_R / spread_R, np.copysign(np.inf, residual_R))
    lowest, highest = np.quantile(t_R, [0.025, 0.975], method="nearest").tolist()
    return lowest, highest
