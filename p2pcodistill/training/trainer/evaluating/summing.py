"""Sums the scores of a model across sites. Figures that a few people stand behind are left out; see `regression.thresholds`.

Axes of arrays: K classes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.pooled import Pooled, part_of, pool
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.training.regression.cohort import agree_on_thresholds
from p2pcodistill.training.regression.summing import Array, Summing, add_up

_OF_TWO_CLASSES = ("f1", "precision", "recall")
"""As fractions, these metrics of a site would tell its counts."""


@dataclass(frozen=True, slots=True)
class SummedScores:
    """The `pooled` scores under the members' largest threshold, `min_rows`. They lack the figures that count the rows of
    single classes unless they `have_classes`, and the accuracy unless they `have_accuracy`."""

    pooled: Pooled
    min_rows: int
    have_classes: bool
    have_accuracy: bool


def sum_scores(
    scores: Scores, people_in: Callable[[Array], Array], *, adds: bool, min_rows: int, secret: bytes
) -> Summing[SummedScores]:
    """The scores of all sites, among which are this site's if it `adds`. `people_in` turns its counts of rows into people.

    Raises DataError if there are too few people, and SumAnewError.
    """
    thresholds = yield from agree_on_thresholds(adds, [], min_rows, secret)
    least, size = thresholds.min_rows, len(scores.confusion)
    confusion_KK = np.array([[*row.values()] for row in scores.confusion.values()], int).reshape(size, size)
    rows_K, predicted_K, hits_K = confusion_KK.sum(axis=1), confusion_KK.sum(axis=0), confusion_KK.diagonal()
    # Figures are means over the first cells, so these have to hold after a member has subtracted its own rows.
    averaged = [[scores.num_rows], rows_K, predicted_K]
    counted = [hits_K, rows_K - hits_K, predicted_K - hits_K, [hits_K.sum(), (rows_K - hits_K).sum()]]
    counts = people_in(np.concatenate([*averaged, *counted])) * adds
    subtracts = np.arange(len(counts)) < sum(map(len, averaged))
    verdict = yield from thresholds.judge("cells", counts, subtracts_C=subtracts)
    if verdict.is_few_C[0]:
        raise DataError(
            f"without the largest site, fewer than {least} people are left, which is the largest sums.min_rows of the "
            "members: evaluate on more rows, or with more members"
        )
    have_classes, have_accuracy = not verdict.is_few_C[1:-2].any(), not verdict.is_few_C[-2:].any()

    left_out = set() if have_accuracy else {"accuracy"}
    if size == 2 and not have_classes:
        left_out.update(_OF_TWO_CLASSES)
    # A site's own AUC or C-index ranks the people of one class among the others.
    if size and (people_in(rows_K) >= least).sum() < 2:
        left_out.update(("auc", *_OF_TWO_CLASSES))
    if "c_index" in scores.metrics and people_in(np.array(scores.metrics["c_index"].num_rows)) < least:
        left_out.add("c_index")
    part = part_of(scores, left_out, has_classes=have_classes and have_accuracy)
    (total,) = yield from add_up("scores", np.array(part) * adds)
    return SummedScores(pool(total.tolist()), least, have_classes and have_accuracy, have_accuracy)
