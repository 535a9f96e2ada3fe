"""A verdict says what it rests on, and only advises the lone model if chance is unlikely to explain the gap."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pcodistill.core.telemetry.node_events import GroupExited, GroupJoined
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.own_model.events import HeldOutCounted, StartFingerprinted
from p2pcodistill.report.against_alone import against_alone
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.sample import lone_advice, rows_needed
from p2pcodistill.report.significance import Paired, verdicts
from p2pcodistill.report.terminal.progress import gain_in_words
from p2pcodistill.report.verdict_text import verdict_lines, verdict_table

VALIDATE, SHOWN = HeldOutCounted(15, "row", False), HeldOutCounted(900, "token", True, True)
MEASURED, LOGGED = Evaluated(100, 1.0, 0.0, is_logged=False, validate_loss=1.0), Evaluated(100, 1.0, 0.0)


def history(*events: Any) -> SiteHistory:
    return SiteHistory.of(
        map(to_record, [GroupJoined(), StartFingerprinted(0, "w", "b"), *events, GroupExited(0, None)])
    )


def entry_of(count: int | None, loss: float, seeds: int = 1) -> dict[str, Any]:
    counted = [replace(VALIDATE, count=count)] if count else []
    arms = [
        ArmResult(kind, kind, seed, {"a": history(*counted, replace(LOGGED, val_loss=each))})
        for kind, each in (("codistilled", loss), ("alone", 1.0))
        for seed in range(seeds)
    ]
    return against_alone(arms, "alone")[0]


@pytest.mark.parametrize(
    ("count", "loss", "verdict", "told", "advice"),
    [
        (
            15,
            1.3,
            "tie",
            "remained inconclusive (too few validation examples). The validation set has 15 examples",
            None,
        ),
        (15, 9.0, "worse", "15 examples.", "the local-only baseline"),
        (500, 1.3, "worse", "500 examples.", "the local-only baseline"),
        (
            15,
            0.8,
            "tie",
            "remained inconclusive (too few validation examples). The validation set has 15 examples",
            None,
        ),
        (500, 0.97, "tie", "remained inconclusive (too few validation examples)", None),
        (500, 0.8, "better", "500 examples.", None),
        (10**6, 0.97, "probably better", "With one seed", None),
        (15, 1.0, "tie", "tied. The validation set has 15 examples", None),
        (
            None,
            2.0,
            "worse",
            "num_rows=",
            "the local-only baseline if the validation set has at least 27 examples or tokens",
        ),
    ],
)
def test_the_verdict_and_the_advice_depend_on_the_sample(count, loss, verdict, told, advice) -> None:
    entry = entry_of(count, loss)
    assert (entry["verdict"], lone_advice(entry)) == (verdict, advice)
    assert told in " ".join(verdict_lines([entry], "node"))


def test_seeds_that_agree_do_not_make_up_for_few_rows() -> None:
    few, many = entry_of(15, 1.3, seeds=3), entry_of(500, 1.3, seeds=3)
    assert (few["verdict"], many["verdict"]) == ("tie", "worse")
    assert (
        "too few validation examples" in verdict_lines([few])[-1]
        and "too few" not in verdict_lines([many])[-1]
    )
    columns = [[*column.cells] for column in verdict_table([few, many]).columns]
    assert ["15 examples", "500 examples"] in columns and ["inconclusive", "worse"] in columns


@pytest.mark.parametrize(
    ("losses", "count", "reason"),
    [
        ((0.80, 0.81, 0.79), 15, "too few validation examples"),
        ((0.5, 0.9, 1.0), 5000, "too few seeds"),
        ((0.99, 1.02, 1.0), 15, None),  # more examples would not make so small a gap significant
    ],
)
def test_a_tie_has_its_reason(losses: tuple[float, ...], count: int, reason: str | None) -> None:
    assert verdicts({0: Paired([(loss, 1.0) for loss in losses], count)})[0] == ("tie", reason)


@pytest.mark.parametrize("count", [15, 100, 1000])
def test_chance_seldom_makes_the_lone_one_of_two_equal_models_advised(count: int) -> None:
    together, alone = np.random.default_rng(0).chisquare(1, (2, 2000, count)).mean(2)
    advised = [
        one > other and count >= rows_needed(one, other) for one, other in zip(together, alone, strict=True)
    ]
    assert 0.01 < np.mean(advised) < 0.08


@pytest.mark.parametrize(
    ("events", "count"),
    [
        ([VALIDATE, SHOWN, MEASURED], 15),
        ([VALIDATE, SHOWN, MEASURED, LOGGED], 900),
        ([VALIDATE, MEASURED, LOGGED], 15),
        ([VALIDATE, MEASURED, replace(LOGGED, val_loss=2.0)], None),
        ([VALIDATE, replace(LOGGED, validate_loss=2.0)], None),
        ([VALIDATE, SHOWN, replace(LOGGED, metrics={"num_rows": 7.0})], 7),
    ],
)
def test_the_count_is_that_of_the_validation_whose_loss_is_compared(
    events: list[Any], count: int | None
) -> None:
    found = history(*events).held_out()
    assert (found and found.count) == count


def test_a_stored_log_tells_its_sample() -> None:
    stored = SiteHistory.read(Path(__file__).with_name("stored-sample.jsonl"))
    assert stored.held_out() == VALIDATE
    assert lone_advice(asdict(stored.state.script_compared)) is None
    assert "15 examples" in gain_in_words(stored.state)
