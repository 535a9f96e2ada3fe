"""The paired difference of losses, and the recommendation that rests on it."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy import stats

from p2pcodistill.metrics.calibration import calibration_curve
from p2pcodistill.metrics.paired import RowLosses, paired_loss_difference
from p2pcodistill.own_model.choice import compare_models


def test_normal_differences_get_students_interval() -> None:
    one, other = np.random.default_rng(0).normal(size=(2, 60))
    found = paired_loss_difference(RowLosses(one), RowLosses(other))
    assert found.error == pytest.approx(stats.sem(one - other))
    assert found.interval == pytest.approx(stats.ttest_rel(one, other).confidence_interval(), abs=0.04)


@pytest.mark.parametrize("num_rows", [15, 200])
def test_equally_good_models_with_skewed_losses_rarely_differ(num_rows: int) -> None:
    random, num_gained = np.random.default_rng(1), 0
    for _ in range(300):
        losses_N = random.exponential(
            size=num_rows
        )  # mostly below their mean, so that this model seems ahead
        interval = paired_loss_difference(RowLosses(losses_N), RowLosses(np.ones(num_rows))).interval
        num_gained += interval is not None and interval[1] < 0
    assert num_gained <= 0.05 * 300


@pytest.mark.parametrize("num_parameters", [1, 20])
def test_cross_validation_seldom_finds_a_gain_over_an_equally_good_model(num_parameters: int) -> None:
    """The lone model is the mean of the other folds. The fixed one is as far from the truth as that is on average."""
    random, num_gained = np.random.default_rng(2), np.zeros(2)
    for _ in range(300):
        rows_FBD = random.normal(size=(10, 10, num_parameters))
        means_F1D = (rows_FBD.sum((0, 1)) - rows_FBD.sum(1, keepdims=True)) / 90
        fixed, lone = (
            RowLosses(((rows_FBD - model) ** 2).sum(2).ravel(), nat=2.0) for model in (90**-0.5, means_F1D)
        )
        num_gained += [
            paired_loss_difference(fixed, lone, num_folds=folds).interval[1] < 0 for folds in (0, 10)
        ]
    assert num_gained[1] <= 0.025 * 300
    assert num_parameters > 1 or num_gained[0] > 0.05 * 300, "taken for held-out rows, they would mislead"


def test_cross_validation_allows_for_what_the_folds_share() -> None:
    """Each model's error mirrors the other's, so that both are equally good."""
    random, num_wrong = np.random.default_rng(2), np.zeros(2)
    for _ in range(300):
        rows_FBD = random.normal(size=(10, 10, 20))
        means_F1D = (rows_FBD.sum((0, 1)) - rows_FBD.sum(1, keepdims=True)) / 90
        one, other = (RowLosses(((rows_FBD - sign * means_F1D) ** 2).sum(2).ravel()) for sign in (1, -1))
        intervals = (
            paired_loss_difference(one, other, num_folds=num_folds).interval for num_folds in (0, 10)
        )
        num_wrong += [low * high > 0 for low, high in intervals]
    assert num_wrong[0] > 0.12 * 300 and num_wrong[1] < 0.07 * 300


def test_rows_of_one_patient_count_once_and_words_by_their_number() -> None:
    losses_N = np.random.default_rng(3).normal(0.2, size=20)
    once = paired_loss_difference(RowLosses(losses_N), RowLosses(0 * losses_N))
    copies = RowLosses(np.repeat(losses_N, 30), groups_N=np.repeat(np.arange(20), 30))
    sums = RowLosses(30 * losses_N, counts_N=np.full(20, 30))
    for rows in (copies, sums):
        found = paired_loss_difference(rows, RowLosses(0 * rows.losses_N))
        assert found.interval == pytest.approx(once.interval) and rows.mean == pytest.approx(once.value)


def test_rows_without_events_give_no_interval() -> None:
    labels_N = np.zeros(80, int)
    low, right = (
        RowLosses.of_classes(np.tile([1 - risk, risk], (80, 1)), labels_N) for risk in (0.001, 0.02)
    )
    assert paired_loss_difference(low, right).interval is None


@pytest.mark.parametrize(
    ("own", "global_", "lone", "recommended"),
    [
        (0.009, 0.384, 0.3, "own"),
        (0.31, 0.3, 0.29, "own"),
        (0.384, 0.009, 0.3, "global"),
        (0.384, 0.4, 0.009, "lone"),
        (math.nan, 0.4, 0.5, "global"),
        (0.4, math.inf, math.nan, "own"),
    ],
)
@pytest.mark.parametrize("num_rows", [7, 25])
def test_another_model_has_to_beat_the_own_one_by_more_than_noise(
    own: float, global_: float, lone: float, recommended: str, num_rows: int
) -> None:
    random = np.random.default_rng(4)
    means = {"own": own, "global": global_, "lone": lone}
    noise = {name: random.gamma(3, size=num_rows) for name in means}
    rows = {name: RowLosses(mean * noise[name] / noise[name].mean()) for name, mean in means.items()}
    assert compare_models(rows, loss_name="squared error").recommended == recommended


def test_without_rows_the_lower_mean_counts_and_without_that_the_own_model() -> None:
    assert compare_models({"own": 0.31, "global": 0.3}, loss_name="loss").recommended == "global"
    assert compare_models({"own": math.nan, "global": math.nan}, loss_name="loss").recommended == "own"


def test_a_rare_outcome_has_a_whole_calibration_curve() -> None:
    random = np.random.default_rng(5)
    risks_N = random.uniform(0, 0.05, 20_000)
    points = calibration_curve(
        np.c_[1 - 2 * risks_N, 2 * risks_N], (random.random(20_000) < risks_N).astype(int)
    )
    predicted, observed, _, high = np.array(points).T
    assert len(points) == 10 and observed == pytest.approx(predicted / 2, abs=0.012)
    assert (high < predicted)[5:].all(), "it shows that the risks are twice too high"
