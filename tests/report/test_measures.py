"""Measures of predictions: calculated by hand, and their general properties."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.metrics.calibration import calibration_error
from p2pcodistill.simulation.report.measures import Probabilities, churn, diversity


def binary(*clicks: float) -> Probabilities:
    return np.array([[1 - p, p] for p in clicks], np.float32)


@st.composite
def two_models(draw: st.DrawFn) -> tuple[Probabilities, Probabilities]:
    shape = draw(st.tuples(st.just(2), st.integers(1, 6), st.integers(2, 5)))
    rng = np.random.default_rng(draw(st.integers(0, 1000)))
    first, second = rng.dirichlet(np.ones(shape[2]), shape[:2])
    return first, second


# --- two models --------------------------------------------------------------------------------------------------


def test_churn_of_two_classes_is_the_mean_absolute_difference_of_the_positive_one() -> None:
    assert churn(binary(0.1, 0.5, 0.9), binary(0.2, 0.5, 0.7)) == pytest.approx(0.1)


def test_churn_of_more_classes_is_half_the_l1_distance() -> None:
    first = np.array([[1.0, 0, 0], [0.2, 0.3, 0.5]])
    second = np.array([[0, 1.0, 0], [0.3, 0.3, 0.4]])
    assert churn(first, second) == pytest.approx((1 + 0.1) / 2)


@given(two_models())
def test_churn_is_symmetric_bounded_and_0_between_a_model_and_itself(
    models: tuple[Probabilities, Probabilities],
) -> None:
    first, second = models
    assert churn(first, second) == pytest.approx(churn(second, first))
    assert 0 <= churn(first, second) <= 1
    assert churn(first, first) == 0


def test_diversity_is_the_mean_churn_over_all_pairs() -> None:
    assert diversity([binary(0.1), binary(0.2), binary(0.4)]) == pytest.approx((0.1 + 0.3 + 0.2) / 3)


def test_predictions_of_other_examples_are_not_compared() -> None:
    with pytest.raises(ValueError, match=r"the shapes \(2, 2\) and \(1, 2\)"):
        churn(binary(0.1, 0.2), binary(0.1))
    with pytest.raises(ValueError, match="at least two models"):
        diversity([binary(0.1)])


# --- one model ---------------------------------------------------------------------------------------------------


def test_calibration_of_two_classes_is_of_the_positive_one() -> None:
    # Two bins: 0.1 and 0.3 with one click of two, 0.9 with a click.
    probabilities, labels = binary(0.1, 0.3, 0.9), np.array([0, 1, 1])
    expected = (2 * abs(0.2 - 0.5) + 1 * abs(0.9 - 1)) / 3
    assert calibration_error(probabilities, labels, num_bins=2) == pytest.approx(expected)


def test_calibration_of_more_classes_is_of_the_most_likely_one() -> None:
    probabilities = np.array([[0.6, 0.2, 0.2], [0.1, 0.1, 0.8]])
    assert calibration_error(probabilities, np.array([0, 0]), num_bins=10) == pytest.approx((0.4 + 0.8) / 2)


def test_certainty_falls_into_the_last_bin() -> None:
    assert calibration_error(binary(1.0, 1.0), np.array([1, 0]), num_bins=5) == pytest.approx(0.5)


def test_a_model_that_says_true_probabilities_is_calibrated_and_a_confident_one_is_not() -> None:
    rng = np.random.default_rng(0)
    truth_N = rng.random(40_000)
    labels_N = (rng.random(40_000) < truth_N).astype(int)
    assert calibration_error(binary(*truth_N), labels_N) < 0.01
    assert calibration_error(binary(*truth_N.round()), labels_N) > 0.2
