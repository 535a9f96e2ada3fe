"""Scores from the sum of the sites' parts, against those of the pooled rows."""

import numpy as np
import pytest

from p2pcodistill.metrics.classification import score_classes
from p2pcodistill.metrics.pooled import part_of, pool
from p2pcodistill.metrics.regression import score_numbers

SITES = (slice(0, 30), slice(30, 400), slice(400, 900))


def pooled_and_true(score):
    return pool(np.sum([part_of(score(rows)) for rows in SITES], axis=0).tolist()), score(slice(None))


@pytest.mark.parametrize("classes", ["ab", "abcd"])
def test_a_classifier_has_the_figures_of_the_pooled_rows_also_if_a_site_has_one_class(classes):
    chance = np.random.default_rng(0)
    probabilities_NK = chance.dirichlet([0.5] * len(classes), 900)
    labels_N = (probabilities_NK.cumsum(1) < chance.random((900, 1))).sum(1)
    labels_N[:30] = 0
    pooled, true = pooled_and_true(
        lambda rows: score_classes(probabilities_NK[rows], labels_N[rows], classes)
    )
    assert pooled.within_sites == ("auc",) and pooled.metrics["auc"].num_rows == 870
    assert pooled.metrics.keys() == true.metrics.keys() - {"calibration_error"}
    for name in pooled.metrics.keys() - {"auc"}:
        assert pooled.metrics[name].value == pytest.approx(true.metrics[name].value), name
    assert pooled.metrics["accuracy"] == true.metrics["accuracy"]


def test_errors_and_their_intervals_are_those_of_the_pooled_rows():
    predictions_N, labels_N = np.random.default_rng(0).normal(size=(2, 900))
    pooled, true = pooled_and_true(lambda rows: score_numbers(predictions_N[rows], labels_N[rows]))
    for name in ("rmse", "mae", "mean_error"):
        found, expected = pooled.metrics[name], true.metrics[name]
        assert found.value == pytest.approx(expected.value)
        assert found.high - found.low == pytest.approx(expected.high - expected.low, rel=0.15)
