"""Chooses among a script's training modes: the fastest of those that are as good as the best."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.metric_order import ScriptMetric
from p2pcodistill.report.ranking import as_good_as_best, has_clear_gain, has_gain, may_recommend, rank_arms
from p2pcodistill.report.ranking_text import (
    baseline_doubt,
    exclusion_lines,
    gain_in_percent,
    no_recommendation_lines,
    provisionally,
)


def compare_modes(
    arms: Sequence[ArmResult],
    baseline: str | None,
    ways: Sequence[Mapping[str, Any]],
    *,
    metric: str | None = None,
    order: ScriptMetric | None = None,
    is_complete: bool = True,
    is_virtual: bool = False,
) -> dict[str, Any] | None:
    """`rank_arms` for all arms that collaborate, with the `cheapest` mode: None without a clear gain."""
    names = dict.fromkeys(arm.name for arm in arms if arm.kind != "alone")
    ranking = rank_arms(
        arms,
        names,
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
        ratios = [entry["time_ratio"] for entry in ways if entry["arm"] == row["arm"]]
        row["time_ratio"] = fmean(ratios) if ratios and all(ratios) else None
    close = [*filter(has_clear_gain, as_good_as_best(ranking))] if may_recommend(ranking) else []
    if is_virtual:  # `time_ratio` depends on the machine, and the recommendation must repeat
        close.sort(key=lambda row: (row["seconds"], row["bytes_sent"], row["arm"] != ranking["best"]))
    elif all(row["time_ratio"] for row in close):
        close.sort(key=lambda row: row["time_ratio"])
    else:
        close.sort(key=lambda row: row["arm"] != ranking["best"])
    return ranking | {"cheapest": close[0]["arm"] if close else None}


def mode_lines(ranking: Mapping[str, Any]) -> list[str]:
    """Which mode to take, and what speaks against it, given what `compare_modes` has returned."""
    if lines := no_recommendation_lines(ranking):
        return lines
    rows = {row["arm"]: row for row in ranking["arms"]}
    if ranking["best"] is None:
        return exclusion_lines(ranking)
    if ranking["cheapest"] is None:
        judged = " with a verdict" * any(row["sites_without_verdict"] for row in rows.values())
        leader = rows[ranking["best"]]
        nothing = f"No training mode{judged} was {'clearly ' * has_gain(leader)}better than the local-only baseline."
        if has_gain(leader):
            reason = leader["tie_reason_alone"] or "that may be chance"
            nothing += f" {leader['arm']} leads with {gain_in_percent(leader['gain_ratio'])}: {reason}."
        return [provisionally(ranking, nothing), *exclusion_lines(ranking)]
    best, cheapest = rows[ranking["best"]], rows[ranking["cheapest"]]
    choice = f"The recommended mode is {cheapest['arm']}, with a gain of {gain_in_percent(cheapest['gain_ratio'])}."
    if cheapest is not best:
        saving = "takes less time"
        if ranking["is_virtual"]:
            saving = "takes less simulated time" if cheapest["seconds"] < best["seconds"] else "sends less"
        choice += f" It ties with {best['arm']} ({gain_in_percent(best['gain_ratio'])}), and {saving}."
    lines = [provisionally(ranking, choice), *exclusion_lines(ranking)]
    if cheapest["against_alone"] != "better":
        lines.append(baseline_doubt(cheapest))
    if cheapest["harmed_sites"]:
        lines.append("The sites that it harms are better off with their local-only models.")
    return lines
