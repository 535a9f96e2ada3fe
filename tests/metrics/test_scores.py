"""Metrics agree with scikit-learn, and their intervals hold the truth as often as they claim."""

from __future__ import annotations

import json
from statistics import NormalDist

import numpy as np
import pytest
from sklearn import metrics as reference

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.auc import estimate_auc
from p2pcodistill.metrics.classification import score_classes, score_labels
from p2pcodistill.metrics.intervals import mean_of
from p2pcodistill.metrics.regression import score_numbers
from p2pcodistill.metrics.scores import Scores, proportion


def values_of(scores: Scores, *names: str) -> list[float]:
    for estimate in scores.metrics.values():
        assert estimate.low is not None and estimate.high is not None
        assert estimate.low <= estimate.value <= estimate.high
    return [scores.metrics[name].value for name in names]


@pytest.mark.parametrize("num_classes", [2, 4])
def test_classes(num_classes: int) -> None:
    random = np.random.default_rng(0)
    counts_NK = random.integers(1, 6, (300, num_classes))  # with ties
    probabilities_NK = counts_NK / counts_NK.sum(axis=1, keepdims=True)
    labels_N = np.array([random.choice(num_classes, p=row) for row in probabilities_NK])
    predicted_N, is_binary = probabilities_NK.argmax(axis=1), num_classes == 2

    scores = score_classes(probabilities_NK, labels_N, "abcd"[:num_classes])

    assert values_of(scores, "accuracy", "balanced_accuracy", "f1", "auc", "log_loss") == pytest.approx(
        [
            reference.accuracy_score(labels_N, predicted_N),
            reference.balanced_accuracy_score(labels_N, predicted_N),
            reference.f1_score(labels_N, predicted_N, average="binary" if is_binary else "macro"),
            reference.roc_auc_score(
                labels_N, probabilities_NK[:, 1] if is_binary else probabilities_NK, multi_class="ovr"
            ),
            reference.log_loss(labels_N, probabilities_NK),
        ]
    )
    assert [[*row.values()] for row in scores.confusion.values()] == reference.confusion_matrix(
        labels_N, predicted_N
    ).tolist()
    assert scores.by_class["a"]["specificity"].value == pytest.approx(
        reference.recall_score(labels_N != 0, predicted_N != 0)
    )
    assert sum(part.observed.num_rows for part in scores.calibration) == 300


def test_several_labels() -> None:
    random = np.random.default_rng(0)
    probabilities_NK = random.random((200, 3))
    targets_NK = random.random((200, 3)) < probabilities_NK
    predicted_NK = probabilities_NK >= 0.5
    assert values_of(
        score_labels(probabilities_NK, targets_NK, "abc"), "auc", "f1", "micro_f1", "accuracy"
    ) == pytest.approx(
        [
            reference.roc_auc_score(targets_NK, probabilities_NK),
            reference.f1_score(targets_NK, predicted_NK, average="macro"),
            reference.f1_score(targets_NK, predicted_NK, average="micro"),
            reference.accuracy_score(targets_NK, predicted_NK),
        ]
    )


def test_numbers() -> None:
    labels_N, noise_N = np.random.default_rng(0).normal(100, 10, (2, 200))
    pair = (labels_N, labels_N + noise_N / 50)
    assert values_of(score_numbers(*pair[::-1]), "rmse", "mae", "r2") == pytest.approx(
        [
            reference.root_mean_squared_error(*pair),
            reference.mean_absolute_error(*pair),
            reference.r2_score(*pair),
        ]
    )


def test_the_interval_of_an_auc_holds_the_truth_19_times_in_20() -> None:
    random, truth = np.random.default_rng(0), NormalDist().cdf(1.5 / 2**0.5)
    is_positive_N = np.arange(100) < 25
    estimates = [estimate_auc([(random.normal(1.5 * is_positive_N), is_positive_N)]) for _ in range(600)]
    assert 0.925 < np.mean([each.low <= truth <= each.high for each in estimates]) < 0.975


def test_many_rows_in_groups_have_the_interval_of_single_rows() -> None:
    mean = mean_of(np.sort(np.random.default_rng(0).normal(size=40_000)))
    assert mean.high - mean.low == pytest.approx(2 * 1.96 / 200, rel=0.12)


def test_a_few_rows_say_so_and_prove_no_perfection() -> None:
    assert str(proportion(10, 12)) == "0.833 (0.552 to 0.953; only 12 examples)"
    assert proportion(100, 120).caveat is None
    for classes in ("ab", "abc"):
        labels_N = np.arange(6) % len(classes)
        scores = score_classes(np.eye(len(classes))[labels_N], labels_N, classes)
        for name in ("accuracy", "auc", "f1", "balanced_accuracy"):
            assert scores.metrics[name].value == 1 and scores.metrics[name].low < 0.8
            assert scores.metrics[name].caveat is not None


def test_data_with_one_class_leave_out_what_they_cannot_give() -> None:
    scores = score_classes([[0.2, 0.8]], [1], ["well", "ill"])
    assert {"auc", "specificity"}.isdisjoint(scores.metrics) and "'well'" in scores.notes[-1]
    assert json.loads(json.dumps(scores.as_json(), allow_nan=False))["accuracy"] == 1
    for probabilities_NK in (np.empty((0, 2)), [[np.nan, np.nan]]):
        with pytest.raises(DataError):
            score_classes(probabilities_NK, [1] * len(probabilities_NK), "ab")
