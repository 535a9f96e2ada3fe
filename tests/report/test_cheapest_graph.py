"""The table of graphs, and the choice among them."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest
from helpers.wording import Naming

from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TimeSpent, TrainingEnded, TrainingStarted
from p2pcodistill.own_model.events import StartFingerprinted
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.graphs import compare_graphs, graph_lines
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.ranking_text import ranking_table


class Sent(SiteHistory):
    """A history whose bytes are simply given."""

    num_bytes_sent = 0


def site(loss: float, num_bytes: int, seconds: float) -> SiteHistory:
    events = (
        TrainingStarted(0, 10, 1000, 1, "cpu", "float32"),
        Evaluated(10, loss, 0.1),
        TrainingEnded(10, True, 0.1, seconds),
    )
    history = Sent.of(map(to_record, events))
    history.num_bytes_sent = num_bytes
    return history


def runs(name: str, num_bytes: int, *of_seeds: Sequence[float]) -> list[ArmResult]:
    """Under each seed, the losses of the sites `a` and `b`. The latter sends three times as much, and takes longer."""
    kind = "alone" if name == "alone" else "codistilled"
    return [
        ArmResult(name, kind, seed, {"a": site(a, num_bytes, 4.0), "b": site(b, 3 * num_bytes, 6.0)})
        for seed, (a, b) in enumerate(of_seeds)
    ]


def compared(*arms: list[ArmResult], **options: Any) -> dict[str, Any]:
    """Alone, `a` ends at 1 and `b` at 10."""
    lone = runs("alone", 0, *[(1.0, 10.0)] * len(arms[0]))
    results = [*lone, *(run for arm in arms for run in arm)]
    found = compare_graphs(results, dict.fromkeys(arm[0].name for arm in arms), "alone", **options)
    assert found is not None
    assert json.loads(json.dumps(found, allow_nan=False)) == found
    return found


def against_best(found: Mapping[str, Any]) -> list[str]:
    return [row["against_best"] for row in found["arms"]]


def test_a_row_has_the_gain_the_worst_site_the_bytes_and_the_time() -> None:
    found = compared(
        runs("full", 3000, (0.7, 9.0)), runs("ring", 2000, (0.72, 9.0)), runs("star", 1000, (0.9, 9.8))
    )
    assert ranking_table(found).rows == [
        ("full", "+20.0%", "+10.0% (b)", "4.850", "6.0 kB", "9.0 kB", "6.0 s", "best"),
        ("ring", "+19.0%", "+10.0% (b)", "4.860", "4.0 kB", "6.0 kB", "6.0 s", "tie"),
        ("star", "+6.0%", "+2.0% (b)", "5.350", "2.0 kB", "3.0 kB", "6.0 s", "probably worse"),
        ("alone", "–", "–", "5.500", "–", "–", "6.0 s", "–"),
    ]
    (choice,) = graph_lines(found)
    assert choice == Naming("Provisional", "1 seed", "recommended graph is ring", "full", "67% of the bytes")


def test_the_busiest_site_decides_between_graphs_that_send_about_as_much() -> None:
    star, (ring,) = runs("star", 1000, (0.8, 8.0)), runs("ring", 0, (0.8, 8.0))
    for num_bytes, cheapest in ((2020, "ring"), (2500, "star")):
        even = replace(ring, sites={"a": site(0.8, num_bytes, 1.0), "b": site(8.0, num_bytes, 1.0)})
        assert compared(star, [even])["cheapest"] == cheapest


def test_seeds_tell_a_small_steady_gap_from_a_large_one_that_is_chance() -> None:
    found = compared(
        runs("full", 3, (0.80, 8.0), (0.70, 7.0), (0.90, 9.0)),
        runs("steady", 1, (0.808, 8.08), (0.707, 7.07), (0.9095, 9.095)),
        runs("shaky", 2, (0.95, 9.5), (0.80, 8.0), (0.75, 7.5)),
    )
    assert against_best(found) == ["best", "worse", "tie"]
    assert found["cheapest"] == "shaky"
    assert ranking_table(found).rows[0][1] == "+20.0% ± 10.0"


def test_an_arm_with_a_high_loss_does_not_hide_the_gap_between_two_others() -> None:
    """These are the mean losses of three training modes on digits."""
    losses = {"poor": (0.605, 0.447, 0.521), "best": (0.232, 0.176, 0.191), "next": (0.273, 0.232, 0.237)}
    found = compared(*(runs(name, 1, *((loss, 10 * loss) for loss in of)) for name, of in losses.items()))
    assert against_best(found) == ["worse", "best", "worse"]


def test_a_large_gap_that_the_seeds_leave_open_does_not_make_the_cheaper_graph_as_good() -> None:
    found = compared(runs("full", 2, *[(0.6, 6.0)] * 3), runs("ring", 1, (0.6, 6.0), (0.7, 7.0), (0.9, 9.0)))
    assert (against_best(found), found["cheapest"]) == (["best", "tie"], "full")
    assert Naming("full over ring", "too few seeds") in graph_lines(found)


def test_the_highest_gain_does_not_make_up_for_harm_even_with_one_seed() -> None:
    found = compared(runs("full", 2, (0.9, 9.0)), runs("star", 1, (0.2, 11.0)))
    assert (against_best(found), found["cheapest"]) == (["best", "harms more"], "full")
    assert Naming("star has a higher mean gain", "harms more sites") in graph_lines(found)


def test_a_cheap_graph_that_harms_a_site_is_not_named_for_its_mean() -> None:
    found = compared(runs("full", 2, (0.8, 8.0)), runs("star", 1, (0.51, 11.0)))
    assert against_best(found) == ["best", "harms more"]
    assert (found["cheapest"], found["arms"][1]["worst_site"]) == ("full", "b")


def test_harm_and_a_lack_of_gain_are_told_with_the_choice() -> None:
    told = " ".join(graph_lines(compared(runs("full", 2, (1.0, 11.0)), runs("ring", 1, (1.0, 11.1)))))
    assert "With ring, site b ended worse" in told
    assert "graph was clearly better than the local-only baseline" in told


@pytest.mark.parametrize(("fingerprints", "is_clear"), [("xx", False), ("xy", True)])
def test_the_mean_gain_rests_on_the_distinct_validation_sets_of_all_sites(
    fingerprints: str, is_clear: bool
) -> None:
    (ring,) = runs("ring", 1, (0.8, 8.0))
    for history, fingerprint in zip(ring.sites.values(), fingerprints, strict=True):
        history.start = StartFingerprinted(0, "w", "b", held_out=fingerprint)
        history.last_evaluation = Evaluated(10, 1.0, 0.0, num_rows=150)
    ways = [{"arm": "ring", "site": site, "verdict": "tie"} for site in "ab"]
    assert ("too few validation examples" in " ".join(graph_lines(compared([ring], ways=ways)))) != is_clear


def test_a_graph_on_which_a_site_diverged_has_no_gain() -> None:
    found = compared(runs("full", 2, (0.9, 9.0)), runs("ring", 1, (0.1, math.nan)))
    assert ranking_table(found).rows[1][1:3] == ("–", "diverged (b)")
    assert (found["best"], found["cheapest"]) == ("full", "full")


def test_an_unfair_comparison_gives_no_gain() -> None:
    arms = runs("full", 2, (0.9, 9.0)), runs("ring", 1, (0.1, 10.0))
    ways = [{"arm": arm, "site": site, "verdict": "unknown"} for arm in ("ring", "full") for site in "ab"]
    found = compared(*arms, ways=ways[:1])
    assert found["best"] == "full" and ranking_table(found).rows[1][1] == "+0.0%*"
    found = compared(*arms, ways=ways)
    assert found["cheapest"] is None and "No graph can be recommended" in graph_lines(found)[0]


@pytest.mark.parametrize("has_lone", [True, False])
def test_no_graph_is_named_before_all_have_finished(has_lone: bool) -> None:
    (full,), (ring,), (lone,) = (
        runs("full", 2, (0.9, 9)),
        runs("ring", 1, (0.5, 5)),
        runs("alone", 0, (1, 10)),
    )
    arms = [full, replace(ring, is_finished=False), replace(lone, is_finished=has_lone)]
    found = compare_graphs(arms, dict.fromkeys(["full", "ring"]), "alone", is_complete=False)
    if found is None:
        assert not has_lone
    else:
        assert has_lone and [row["arm"] for row in found["arms"]] == ["full"] and found["cheapest"] is None


@pytest.mark.parametrize("num_examples", [5, 5000])
def test_the_size_of_the_validation_set_does_not_enter_a_verdict_between_arms(num_examples: int) -> None:
    full = runs("full", 2, *[(0.6, 6.0)] * 3)
    ring = runs("ring", 1, *((loss, 10 * loss) for loss in (0.672, 0.7, 0.728)))
    for history in (of for arm in (*full, *ring) for of in arm.sites.values()):
        history.last_evaluation = Evaluated(10, 1.0, 0.0, num_rows=num_examples)
    ways = [{"arm": arm, "site": site, "verdict": "tie"} for arm in ("full", "ring") for site in "ab"]
    assert against_best(compared(full, ring, ways=ways)) == ["best", "worse"]


@pytest.mark.parametrize(("is_virtual", "seconds"), [(True, 6.0), (False, 9.0)])
def test_the_time_of_a_graph_has_no_processor_time_in_virtual_time(is_virtual: bool, seconds: float) -> None:
    (ring,) = runs("ring", 1, (0.8, 8.0))
    ring.sites["b"].state.times.update(TimeSpent(10, 4.0, 0.0, 0.0, 5.0, 0.0), 0.0)
    assert compared([ring], is_virtual=is_virtual)["arms"][0]["seconds"] == seconds
