"""The metrics of classifiers, for one class a row or several labels.

Axes of arrays: N rows, K classes, G groups in which rows are resampled.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.auc import estimate_auc
from p2pcodistill.metrics.calibration import calibration_bins, estimate_calibration_error
from p2pcodistill.metrics.intervals import Array, bootstrap_groups, mean_of, sums_by_group
from p2pcodistill.metrics.scores import Estimate, Scores, proportion
from p2pcodistill.metrics.thresholds import chosen_classes

_MIN_PROBABILITY = 1e-7
_MAX_NAMED = 5


def score_classes(
    probabilities_NK: ArrayLike, labels_N: ArrayLike, classes: Sequence[str], threshold: float | None = None
) -> Scores:
    """The metrics of a model that predicts its `chosen_classes`. Of two classes, the second is the positive one; of more,
    AUC and F1 are the means over the classes (macro). Raises DataError without rows, or for a model that diverged."""
    probabilities_NK, labels_N = _usable(probabilities_NK), np.asarray(labels_N, dtype=np.int64)
    num_rows, predicted_N = len(labels_N), chosen_classes(probabilities_NK, threshold)
    indices = np.arange(len(classes))
    labelled = _Labels(
        probabilities_NK, labels_N[:, None] == indices, predicted_N[:, None] == indices, classes
    )
    metrics = {"accuracy": proportion(int((predicted_N == labels_N).sum()), num_rows)}
    if len(classes) == 2:
        metrics |= labelled.by_class[classes[1]]
        notes = [f"The positive class is {classes[1]!r}."]
    else:
        metrics |= labelled.macro()
        notes = ["AUC and F1 are means over the classes, each against the rest."]
    metrics["balanced_accuracy"] = _mean_of_independent(labelled.each("sensitivity"))
    metrics["log_loss"] = mean_of(
        -np.log(probabilities_NK[np.arange(num_rows), labels_N].clip(_MIN_PROBABILITY))
    )
    metrics["calibration_error"] = estimate_calibration_error(probabilities_NK, labels_N)
    confusion_KK = np.bincount(labels_N * len(classes) + predicted_N, minlength=len(classes) ** 2)
    confusion = {
        name: dict(zip(classes, row, strict=True))
        for name, row in zip(classes, confusion_KK.reshape(len(classes), -1).tolist(), strict=True)
    }
    bins = calibration_bins(probabilities_NK, labels_N)
    return Scores(num_rows, metrics, labelled.by_class, confusion, bins, (*notes, *labelled.notes))


def score_labels(probabilities_NK: ArrayLike, targets_NK: ArrayLike, classes: Sequence[str]) -> Scores:
    """The metrics of a model that predicts every label with a probability of at least one half. `targets_NK` is 1 for the
    labels of a row, and else 0. Raises DataError like `score_classes`."""
    probabilities_NK, is_true_NK = _usable(probabilities_NK), np.asarray(targets_NK) > 0.5
    num_rows, is_predicted_NK = len(is_true_NK), probabilities_NK >= 0.5
    labelled = _Labels(probabilities_NK, is_true_NK, is_predicted_NK, classes)
    likelihoods_NK = np.where(is_true_NK, probabilities_NK, 1 - probabilities_NK).clip(_MIN_PROBABILITY)
    metrics = labelled.macro() | labelled.micro()
    metrics["accuracy"] = proportion(int((is_true_NK == is_predicted_NK).all(axis=1).sum()), num_rows)
    metrics["log_loss"] = mean_of(-np.log(likelihoods_NK).mean(axis=1))
    note = "AUC and F1 are means over the labels. For the accuracy, all labels of a row must be right."
    return Scores(num_rows, metrics, labelled.by_class, notes=(note, *labelled.notes))


def f1_score(num_hits: int, num_mistakes: int) -> Estimate:
    """F1 from the true positives and the false positives and negatives together. It is a function of the share of hits among
    these, and so is its interval."""
    share = proportion(num_hits, num_hits + num_mistakes)
    value, low, high = (2 * end / (1 + end) for end in (share.value, share.low or 0.0, share.high or 0.0))
    return Estimate(value, low, high, share.num_rows)


class _Labels:
    """Each class against the rest."""

    def __init__(
        self, probabilities_NK: Array, is_true_NK: Array, is_predicted_NK: Array, classes: Sequence[str]
    ) -> None:
        self._columns = list(zip(probabilities_NK.T, is_true_NK.T, strict=True))
        self._num_rows = len(is_true_NK)
        self._hits_GK = sums_by_group(is_true_NK & is_predicted_NK)
        self._mistakes_GK = sums_by_group(is_true_NK != is_predicted_NK)
        self.by_class = {
            name: _score_label(*column, is_predicted_N)
            for name, column, is_predicted_N in zip(classes, self._columns, is_predicted_NK.T, strict=True)
        }
        absent = [repr(name) for name, metrics in self.by_class.items() if "sensitivity" not in metrics]
        more = f" and {len(absent) - _MAX_NAMED} more" if len(absent) > _MAX_NAMED else ""
        self.notes = (
            [f"No row has {', '.join(absent[:_MAX_NAMED])}{more}, so some metrics are missing."]
            if absent
            else []
        )

    def each(self, metric: str) -> list[Estimate]:
        return [metrics[metric] for metrics in self.by_class.values() if metric in metrics]

    def macro(self) -> dict[str, Estimate]:
        """The means of AUC and F1 over the classes that have them."""
        metrics = {"auc": auc} if (auc := estimate_auc(self._columns)) else {}
        if not self.each("f1"):
            return metrics
        return metrics | {
            "f1": self._f1_of(self._hits_GK, self._mistakes_GK, _mean_of_independent(self.each("f1")))
        }

    def micro(self) -> dict[str, Estimate]:
        """The F1 of all labels together."""
        if not self.each("f1"):
            return {}
        hits_G1, mistakes_G1 = (
            each_GK.sum(axis=1, keepdims=True) for each_GK in (self._hits_GK, self._mistakes_GK)
        )
        return {
            "micro_f1": self._f1_of(
                hits_G1, mistakes_G1, f1_score(int(hits_G1.sum()), int(mistakes_G1.sum()))
            )
        }

    def _f1_of(self, hits_GK: Array, mistakes_GK: Array, apart: Estimate) -> Estimate:
        """The mean F1 of the columns. The estimate that takes them `apart` misses that a row's mistakes come together, and
        resamples of a few rows hardly vary, so the interval covers both."""

        def mean_f1(sums: Array) -> float:
            hits_K, mistakes_K = sums.reshape(2, -1)
            f1_K = 2 * hits_K / (2 * hits_K + mistakes_K)
            return float(np.nansum(f1_K) / np.isfinite(f1_K).sum())

        resampled = bootstrap_groups(np.hstack([hits_GK, mistakes_GK]), mean_f1, self._num_rows)
        ends = [end for end in (apart.low, apart.high, resampled.low, resampled.high) if end is not None]
        return Estimate(apart.value, min(ends), max(ends), self._num_rows)


def _score_label(probabilities_N: Array, is_true_N: Array, is_predicted_N: Array) -> dict[str, Estimate]:
    num_true, num_predicted = int(is_true_N.sum()), int(is_predicted_N.sum())
    num_hits, num_false = int((is_true_N & is_predicted_N).sum()), len(is_true_N) - num_true
    metrics = {"auc": auc} if (auc := estimate_auc([(probabilities_N, is_true_N)])) else {}
    if num_true or num_predicted:
        metrics["f1"] = f1_score(num_hits, num_true + num_predicted - 2 * num_hits)
    shares = {
        "sensitivity": (num_hits, num_true),
        "specificity": (num_false - num_predicted + num_hits, num_false),
        "precision": (num_hits, num_predicted),
    }
    return metrics | {name: proportion(part, whole) for name, (part, whole) in shares.items() if whole}


def _mean_of_independent(parts: Sequence[Estimate]) -> Estimate:
    """The distances to the ends of the intervals add up in squares (Zou and Donner 2008)."""
    value = sum(part.value for part in parts) / len(parts)
    below = math.hypot(*(part.value - (part.low or 0.0) for part in parts)) / len(parts)
    above = math.hypot(*((part.high or 0.0) - part.value for part in parts)) / len(parts)
    return Estimate(value, value - below, value + above, len(parts) * min(part.num_rows for part in parts))


def _usable(probabilities_NK: ArrayLike) -> Array:
    array_NK = np.asarray(probabilities_NK)
    if not len(array_NK):
        raise DataError("there are no rows with a label to evaluate on: name other data")
    if not np.isfinite(array_NK).all():
        raise DataError("the model's predictions are not finite: train it again, with a lower learning rate")
    return array_NK
