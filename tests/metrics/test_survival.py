"""The C-index, and the threshold for a sensitivity."""

from __future__ import annotations

import numpy as np
import pytest

from p2pcodistill.errors import DataError
from p2pcodistill.metrics.survival import estimate_concordance, score_survival
from p2pcodistill.metrics.thresholds import threshold_for


def rows(num_rows: int, seed: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """With ties in both hazards and times."""
    random = np.random.default_rng(seed)
    hazards = random.normal(size=num_rows).round(1)
    times, ends = np.ceil(random.exponential(10 * np.exp(-hazards))), random.integers(1, 30, num_rows)
    return hazards, np.minimum(times, ends), times <= ends


@pytest.mark.parametrize("num_rows", [5, 300])
def test_the_c_index_is_that_of_all_pairs(num_rows: int) -> None:
    hazards, times, events = rows(num_rows, 0)
    is_first = events[:, None] & ((times[:, None] < times) | ((times[:, None] == times) & ~events))
    expected = (np.sign(hazards[:, None] - hazards)[is_first].mean() + 1) / 2
    assert score_survival(hazards, times, events).metrics["c_index"].value == pytest.approx(expected)


def test_its_interval_holds_the_truth_nineteen_times_in_twenty() -> None:
    truth = estimate_concordance(*rows(50_000, 1000)).value
    estimates = [estimate_concordance(*rows(150, seed)) for seed in range(300)]
    assert 0.91 < np.mean([each.low < truth < each.high for each in estimates]) < 0.98


def test_there_is_none_without_events() -> None:
    with pytest.raises(DataError, match="no C-index"):
        score_survival(np.arange(3.0), np.arange(3.0), np.zeros(3, bool))


@pytest.mark.parametrize("sensitivity", [0.001, 0.7, 0.9, 1.0])
def test_the_threshold_is_the_highest_that_reaches_the_sensitivity(sensitivity: float) -> None:
    risks = np.random.default_rng(0).random(200) ** 4
    threshold, reached = threshold_for(sensitivity, risks, np.arange(200) < 100)
    assert reached.value == (risks[:100] >= threshold).mean() == max(0.01, sensitivity)
    assert threshold == float(f"{threshold:.4g}")
