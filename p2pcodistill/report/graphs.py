"""Chooses among arms that differ in their graph: the one that sends the fewest bytes of those as good as the best."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.metric_order import ScriptMetric
from p2pcodistill.report.ranking import Row, as_good_as_best, has_clear_gain, may_recommend, rank_arms
from p2pcodistill.report.ranking_text import (
    baseline_doubt,
    exclusion_lines,
    gain_in_percent,
    no_recommendation_lines,
    provisionally,
)
from p2pcodistill.report.verdict_text import sites_in_words

_ALIKE_BYTES_RATIO = 0.95
"""Two graphs send about as much if the lower traffic is this share of the higher."""


def compare_graphs(
    arms: Sequence[ArmResult],
    hubs: Mapping[str, str | None],
    baseline: str | None,
    *,
    metric: str | None = None,
    order: ScriptMetric | None = None,
    ways: Sequence[Mapping[str, Any]] = (),
    is_complete: bool = True,
    is_virtual: bool = False,
) -> dict[str, Any] | None:
    """`rank_arms`, with the `cheapest` graph. `hubs` has the arms to rank, each with its hub if it is a star."""
    ranking = rank_arms(
        arms,
        hubs,
        baseline,
        metric=metric,
        order=order,
        ways=ways,
        is_complete=is_complete,
        is_virtual=is_virtual,
    )
    if ranking is None:
        return None
    for row in ranking["arms"]:
        row["hub"] = hubs[row["arm"]]
    return ranking | {"cheapest": _cheapest(as_good_as_best(ranking)) if may_recommend(ranking) else None}


def _cheapest(rows: Sequence[Row]) -> str | None:
    """The graph with the fewest bytes. Of those with about as few, as all have with a global model, the busiest site
    decides."""
    if not rows:
        return None
    least = min(row["bytes_sent"] for row in rows)
    close = [row for row in rows if _ALIKE_BYTES_RATIO * row["bytes_sent"] <= least]
    return str(min(close, key=lambda row: row["max_bytes_sent"])["arm"])


def graph_lines(ranking: Mapping[str, Any]) -> list[str]:
    """Which graph to take, and what speaks against it, given what `compare_graphs` has returned."""
    if lines := no_recommendation_lines(ranking):
        return lines
    rows = {row["arm"]: row for row in ranking["arms"]}
    if ranking["best"] is None:
        return [
            "No graph can be recommended, since results or verdicts are missing.",
            *exclusion_lines(ranking),
        ]
    best, cheapest = rows[ranking["best"]], rows[ranking["cheapest"]]
    choice = f"The recommended graph is {cheapest['arm']}, with a gain of {gain_in_percent(cheapest['gain_ratio'])}."
    if not (helps := has_clear_gain(best)):
        choice = (
            "No graph was clearly better than the local-only baseline. If the sites collaborate all the same, "
            f"the recommended graph is {cheapest['arm']} ({gain_in_percent(cheapest['gain_ratio'])})."
        )
    if cheapest is not best:
        mean, most = (cheapest[key] / (best[key] or 1) for key in ("bytes_sent", "max_bytes_sent"))
        choice += (
            f" It ties with {best['arm']} ({gain_in_percent(best['gain_ratio'])}), and sends {mean:.0%} of the bytes "
            f"per site, and {most:.0%} at the busiest site."
        )
    elif len(rows) > 1:
        choice += " No graph that sends less is as good."
    lines = [provisionally(ranking, choice), *exclusion_lines(ranking)]
    if harmed := cheapest["harmed_sites"]:
        lines.append(
            f"With {cheapest['arm']}, {sites_in_words(harmed)} ended worse than the local-only baseline."
        )
    if cheapest["against_alone"] != "better" and (helps or cheapest["tie_reason_alone"]):
        lines.append(baseline_doubt(cheapest))
    return lines
