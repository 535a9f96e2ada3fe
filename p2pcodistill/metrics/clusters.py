"""Intervals for rows that come in groups, such as the visits of one patient, and so are not independent.

Axes of arrays: N rows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import ArrayLike

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.intervals import Array
from p2pcodistill.metrics.scores import Estimate, Scores

_MAX_PARTS = 30
_RANGES = {
    **dict.fromkeys(("log_loss", "loss", "perplexity", "rmse", "mae", "poisson_deviance"), (0.0, math.inf)),
    "mean_error": (-math.inf, math.inf),
    "r2": (-math.inf, 1.0),
}
"""All other metrics are from 0 to 1."""


def score_groups(
    score: Callable[..., Scores], columns: Sequence[Array], groups_N: ArrayLike, name: str | None
) -> Scores:
    """`score(*columns)`, whose intervals allow for the groups that the rows have in the column `name`.

    The groups are dealt into parts, and the spread of the metrics without each part gives their standard errors (the
    delete-a-group jackknife; Kott 2001). No interval gets narrower than it is for independent rows.
    """
    scores = score(*columns)
    if name is None:
        return scores
    if len(groups_N := np.asarray(groups_N, np.uint64)) != len(columns[0]):
        note = f"Not all rows have a {name!r}, so the intervals take the rows for independent."
        return replace(scores, notes=(*scores.notes, note))
    groups, group_N = np.unique(groups_N, return_inverse=True)
    if len(groups) == len(group_N):
        return scores
    part_N, others = group_N % _MAX_PARTS, []  # the keys of groups are hashes, so their order is random
    for part in range(min(len(groups), _MAX_PARTS) if len(groups) > 1 else 0):
        try:
            others.append(score(*(column[part_N != part] for column in columns)))
        except DataError:  # the rest has nothing to score
            others.append(Scores(0, {}))
    return replace(
        scores,
        metrics=_widened(scores.metrics, [other.metrics for other in others]),
        by_class={
            label: _widened(metrics, [other.by_class.get(label, {}) for other in others])
            for label, metrics in scores.by_class.items()
        },
        calibration=tuple(
            replace(each, observed=replace(each.observed, low=None, high=None)) for each in scores.calibration
        ),
        notes=(*scores.notes, f"The intervals allow for the {len(groups):,} group(s) in {name!r}."),
    )


def _widened(
    metrics: Mapping[str, Estimate], others: Sequence[Mapping[str, Estimate]]
) -> dict[str, Estimate]:
    """A metric that rests on a single part gets no interval."""
    from scipy.special import stdtrit

    widened = {}
    for name, estimate in metrics.items():
        values = np.array([other[name].value if name in other else math.nan for other in others])
        if len(values) < 2 or not np.isfinite(values).all() or estimate.low is None or estimate.high is None:
            widened[name] = replace(estimate, low=None, high=None)
            continue
        half = float(stdtrit(len(values) - 1, 0.975) * math.sqrt((len(values) - 1) * values.var()))
        least, most = _RANGES.get(name, (0.0, 1.0))
        low, high = max(least, estimate.value - half), min(most, estimate.value + half)
        widened[name] = replace(estimate, low=min(low, estimate.low), high=max(high, estimate.high))
    return widened
