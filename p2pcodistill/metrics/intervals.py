"""Bootstrap intervals for metrics that follow from sums over rows, in a time that grows linearly with the rows.

Axes of arrays: N rows, G groups of rows, C sums, R resamples.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pcodistill.metrics.scores import Estimate

Array: TypeAlias = NDArray[Any]
_NUM_RESAMPLES = 1000
_MAX_GROUPS = 2000
"""More rows than this are resampled in random groups, whose sums vary as those of their rows do."""


def groups_of(num_rows: int) -> NDArray[np.int64]:
    """The group in which each row is resampled. Like the resamples, this is the same at every call."""
    return np.random.default_rng(0).permutation(num_rows) % _MAX_GROUPS


def sums_by_group(counts_NC: Array) -> Array:
    """The sums_GC over the rows in each of the `groups_of`."""
    group_N = groups_of(len(counts_NC))
    return np.stack([np.bincount(group_N, column_N) for column_N in counts_NC.T], axis=1)


def resample(sums_GC: Array) -> Array:
    """The sums_RC over groups that are drawn with replacement."""
    sums_RC: Array = _draws(len(sums_GC)).astype(np.float64) @ sums_GC
    return sums_RC


@functools.lru_cache(maxsize=2)
def _draws(num_groups: int) -> Array:
    draws_RG = np.random.default_rng(1).multinomial(num_groups, [1 / num_groups] * num_groups, _NUM_RESAMPLES)
    return draws_RG.astype(np.int16)


def bootstrap(counts_NC: ArrayLike, statistic: Callable[[Array], float]) -> Estimate:
    """A `statistic` of the sums of `counts_NC` over the rows, with its percentile interval.

    For an F1 of entities, a row has the true positives, false positives and false negatives of a sentence. The statistic
    may be NaN where it is undefined.
    """
    counts_NC = np.asarray(counts_NC, dtype=np.float64)
    return bootstrap_groups(sums_by_group(counts_NC), statistic, len(counts_NC))


def bootstrap_groups(sums_GC: Array, statistic: Callable[[Array], float], num_rows: int) -> Estimate:
    """Like `bootstrap`, for counts that are already `sums_by_group`."""
    with np.errstate(divide="ignore", invalid="ignore"):
        value = float(statistic(sums_GC.sum(axis=0)))
        values_R = np.array([statistic(sums_C) for sums_C in resample(sums_GC)])
    values_R = values_R[np.isfinite(values_R)]
    if num_rows < 2 or not len(values_R) or not math.isfinite(value):
        return Estimate(value, None, None, num_rows)
    low, high = np.quantile(values_R, [0.025, 0.975]).tolist()
    return Estimate(value, min(low, value), max(high, value), num_rows)


def mean_of(values_N: ArrayLike) -> Estimate:
    """The mean of a figure that each row has, such as its loss."""
    values_N = np.asarray(values_N, dtype=np.float64)
    return bootstrap(np.stack([values_N, np.ones_like(values_N)], axis=1), lambda sums: sums[0] / sums[1])
