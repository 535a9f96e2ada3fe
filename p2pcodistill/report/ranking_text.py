"""The table of a ranking, and the sentences that graphs and training modes have in common."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.core.words import counted
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import ABSENT, byte_count, number, score, significant_digits
from p2pcodistill.report.ranking import Row
from p2pcodistill.report.significance import TOO_FEW_SEEDS
from p2pcodistill.report.verdict_text import MEASURED_HERE

_MAX_UNWRAPPED_NAME = 8


def ranking_table(ranking: Mapping[str, Any]) -> FittedTable:
    """A row for each arm of a ranking of graphs or modes, and one for the local-only baseline."""
    arms, metric = ranking["arms"], ranking["metric"]
    rows, has_graphs = [*arms, ranking["alone"]], "hub" in arms[0]
    has_long_names = any(len(row["worst_site"] or "") > _MAX_UNWRAPPED_NAME for row in arms)
    columns = [
        Column(
            "graph" if has_graphs else "mode",
            [with_hub(of["arm"], of.get("hub")) for of in rows],
            is_text=True,
        ),
        Column("gain", [*map(_gain_cell, arms), ABSENT]),
        Column("worst site", [*map(_worst_cell, arms), ABSENT], is_text=has_long_names),
        Column("val\nloss", [significant_digits(row["val_loss"]) for row in rows], leaves=-1),
    ]
    if metric:
        columns.append(Column(metric_in_words(metric), [score(metric, of["score"]) for of in rows], leaves=1))
    elif logged := next((name for row in rows for name in row["metrics"] if not has_graphs), None):
        cells = [significant_digits(row["metrics"].get(logged)) for row in rows]
        columns.append(Column(metric_in_words(logged), cells, leaves=1))
    tests = dict.fromkeys(name for row in rows for name in row["test"])
    columns += [
        Column(
            f"test\n{metric_in_words(name)}",
            [significant_digits(row["test"].get(name)) for row in rows],
            leaves=2 if index < 2 else -index,
        )
        for index, name in enumerate(tests)
    ]
    sent = [byte_count(row["bytes_sent"]) for row in rows]
    caption = "Gain: the mean fall of the validation loss against the local-only baseline."
    if has_graphs:
        columns += [
            Column("sent per\nsite", sent),
            Column("busiest\nsite", [byte_count(row["max_bytes_sent"]) for row in rows], leaves=0),
            Column("time", [_time_cell(row["seconds"]) for row in rows], leaves=1),
        ]
        caption += " Time: that of the slowest site, including its waiting."
    else:
        ratios = [*(number(row["time_ratio"], 2) for row in arms), ABSENT]
        columns.append(Column("sent per\nsite", sent, leaves=0))
        if ranking["is_virtual"]:
            columns.append(Column("sim.\ntime", [_time_cell(row["seconds"]) for row in rows], leaves=1))
            caption += " Sim. time: simulated, at the slowest site." * any(row["seconds"] for row in rows)
            caption += f" Rel. time {MEASURED_HERE}." * any(row["time_ratio"] for row in arms)
        columns.append(Column("rel.\ntime", ratios, leaves=0 if ranking["is_virtual"] else 1))
    columns.append(Column("against\nthe best", [*map(_verdict_cell, arms), ABSENT]))
    if (num_seeds := max(row["num_seeds"] for row in arms)) > 1:
        caption += f" Means of {num_seeds} seeds, ± half their range."
    if tests:
        caption += " Test metrics decide nothing."
    if any(row["sites_without_verdict"] and row["gain_ratio"] is not None for row in arms):
        caption += " * Sites without a verdict count as unchanged."
    return FittedTable("", columns, caption=caption)


def with_hub(arm: str, hub: str | None) -> str:
    """The label of an arm in tables and plots. That of a star names its `hub`."""
    return f"{arm} (hub {hub})" if hub else arm


def gain_in_percent(ratio: float) -> str:
    """Such as `+12.5%`."""
    return f"{ratio:+z.1%}"


def _gain_cell(row: Row) -> str:
    if row["gain_ratio"] is None:
        return ABSENT
    spread = "" if row["gain_half_range"] is None else f" ± {100 * row['gain_half_range']:.1f}"
    return gain_in_percent(row["gain_ratio"]) + spread + "*" * bool(row["sites_without_verdict"])


def _worst_cell(row: Row) -> str:
    if row["worst_site"] is None:
        return ABSENT
    gain = "diverged" if row["worst_gain_ratio"] is None else gain_in_percent(row["worst_gain_ratio"])
    return f"{gain} ({row['worst_site']})"


def _time_cell(seconds: float) -> str:
    return f"{seconds:,.{int(seconds < 100)}f} s" if seconds else ABSENT


def _verdict_cell(row: Row) -> str:
    return str(row["tie_reason"] or row["against_best"])


def provisionally(ranking: Mapping[str, Any], sentence: str) -> str:
    """The `sentence` that names an arm, which begins with an article, marked if the ranking is provisional."""
    if not ranking["is_provisional"]:
        return sentence
    num_seeds = min(row["num_seeds"] for row in ranking["arms"])
    return f"Provisional ranking, from {counted(num_seeds, 'seed')}: {sentence[0].lower()}{sentence[1:]}"


def exclusion_lines(ranking: Mapping[str, Any]) -> list[str]:
    """Why arms were passed over: they have diverged, harm more sites, or trail by a gap that the seeds leave open."""
    rows = ranking["arms"]
    best = next((row for row in rows if row["arm"] == ranking["best"]), None)
    lines = [
        f"{row['arm']} is excluded, because site {row['worst_site']} diverged."
        for row in rows
        if row["against_best"] == "diverged"
    ]
    if best is not None:
        lines += [
            f"{row['arm']} has a higher mean gain than {best['arm']}, but is excluded, because it harms more sites."
            for row in rows
            if row["against_best"] == "harms more" and row["gain_ratio"] > best["gain_ratio"]
        ]
        if names := [row["arm"] for row in rows if row["tie_reason"] == TOO_FEW_SEEDS]:
            lines.append(
                f"The lead of {best['arm']} over {', '.join(names)} is not significant: {TOO_FEW_SEEDS}."
            )
    return lines


def baseline_doubt(row: Row) -> str:
    """Says that this arm is not clearly better than the baseline, with the reason for a tie."""
    reason = f": {row['tie_reason_alone']}" if row["tie_reason_alone"] else ""
    return f"In the mean, {row['arm']} is not clearly better than the local-only baseline{reason}."
