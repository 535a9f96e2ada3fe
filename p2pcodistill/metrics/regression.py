"""The metrics of a model that predicts a number."""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.intervals import bootstrap, mean_of
from p2pcodistill.metrics.scores import Scores


def score_numbers(predictions_N: ArrayLike, labels_N: ArrayLike) -> Scores:
    """The root mean squared, mean absolute and mean error in the unit of the labels, and the share of their variance that is
    explained (R²). Raises DataError without rows."""
    labels_N = np.asarray(labels_N, dtype=np.float64)
    if not len(labels_N):
        raise DataError("there are no rows with a label to evaluate on: name other data")
    errors_N, centred_N = np.asarray(predictions_N) - labels_N, labels_N - labels_N.mean()
    counts_NC = np.stack([np.ones_like(errors_N), errors_N**2, centred_N, centred_N**2], axis=1)
    metrics = {
        "rmse": bootstrap(counts_NC, lambda sums: np.sqrt(sums[1] / sums[0])),
        "mae": mean_of(np.abs(errors_N)),
        "mean_error": mean_of(errors_N),
    }
    if labels_N.min() < labels_N.max():
        metrics["r2"] = bootstrap(counts_NC, lambda sums: 1 - sums[1] / (sums[3] - sums[2] ** 2 / sums[0]))
    return Scores(len(labels_N), metrics)


def score_counts(predictions_N: ArrayLike, labels_N: ArrayLike) -> Scores:
    """Those of `score_numbers`, and the mean Poisson deviance, unless a label is negative."""
    scores = score_numbers(predictions_N, labels_N)
    means_N, counts_N = np.asarray(predictions_N), np.asarray(labels_N, float)
    if counts_N.min() < 0:
        return scores
    ratios_N = np.maximum(counts_N, 1e-300) / np.maximum(means_N, 1e-100)
    deviance = mean_of(2 * (counts_N * np.log(np.maximum(ratios_N, 1e-300)) - counts_N + means_N))
    return Scores(scores.num_rows, {**scores.metrics, "poisson_deviance": deviance})
