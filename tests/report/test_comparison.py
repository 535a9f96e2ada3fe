"""Comparisons in words: nothing is rounded away or left out."""

from __future__ import annotations

import io
import json
import math
from dataclasses import replace
from functools import partial

import numpy as np
from helpers.wording import Naming
from rich.console import Console

from p2pcodistill.report.reaching import Point
from p2pcodistill.simulation.report.arm_figures import ArmFigures, Predicted
from p2pcodistill.simulation.report.claim_config import ClaimConfig, MeasureName
from p2pcodistill.simulation.report.comparison import (
    ArmComparison,
    arms_table,
    claims_table,
    compare,
    markdown,
)


def arm(name: str, *losses: float, num_bytes: int = 0, passes: float | None = None) -> ArmFigures:
    metrics = {} if passes is None else {"data_passes": passes}
    curves = {
        seed: [Point(50, 9.0, 5.0, 0, {}), Point(100, loss, 10.0, num_bytes, metrics)]
        for seed, loss in enumerate(losses)
    }
    sent = dict.fromkeys(curves, num_bytes)
    return ArmFigures(name, "alone", curves, {seed: {} for seed in curves}, num_bytes_sent=sent)


CLAIMS = [
    ClaimConfig(
        text="It is better | much",
        source="Them, Fig. 1",
        arm="ours",
        measure="loss-difference",
        against=("theirs", "third"),
        at_most=-0.5,
    ),
    ClaimConfig(
        text="It is quick",
        arm="third",
        measure="steps-ratio",
        against=("ours",),
        at_most=0.5,
        beyond_spread=True,
    ),
    ClaimConfig(text="It is calm", arm="ours", measure="churn"),
]


def example() -> ArmComparison:
    arms = [arm("ours", 1.0, 1.2, num_bytes=2_500_000), arm("theirs", 2.0, 2.0), arm("third", 3.0, math.nan)]
    return compare({of.name: of for of in arms}, CLAIMS)


def test_differences_are_to_the_strongest_of_those_that_claims_name() -> None:
    comparison = example()
    assert comparison.baseline == "ours", "the second claim compares with it"
    differences = {row.name: row.difference for row in comparison.rows}
    assert differences["ours"] is None
    assert differences["theirs"] is not None
    assert round(differences["theirs"].mean, 6) == 0.9
    assert differences["third"] is None, "it diverged under a seed"


def test_a_terminal_shows_all_of_it() -> None:
    stream = io.StringIO()
    console = Console(file=stream, width=120)
    console.print(claims_table(example()), arms_table(example()))
    shown = stream.getvalue()
    for text in (
        "It is better",
        "-0.900 ± 0.100",
        "at most -0.5",
        "reproduced",
        "cannot be determined",
        "2.5 MB",
        "minus ours",
    ):
        assert text in shown, shown


def test_markdown_is_whole_tables() -> None:
    text = markdown(example(), heading="`pair`", facts=["two seeds", "3 min"])
    assert text.startswith("## `pair`\n\n- two seeds\n- 3 min\n")
    claims, arms = (part.splitlines() for part in text.split("\n\n")[2:4])
    assert [line.replace("\\|", "").count("|") for line in claims] == [6] * 5
    assert [line.count("|") for line in arms] == [7] * 5
    assert "It is better \\| much (loss difference of ours against theirs)" in text
    assert "| Them, Fig. 1 |" in text


def test_how_often_the_data_was_read_is_shown_where_it_is_known() -> None:
    arms = [arm("ours", 1.0, passes=0.023), arm("server", 2.0, passes=0.0), arm("theirs", 2.0)]
    text = markdown(compare({of.name: of for of in arms}), heading="pair", facts=[])
    assert "| steps | data passes | seconds |" in text
    assert [row.split(" | ")[4] for row in text.splitlines() if "| 100 |" in row] == ["0.02", "–", "–"]
    assert "data passes" not in markdown(example(), heading="pair", facts=[])


def measured(*measures: MeasureName) -> ArmComparison:
    """Two arms under three seeds, of which only `ours` has left predictions, of a single site."""
    predictions = {
        seed: {"berlin": partial(Predicted, np.array([[1 - click, click]]), np.array([1]))}
        for seed, click in enumerate((0.1, 0.2, 0.4))
    }
    ours = replace(arm("ours", 1.0, 1.0, 1.0), predictions=predictions)
    return compare({"ours": ours, "theirs": arm("theirs", 2.0, 2.0, 2.0)}, measures=measures)


def test_each_measure_that_an_arm_has_gets_a_column() -> None:
    comparison = measured("churn", "diversity", "final-loss")
    lines = markdown(comparison, heading="pair", facts=[]).splitlines()
    headings, _, ours, theirs = (line.strip("| ").split(" | ") for line in lines if line.startswith("|"))
    assert headings[:5] == ["arm", "final held-out loss", "difference", "churn", "steps"]
    assert (ours[3], theirs[3]) == ("0.2000 ± 0.1000", "–")
    stream = io.StringIO()
    Console(file=stream, width=120).print(arms_table(comparison))
    assert "churn" in stream.getvalue() and "0.2000 ± 0.1000" in stream.getvalue()
    assert "diversity" not in stream.getvalue(), "a single site has none"
    record = json.loads(json.dumps(comparison.to_record(), allow_nan=False))["measured"]
    assert list(record) == ["churn", "diversity", "final-loss"]
    assert list(record["churn"]) == ["ours"] and record["diversity"] == {}


def test_without_measures_there_are_no_further_columns() -> None:
    for comparison in (measured(), measured("diversity")):
        assert "| difference | steps |" in markdown(comparison, heading="pair", facts=[])


def test_the_record_is_json() -> None:
    record = json.loads(json.dumps(example().to_record(), allow_nan=False))
    assert [claim["verdict"] for claim in record["claims"]] == ["reproduced", "contradicted", None]
    assert record["claims"][1]["never"] == ["0", "1"], "one diverged, the other ended too high"
    assert record["claims"][2]["why"] == Naming("ours", "no predictions")
    assert record["arms"][2]["final_loss"] is None


def test_classifiers_are_compared_by_accuracy_first() -> None:
    curves = {seed: [Point(100, 1.0, 10.0, 0, {"accuracy": share})] for seed, share in enumerate((0.6, 0.7))}
    ours = ArmFigures("ours", "alone", curves, {seed: {} for seed in curves})
    table = arms_table(compare({"ours": ours, "theirs": arm("theirs", 2.0)}))
    assert (table.columns[1].heading, table.columns[1].cells) == ("accuracy", ["65.0% ± 5.0", "–"])
    assert "accuracy" not in arms_table(example()).markdown()
