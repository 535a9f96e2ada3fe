"""The probability from which on a row is called positive."""

from __future__ import annotations

import math

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.intervals import Array
from p2pcodistill.metrics.scores import Estimate, proportion


def chosen_classes(probabilities_NK: Array, threshold: float | None) -> Array:
    """The index of each row's most probable class; or of two, the second if its probability is at least `threshold`."""
    if threshold is None:
        return np.asarray(probabilities_NK.argmax(axis=1))
    return (probabilities_NK[:, 1].astype(np.float64) >= threshold).astype(np.int64)


def threshold_for(sensitivity: float, risks_N: Array, is_positive_N: Array) -> tuple[float, Estimate]:
    """The highest threshold of four digits that finds this share of the positive rows, and the share that it finds.

    Raises DataError without positive rows.
    """
    risks = np.sort(risks_N[is_positive_N].astype(np.float64))[::-1]
    if not len(risks):
        raise DataError(
            "no validation row has the positive class, so they show no sensitivity: name others in --validation"
        )
    lowest = float(risks[max(1, math.ceil(sensitivity * len(risks) - 1e-9)) - 1])
    digits = 3 - math.floor(math.log10(lowest)) if lowest > 1e-300 else 0
    threshold = min(lowest, round(math.floor(lowest * 10.0**digits) / 10.0**digits, digits))
    return threshold, proportion(int((risks >= threshold).sum()), len(risks))
