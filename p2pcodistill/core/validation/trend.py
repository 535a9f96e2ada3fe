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
"""A share of the figure."""
_DIP = 0.1
"""A loss that overfits has first fallen by this share of its later rise."""


def falls(curve: Iterable[float]) -> bool | None:
    """Whether the figure has fallen as the model learnt; None if it has hardly moved, or has risen unlike any score."""
    values = [value for value in curve if math.isfinite(value)]
    if not values:
        return None
    first, highest = values[0], max(values)
    least = _MIN_CHANGE * abs(first)
    if first - min(values) > max(least, _DIP * (highest - first)):
        return True
    is_like_score = highest <= 1 or (first > 1 and _MIN_PERCENT < highest <= MAX_SCORE)
    return False if is_like_score and values[-1] - first > least else None
