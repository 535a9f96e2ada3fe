"""Whether a classifier is as sure as it is right.

Axes of arrays: N examples; C >= 2 classes. In a binary task, the second class is the positive one.
"""

from __future__ import annotations

import math

import numpy as np

from p2pcodistill.metrics.intervals import Array, groups_of, resample
from p2pcodistill.metrics.scores import CalibrationBin, Estimate, proportion

_NUM_BINS = 15
_NUM_SHOWN_BINS = 5
_MAX_POINTS, _MIN_POINT_ROWS = 10, 30


def calibration_error(probabilities_NC: Array, labels_N: Array, *, num_bins: int = _NUM_BINS) -> float:
    """The expected calibration error over bins of equal width, from 0 to 1 (Guo et al. 2017, section 2).

    Examples are binned by a predicted probability, and each bin counts by how far its mean prediction is from the observed
    frequency. With two classes, these are the probability of the positive one, and how often it was the label; with more,
    the probability of the most likely class, and how often it was right. NaN for a model that diverged.
    """
    if not np.isfinite(probabilities_NC).all():
        return math.nan
    confidence_N, outcome_N, bins_N = _binned(probabilities_NC, labels_N, num_bins)
    return float(np.abs(np.bincount(bins_N, confidence_N - outcome_N)).sum() / len(labels_N))


def estimate_calibration_error(probabilities_NC: Array, labels_N: Array) -> Estimate:
    """`calibration_error` with an interval. Noise in the bins only ever adds to the error, so the interval reaches to both
    sides by as much as all bins together move between resamples."""
    confidence_N, outcome_N, bins_N = _binned(probabilities_NC, labels_N, _NUM_BINS)
    group_N = groups_of(len(labels_N))
    num_cells = (int(group_N.max()) + 1) * _NUM_BINS
    excess = np.bincount(group_N * _NUM_BINS + bins_N, confidence_N - outcome_N, num_cells)
    excess_GB = excess.reshape(-1, _NUM_BINS) / len(labels_N)
    value = float(np.abs(excess_GB.sum(axis=0)).sum())
    reach = float(np.quantile(np.abs(resample(excess_GB) - excess_GB.sum(axis=0)).sum(axis=1), 0.95))
    if len(labels_N) < 2:
        return Estimate(value, None, None, len(labels_N))
    return Estimate(value, max(0.0, value - reach), min(1.0, value + reach), len(labels_N))


def calibration_bins(probabilities_NC: Array, labels_N: Array) -> tuple[CalibrationBin, ...]:
    """The points of a reliability diagram, for a few ranges of the probability."""
    return _points(*_binned(probabilities_NC, labels_N, _NUM_SHOWN_BINS))


def _points(confidence_N: Array, outcome_N: Array, bins_N: Array) -> tuple[CalibrationBin, ...]:
    return tuple(
        CalibrationBin(
            float(confidence_N[is_in_N].mean()), proportion(int(outcome_N[is_in_N].sum()), int(is_in_N.sum()))
        )
        for is_in_N in (bins_N == index for index in np.unique(bins_N))
    )


def calibration_curve(probabilities_NC: Array, labels_N: Array) -> list[list[float]]:
    """The points of a calibration plot: the mean prediction, the observed share, and the ends of its interval.

    Each has about as many rows, so that a rare outcome gets as many points as a common one. Few rows give none.
    """
    confidence_N, outcome_N, _ = _binned(probabilities_NC, labels_N, 1)
    num_points = min(_MAX_POINTS, len(labels_N) // _MIN_POINT_ROWS)
    if num_points < 2:
        return []
    bins_N = np.searchsorted(np.quantile(confidence_N, np.arange(1, num_points) / num_points), confidence_N)
    return [
        [each.predicted, each.observed.value, each.observed.low or 0.0, each.observed.high or 0.0]
        for each in _points(confidence_N, outcome_N, bins_N)
    ]


def _binned(probabilities_NC: Array, labels_N: Array, num_bins: int) -> tuple[Array, Array, Array]:
    """Each example's predicted probability, whether that came true, and its bin."""
    if probabilities_NC.shape[1] == 2:
        confidence_N, outcome_N = probabilities_NC[:, 1], labels_N == 1
    else:
        confidence_N, outcome_N = probabilities_NC.max(axis=1), probabilities_NC.argmax(axis=1) == labels_N
    bins_N = np.minimum((confidence_N * num_bins).astype(np.int64), num_bins - 1)
    return confidence_N.astype(np.float64), outcome_N, bins_N
