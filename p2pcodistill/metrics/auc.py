"""The area under the ROC curve: the probability that a positive row gets a higher score than a negative one."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np

from p2pcodistill.metrics.intervals import Array
from p2pcodistill.metrics.scores import Estimate, on_log_odds


def estimate_auc(columns: Iterable[tuple[Array, Array]]) -> Estimate | None:
    """The mean AUC of several (scores_N, is_positive_N) for the same rows, as of each class against the rest.

    Equal scores count half (Mann and Whitney 1947). Those without rows of both kinds are left out; None if all are. The
    interval is that of DeLong et al. (1988), on the scale of log odds.
    """
    areas, num_rarer, influence_N = [], 0, np.zeros(())
    for scores_N, is_positive_N in columns:
        num_positive = int(is_positive_N.sum())
        num_negative = len(scores_N) - num_positive
        if num_positive and num_negative:
            placements_N = _placements(scores_N, is_positive_N)
            areas.append(float(placements_N[is_positive_N].mean()))
            divisors = [math.sqrt(count * max(1, count - 1)) for count in (num_positive, num_negative)]
            influence_N = influence_N + (placements_N - areas[-1]) / np.where(is_positive_N, *divisors)
            num_rarer += min(num_positive, num_negative)
    if not areas:
        return None
    area, num_rows = sum(areas) / len(areas), min(num_rarer, len(influence_N))
    return on_log_odds(area, float(np.linalg.norm(influence_N)) / len(areas), num_rows)


def _placements(scores_N: Array, is_positive_N: Array) -> Array:
    """For each row, the share of the rows of the other kind with which it is in the right order."""
    _, place_N = np.unique(scores_N, return_inverse=True)
    positive, negative = (
        np.bincount(place_N, kind_N) / kind_N.sum() for kind_N in (is_positive_N, ~is_positive_N)
    )
    negative_below, positive_above = negative.cumsum() - negative / 2, 1 - positive.cumsum() + positive / 2
    placements_N: Array = np.where(is_positive_N, negative_below[place_N], positive_above[place_N]).round(12)
    return placements_N
