"""Cross-validation over a site's rows, without any sum: the other sites' rows enter by what the last sums have shown of
them.

The terms and the pooled penalty are kept; the parameters are fitted again without each fold.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import numpy as np

from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.training.regression.likelihood import LikelihoodData, means_of
from p2pcodistill.training.regression.summing import Array

NUM_FOLDS = 10
LOSS_NAMES = {"gaussian": "squared error", "poisson": "Poisson deviance", "cox": "partial log loss"}
"""Of the families that have no classes."""


def losses_of(
    sample: LikelihoodData, linear_NK: Array, unit: float, groups_N: Array | None = None
) -> RowLosses:
    """The loss of these predictors on each row. `unit` is that of a number in `sample`."""
    if sample.family not in LOSS_NAMES:
        return RowLosses.of_classes(
            means_of(sample.family, linear_NK), sample.labels_N.astype(np.int64), groups_N
        )
    if sample.family == "cox":
        return RowLosses(sample.losses(linear_NK), groups_N=groups_N)
    deviances_N = 2 * unit**2 * sample.losses(linear_NK)
    return RowLosses(deviances_N, groups_N=groups_N, nat=2 * float(deviances_N.mean()))


def folds_of(sample: LikelihoodData, groups_N: Array | None, *, has_classes: bool) -> Array:
    """The fold of each row. Rows of a group stay together; without groups, each class is dealt evenly."""
    random = np.random.default_rng(0)
    if groups_N is not None:
        groups, group_N = np.unique(groups_N, return_inverse=True)
        return random.permutation(len(groups))[group_N] % NUM_FOLDS
    order_N = np.lexsort((random.random(len(sample)), sample.labels_N * has_classes))
    return np.asarray(np.argsort(order_N) % NUM_FOLDS)


def cross_validate(
    sample: LikelihoodData,
    fold_N: Array,
    fitters: Mapping[str, Callable[[LikelihoodData], Array]],
    max_rows: int,
) -> Iterator[tuple[Array, dict[str, Array]]]:
    """For one fold after the other, until `max_rows` are done: its rows, and their linear predictors by each of `fitters`,
    which make parameters of the other rows."""
    num_done = 0
    for fold in np.unique(fold_N):
        is_out_N = fold_N == fold
        if num_done >= max_rows or is_out_N.all():
            return
        rest, out = sample.take(~is_out_N), sample.take(is_out_N)
        yield np.flatnonzero(is_out_N), {name: out.linear(fit(rest)) for name, fit in fitters.items()}
        num_done += len(out)
