"""Guesses from a curve of validation results whether the metric is a loss, or a score such as an accuracy.

This is the only test available for a metric that the script only logs. A loss that overfits from the first validation on
looks like a score, so `metric_mode` has a better test for validation functions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

MAX_SCORE = 100.0
"""Scores are at most 1, or else they are percentages or decibels."""
_MIN_PERCENT = 10.0
_MIN_CHANGE = 0.005
"""The smallest change that counts, as a fraction of the first value."""
_DIP = 0.1
"""A curve that falls and then rises counts as an overfitting loss if its fall exceeds this fraction of its rise."""


def falls(curve: Iterable[float]) -> bool | None:
    """Return True if the metric has fallen during training, like a loss, and False if it has risen like a score. Return
    None if it has hardly changed, or has risen to values that are unusual for a score."""
    values = [value for value in curve if math.isfinite(value)]
    if not values:
        return None
    first, highest = values[0], max(values)
    least = _MIN_CHANGE * abs(first)
    if first - min(values) > max(least, _DIP * (highest - first)):
        return True
    is_like_score = highest <= 1 or (first > 1 and _MIN_PERCENT < highest <= MAX_SCORE)
    return False if is_like_score and values[-1] - first > least else None
