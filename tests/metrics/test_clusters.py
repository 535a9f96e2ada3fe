"""Intervals that allow for groups of rows."""

from functools import partial

import numpy as np
import pytest

from p2pcodistill.metrics.classification import score_classes
from p2pcodistill.metrics.clusters import score_groups

SCORE = partial(score_classes, classes=("no", "yes"))


def rows(num_rows: int) -> tuple[np.ndarray, np.ndarray]:
    random = np.random.default_rng(0)
    risk_N = random.random(num_rows)
    return np.column_stack([1 - risk_N, risk_N]), (random.random(num_rows) < risk_N).astype(int)


def test_copies_of_a_patients_row_narrow_no_interval() -> None:
    once = SCORE(*rows(90)).metrics
    columns = [column.repeat(16, axis=0) for column in rows(90)]
    grouped = score_groups(SCORE, columns, np.arange(90).repeat(16), "patient").metrics
    for name in ("accuracy", "auc", "sensitivity", "log_loss"):
        assert grouped[name].high - grouped[name].low == pytest.approx(
            once[name].high - once[name].low, rel=0.35
        )


def test_single_rows_keep_their_intervals_and_one_group_has_none() -> None:
    assert score_groups(SCORE, rows(40), np.arange(40), "patient") == SCORE(*rows(40))
    assert score_groups(SCORE, rows(40), np.zeros(40), "patient").metrics["accuracy"].low is None
