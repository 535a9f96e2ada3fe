"""The ranking of a script's arms by its own metrics, after a dropout, and without a baseline."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from helpers.wording import Naming

from p2pcodistill.assembly.simulation_events import RoundCompleted
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    MetricsLogged,
    TrainingEnded,
    TrainingStarted,
)
from p2pcodistill.own_model.events import HeldOutCounted, ProgressTested
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.main_metric import is_higher_better
from p2pcodistill.report.metric_order import ScriptMetric, find_metric, other_order_lines, unknown_metric_line
from p2pcodistill.report.modes import mode_lines
from p2pcodistill.report.ranking_text import ranking_table
from p2pcodistill.report.reaching import mean_curve
from p2pcodistill.report.summary import summarise
from p2pcodistill.report.table import headline
from p2pcodistill.results.events import OWN, ModelTested

STARTED, ENDED = TrainingStarted(0, 40, 1000, 1, "cpu", "float32"), TrainingEnded(40, True, 0.1, 4.0)


def site(loss: float, accuracy: float, *before: Event) -> SiteHistory:
    tested = ModelTested(OWN, "a", "digest", 100, {"accuracy": accuracy, "error": 1 - accuracy})
    final = Evaluated(40, loss, 0.0, is_loss=True, is_undefined=math.isnan(loss))
    return SiteHistory.of(map(to_record, (STARTED, *before, final, tested, ENDED)))


def runs(name: str, loss: float, *accuracies: float, before: Sequence[Event] = ()) -> list[ArmResult]:
    """One for each seed, with two sites. The arm's kind is its name."""
    return [
        ArmResult(name, name, seed, {each: site(loss, accuracy, *before) for each in "ab"})
        for seed, accuracy in enumerate(accuracies)
    ]


def summary_of(arms: Sequence[ArmResult], metric: str | None = None, **options: Any) -> dict[str, Any]:
    summary = summarise("", arms, 40, has_script=True, order=find_metric(metric or "", arms), **options)
    json.dumps(summary, allow_nan=False)
    return summary


def column(ranking: dict[str, Any], heading: str) -> list[tuple[str, str]]:
    table = ranking_table(ranking)
    return [(row[0], row[table.headings.index(heading)]) for row in table.rows]


ALONE = runs("alone", 1.0, 0.3, 0.3)
OTHERS = [*runs("codistilled", 0.5, 0.2, 0.3), *runs("fedavg", 1.4, 0.4, 0.8)]


@pytest.mark.parametrize(
    ("metric", "cells"),
    [
        ("accuracy", ["0.6000 ± 0.2000", "0.3000 ± 0.0000", "0.2500 ± 0.0500"]),
        ("error", ["0.4000 ± 0.2000", "0.7000 ± 0.0000", "0.7500 ± 0.0500"]),
    ],
)
def test_a_test_metric_orders_the_table_and_recommends_nothing(metric: str, cells: list[str]) -> None:
    ranking = summary_of([*OTHERS, *ALONE], metric)["modes"]
    assert column(ranking, f"test {metric}") == [*zip(("fedavg", "alone", "codistilled"), cells, strict=True)]
    assert ranking["cheapest"] is None and not other_order_lines(ranking)
    assert mode_lines(ranking) == [Naming("recommends no deployment")]


def test_one_line_says_if_the_test_metrics_order_the_arms_otherwise() -> None:
    ranking = summary_of([*OTHERS, *ALONE])["modes"]
    assert ranking["cheapest"] == "codistilled"
    assert ("fedavg", "0.6000 ± 0.2000") in column(ranking, "test accuracy")
    assert other_order_lines(ranking) == [
        Naming("test accuracy", "fedavg, alone, codistilled", "--metric accuracy")
    ]
    assert not other_order_lines(summary_of([*runs("fedavg", 0.5, 0.9, 0.9), *ALONE])["modes"])


def test_a_logged_metric_keeps_its_last_point_and_leaves_the_recommendation() -> None:
    """The validation in `finish` has no accuracy."""
    logged = [MetricsLogged(20, {"accuracy": 0.1}), Evaluated(40, 0.6, 0.0, {"accuracy": 0.7})]
    arms = [*runs("codistilled", 0.5, 0.2, 0.3, before=logged), *ALONE]
    ranking = summary_of(arms, "val_accuracy")["modes"]
    assert column(ranking, "accuracy") == [("codistilled", "0.7000 ± 0.0000†"), ("alone", "–")]
    assert ranking["cheapest"] == "codistilled"
    assert arms[0].sites["a"].of_metric("accuracy").evaluations == [(20, 0.1), (40, 0.7)]
    assert (
        find_metric("accuracy", arms) == find_metric("test_accuracy", arms) == ScriptMetric("accuracy", True)
    )
    assert find_metric("acc", arms) is None
    assert unknown_metric_line("acc", arms, "again") == Naming(
        "accuracy, error, val_loss, val_accuracy", "again"
    )


def test_the_curve_of_a_test_metric_ends_with_the_final_model() -> None:
    undone = ProgressTested(30, {"accuracy": 0.0}), replace(STARTED, start_step=20)
    history = site(
        1.0, 0.9, RoundCompleted(20), ProgressTested(20, {"accuracy": 0.5}), *undone, RoundCompleted(40)
    )
    curve = mean_curve([history.of_metric("accuracy", is_test=True)])
    assert [(of.step, of.num_rounds, of.metrics["accuracy"]) for of in curve] == [(20, 1, 0.5), (40, 2, 0.9)]


def test_a_stored_test_curve_has_its_rounds() -> None:
    history = SiteHistory.read(Path(__file__).with_name("stored-test-curve.jsonl"))
    assert [(step, of.num_rounds) for step, of in history.test_points.items()] == [(10, 1), (20, 2)]
    assert history.test_points[10].metrics["accuracy"] == pytest.approx(0.277, abs=1e-3)


def test_a_site_that_drops_out_of_one_arm_is_left_out_of_all_rows() -> None:
    killed = SiteHistory.of(map(to_record, [STARTED, Evaluated(5, 2.0, 0.0)]))
    arms = [
        ArmResult("fedavg", "fedavg", 0, {"a": site(0.5, 0.1), "b": killed}),
        ArmResult("synchronous", "synchronous", 0, {"a": site(0.5, 0.1), "b": site(8.0, 0.9)}),
        ArmResult("alone", "alone", 0, {"a": site(1.0, 0.1), "b": site(9.0, 0.9)}),
    ]
    ranking = summary_of(arms)["modes"]
    assert {cell for _, cell in column(ranking, "test accuracy")} == {"0.1000"}
    assert [cell for _, cell in column(ranking, "gain")] == ["+50.0%", "+50.0%", "–"]
    assert "leave out site b" in ranking_table(ranking).caption
    arms[1].sites["a"] = killed
    assert "different sites" in ranking_table(summary_of(arms)["modes"]).caption


def test_without_a_baseline_the_arms_are_only_compared_with_each_other() -> None:
    summary = summary_of([*OTHERS, *runs("synchronous", math.inf, 0.1, 0.1)], graphs={"codistilled": None})
    ranking = summary["modes"]
    assert [cell for _, cell in column(ranking, "against the best")] == ["best", "worse", "diverged"]
    assert "gain" not in ranking_table(ranking).headings and not summary["ways"] and not summary["best_way"]
    assert headline(summary) == Naming(
        "no verdict against the local-only baseline", "synchronous is excluded"
    )
    assert other_order_lines(ranking) == [Naming("fedavg, codistilled")]


@pytest.mark.parametrize("is_counted", [True, False])
def test_only_a_site_with_validation_examples_is_advised_to_change_its_metric(is_counted: bool) -> None:
    counted = [HeldOutCounted(30, "row", is_logged=True)] * is_counted
    arms = [arm for name in ("fedavg", "alone") for arm in runs(name, math.nan, 0.5, before=counted)]
    why = summary_of(arms)["ways"][0]["why"]
    assert ("log loss" in why, "no validation examples" in why) == (is_counted, not is_counted)


def test_the_words_of_a_name_give_its_direction() -> None:
    names = "top1_accuracy", "val/AUC", "dice_loss", "error_rate", "bits_per_byte", "power"
    assert [*map(is_higher_better, names)] == [True, True, False, False, False, None]
    assert {*map(is_higher_better, ("cross_entropy", "eval_bits_per_byte", "testLoss", "FID"))} == {False}
