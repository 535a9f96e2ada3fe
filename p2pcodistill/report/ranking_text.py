"""The table of a ranking, and the sentences that graphs and training modes have in common."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.core.words import counted
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import ABSENT, byte_count, number, score, significant_digits
from p2pcodistill.report.metric_order import VAL_LOSS, ScriptMetric, order_of, rows_of
from p2pcodistill.report.ranking import Row, may_recommend
from p2pcodistill.report.significance import TOO_FEW_SEEDS
from p2pcodistill.report.verdict_text import MEASURED_HERE, sites_in_words

_MAX_UNWRAPPED_NAME = 8


def ranking_table(ranking: Mapping[str, Any]) -> FittedTable:
    """A row for each arm of a ranking of graphs or modes, and one for any local-only baseline."""
    arms, rows, order = ranking["arms"], rows_of(ranking), order_of(ranking)
    has_graphs, has_baseline = "hub" in arms[0], ranking["alone"] is not None

    def of_arms(cell: Callable[[Row], str]) -> list[str]:
        return [ABSENT if row is ranking["alone"] else cell(row) for row in rows]

    names = [with_hub(row["arm"], row.get("hub")) for row in rows]
    columns, captions = [Column("graph" if has_graphs else "mode", names, is_text=True)], []
    if order is not None:
        cells = [
            _with_half_range(of["mean"], of["half_range"]) + "†" * of["is_early"] for of in _ordered(rows)
        ]
        columns.append(Column(order.in_words.replace(" ", "\n", 1), cells))
        captions.append(f"Ordered by {order.in_words}, {order.direction}.")
    if has_baseline:
        has_long_names = any(len(row["worst_site"] or "") > _MAX_UNWRAPPED_NAME for row in arms)
        columns += [
            Column("gain", of_arms(_gain_cell)),
            Column("worst site", of_arms(_worst_cell), is_text=has_long_names, leaves=0 if order else None),
        ]
        captions.append("Gain: the mean fall of the validation loss against the local-only baseline.")
    columns += _metric_columns(ranking, rows, has_graphs=has_graphs)
    sent = [byte_count(row["bytes_sent"]) for row in rows]
    times = [_time_cell(row["seconds"]) for row in rows]
    if has_graphs:
        columns += [
            Column("sent per\nsite", sent),
            Column("busiest\nsite", [byte_count(row["max_bytes_sent"]) for row in rows], leaves=0),
            Column("time", times, leaves=1),
        ]
        captions.append("Time: that of the slowest site, including its waiting.")
    else:
        columns.append(Column("sent per\nsite", sent, leaves=2 if order else 0))
        if ranking["is_virtual"]:
            columns.append(Column("sim.\ntime", times, leaves=1))
            captions += ["Sim. time: simulated, at the slowest site."] * any(row["seconds"] for row in rows)
            captions += [f"Rel. time {MEASURED_HERE}."] * any(row["time_ratio"] for row in arms)
        ratios = of_arms(lambda row: number(row["time_ratio"], 2))
        columns.append(Column("rel.\ntime", ratios, leaves=0 if ranking["is_virtual"] else 1))
    if not (order and order.is_test) and (has_baseline or len(arms) > 1):
        columns.append(Column("against\nthe best", of_arms(_verdict_cell)))
        captions += ["The best arm is chosen by the validation loss."] * (
            order is not None or not has_baseline
        )
    return FittedTable("", columns, caption=" ".join([*captions, *_footnotes(ranking, rows)]))


def adds_to_verdicts(ranking: Mapping[str, Any]) -> bool:
    """Whether the table of this `ranking` shows more than that of the sites' verdicts."""
    first, *others = ranking["arms"]
    has_spread = first["num_seeds"] > 1 and first["test"]
    return bool(others or has_spread or ranking["order"] or ranking["alone"] is None)


def _ordered(rows: Sequence[Row]) -> list[Row]:
    return [row["ordered"] for row in rows if "ordered" in row]


def _metric_columns(ranking: Mapping[str, Any], rows: Sequence[Row], *, has_graphs: bool) -> list[Column]:
    """The validation loss, the first logged metric and all test metrics, except the one that orders the table."""
    losses = [
        _with_half_range(row["val_loss"], None if ranking["alone"] else row["val_loss_half_range"])
        for row in rows
    ]
    columns = {
        ScriptMetric(VAL_LOSS, False): Column("val\nloss", losses, leaves=-1 if ranking["alone"] else 3)
    }
    if name := ranking["metric"]:
        cells = [score(name, row["score"]) for row in rows]
    elif name := next((name for row in rows for name in row["metrics"] if not has_graphs), None):
        cells = [significant_digits(row["metrics"].get(name)) for row in rows]
    if name:
        columns[ScriptMetric(name, False)] = Column(metric_in_words(name), cells, leaves=1)
    for index, name in enumerate(dict.fromkeys(name for row in rows for name in row["test"])):
        metric = ScriptMetric(name, True)
        cells = [_with_half_range(row["test"].get(name), row["test_half_ranges"].get(name)) for row in rows]
        columns[metric] = Column(
            metric.in_words.replace(" ", "\n", 1), cells, leaves={0: 4, 1: 2}.get(index, -index)
        )
    return [column for metric, column in columns.items() if metric != order_of(ranking)]


def _footnotes(ranking: Mapping[str, Any], rows: Sequence[Row]) -> list[str]:
    arms, notes = ranking["arms"], []
    if (num_seeds := max(row["num_seeds"] for row in arms)) > 1:
        notes.append(f"Means of {num_seeds} seeds, ± half their range.")
    if ranking["dropouts"]:
        notes.append(
            f"The losses and metrics of all rows leave out {sites_in_words(ranking['dropouts'])}, which did not finish "
            "in every arm."
        )
    if not ranking["has_same_sites"]:
        notes.append("The rows are means over different sites.")
    if any(row["test"] for row in rows):
        notes.append("Test metrics do not enter the gain or the recommendation.")
    if any(row["sites_without_verdict"] and row["gain_ratio"] is not None for row in arms):
        notes.append("* Sites without a verdict count as unchanged.")
    if any(of["is_early"] for of in _ordered(rows)):
        notes.append(
            "† The last value that was logged, which is not of the final model: also log it after finish()."
        )
    return notes


def _with_half_range(mean: float | None, half_range: float | None) -> str:
    """Both with the decimals that give the larger one four significant digits."""
    if mean is None or half_range is None:
        return significant_digits(mean)
    num_decimals = max(0, 3 - math.floor(math.log10(max(abs(mean), half_range) or 1.0)))
    return f"{mean:z.{num_decimals}f} ± {half_range:.{num_decimals}f}"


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


def no_recommendation_lines(ranking: Mapping[str, Any]) -> list[str]:
    """Why the ranking recommends no arm, whatever the results are; empty if it may."""
    if may_recommend(ranking):
        return []
    if ranking["alone"] is None:
        return [
            "Without the arm alone, there is no verdict against the local-only baseline, and no deployment is recommended.",
            *exclusion_lines(ranking),
        ]
    return ["A test metric recommends no deployment. For a recommendation, resume with --metric val_loss."]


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
