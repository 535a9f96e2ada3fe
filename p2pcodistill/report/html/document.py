"""The report of a run: a single HTML file that needs neither network nor scripts.

Everything that comes from a file or a peer is escaped. The pictures are inline SVG made here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

from matplotlib.figure import Figure

from p2pcodistill.cards.model_table import ModelTable
from p2pcodistill.cards.overview import Overview, metric_in_words
from p2pcodistill.cards.page import render_sections
from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.telemetry.state.scores import LOSS, MAIN_METRICS
from p2pcodistill.core.telemetry.state.times import ACTIVITIES
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.words import duration
from p2pcodistill.metrics.scores import few_rows_caveat, proportion
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import (
    ABSENT,
    byte_count,
    is_smaller,
    number,
    percent,
    score,
    significant_digits,
    speed,
    times,
)
from p2pcodistill.report.html import figures
from p2pcodistill.report.html.ages import MAX_PANELS, fitted_weights, staleness_and_lag
from p2pcodistill.report.html.edges import EdgeResults, edge_rows
from p2pcodistill.report.html.learning_curves import learning_curves, training_curve
from p2pcodistill.report.html.page import render
from p2pcodistill.report.html.plots import Plot, render_plots
from p2pcodistill.report.html.states import state_rows, states_plot
from p2pcodistill.report.html.steps_behind_figures import steps_behind_picture
from p2pcodistill.report.html.traffic import traffic
from p2pcodistill.report.link_words import link_rows
from p2pcodistill.report.main_metric import figure_in_words, loss_in_words
from p2pcodistill.report.outgoing import Outgoing
from p2pcodistill.report.ranking_text import gain_in_percent, ranking_table
from p2pcodistill.report.site_baseline import baseline_lines
from p2pcodistill.report.summary import Summary, ranking_of
from p2pcodistill.report.table import has_pooled_read_less, headline, site_table, time_lost
from p2pcodistill.report.teaching import ONLY_TAUGHT, teaching_of_arms
from p2pcodistill.report.time_shares import shares_in_words
from p2pcodistill.report.verdict_text import verdict_table

if TYPE_CHECKING:
    from p2pcodistill.training.report import RegressionResults


_FACTORS = {
    "bytes_vs_all_reduce_ratio": (
        "fewer bytes sent than with all-reduce",
        "the bytes that all-reduce would have sent",
    ),
    "bytes_vs_fp16_ratio": (
        "smaller checkpoints than plain 16-bit weights",
        "as large checkpoints as plain 16-bit weights",
    ),
}
"""What a tile says if the traffic was so many times smaller, or larger."""


def write_report(
    path: Path,
    *,
    title: str,
    summary: Summary,
    arms: Sequence[ArmResult],
    configuration_text: str,
    configuration_name: str = "The scenario file",
    versions: Mapping[str, str],
    edges: EdgeResults | None = None,
    topology: Topology | None = None,
    comparison: Mapping[str, Any] | None = None,
    overview: Overview | None = None,
    regression: RegressionResults | None = None,
    outgoing: Outgoing | None = None,
    model_tables: Mapping[str, ModelTable] | None = None,
    curves: Mapping[str, Plot] | None = None,
    plot_folder: Path | None = None,
) -> None:
    """Write the report of `arms`, with their `summary` (from `summarise`), to `path`.

    `configuration_text` is shown verbatim under `configuration_name`; `versions` maps software to its version. `edges` and
    `topology` are those of the headline's arm under the first seed. `comparison` comes from `comparison_section`.
    The report of a site's own run begins with its `overview` of all members, and before that with any `regression`.
    The record of what has left the site, `outgoing`, follows. A simulation has `model_tables`, by their titles, and
    `curves` of all arms. It also has a `plot_folder`, in which all plots are saved.
    """
    shown, ranking = summary["compared_arms"].get("codistilled"), ranking_of(summary)
    if ranking:
        arms = sorted(arms, key=lambda arm: arm.name != shown)  # plots of a single arm draw the first
    codistilled = next((arm for arm in arms if arm.kind == "codistilled"), None)
    has_timeline = codistilled is not None and _timeline_adds_something(codistilled)
    steps_behind = (
        steps_behind_picture(edges, figures.site_colours(arms), with_timeline=has_timeline) if edges else None
    )
    states = states_plot(topology, codistilled.sites) if topology and codistilled else None
    shown_edges = edge_rows(edges.edges) if edges else []
    drawn = _pictures(arms, summary) | {"steps-behind": steps_behind, "site-states": states}
    tiles = _ranking_tiles(ranking) if ranking else [] if summary.get("against_alone") else _tiles(summary)
    ways = sorted(summary.get("ways", ()), key=lambda entry: entry["arm"] != shown)
    has_several = len({arm.name for arm in arms if arm.kind == "codistilled"}) > 1
    page = render(
        Path(__file__).with_name("template.html"),
        title=title,
        headline=_headline(summary, overview, regression),
        lacking=overview and overview.lacking,
        regression=regression,
        outgoing=outgoing,
        model_tables=model_tables or {},
        tiles=tiles if overview is None else [],
        transport_tiles=[*_transport_tiles(summary)] if overview is None else [],
        ranking=ranking and ranking_table(ranking),
        is_ranked_against_alone=bool(ranking and ranking["alone"]),
        ranked="graph" if "graphs" in summary else "training mode",
        of_arm=f" ({codistilled.name})" if codistilled and has_several else "",
        curves=[*render_plots(curves or {}, plot_folder).values()],
        quality=quality_table(summary) if summary["is_compared"] and "modes" not in summary else None,
        verdicts=verdict_table(ways, has_reasons=True, is_virtual=summary["is_virtual"]) if ways else None,
        has_script="against_alone" in summary,
        sections="" if overview is None else render_sections(overview),
        has_global_model=summary["has_global_model"],
        notes=summary["notes"],
        comparison=comparison,
        loss_unit=summary["loss_unit"],
        num_seeds=len(summary["seeds"]),
        first_seed=codistilled.seed if codistilled else None,
        has_baseline=summary["is_compared"] and summary["final_val_loss"]["alone"] is not None,
        is_compared=summary["is_compared"],
        has_steps=summary["has_steps"],
        has_level=not all(history.has_steps for arm in arms for history in arm.sites.values()),
        training=_site_table(summary, lambda values: _training_figures(values, summary)),
        exchange=_site_table(summary, lambda values: _exchange_figures(values, summary["has_global_model"])),
        times=_site_table(summary, _time_figures),
        teaching=teaching_of_arms(arms, is_compared=summary["is_compared"]),
        models=_models(summary) if any(h.has_steps for arm in arms for h in arm.sites.values()) else "",
        pictures=render_plots(drawn, plot_folder),
        state_rows=state_rows(codistilled.sites) if states and codistilled else [],
        has_timeline=has_timeline,
        num_sites=len(codistilled.sites) if codistilled else 0,
        edge_rows=shown_edges,
        link_rows=link_rows(codistilled.sites) if codistilled else [],
        num_edges_left_out=len(edges.edges) - len(shown_edges) if edges else 0,
        configurations={configuration_name: configuration_text},
        versions=dict(versions),
    )
    write_whole(path, page.encode())


def _headline(summary: Summary, overview: Overview | None, regression: RegressionResults | None) -> str:
    outcome = "" if overview is None else overview.outcome
    if overview is not None and overview.site in overview.testing_members:
        return f"{overview.site} has trained nothing, and has tested the members' models on its own data."
    if overview is not None and overview.only_teaches:
        return f"{overview.site} {ONLY_TAUGHT}"
    if "baseline" in summary:
        return " ".join(
            [
                *baseline_lines(summary["baseline"]),
                outcome if overview and overview.advice else "",
                *summary["baseline"].get("advice", ()),
            ]
        ).strip()
    if regression is None:
        return outcome or headline(summary)
    if regression.fitted is None:
        return outcome or "The cohort of an exact regression."
    return f"{regression.fitted.in_words} {outcome}".strip()


def _tiles(summary: Summary) -> list[tuple[str, str]]:
    """The headline figures, without those that cannot be determined."""
    num_seeds = len(summary["by_seed"])
    over_seeds = f", mean of {num_seeds} seeds" if num_seeds > 1 else ""
    metric, finals = summary["main_metric"] or LOSS, summary["final_metric"]
    finals = summary["final_val_loss"] if metric == LOSS else finals
    others = [
        f"{kind} {score(metric, finals[kind])}" for kind in ("alone", "pooled") if finals[kind] is not None
    ]
    read_less = "; the pooled site has read less" if has_pooled_read_less(summary) else ""
    name = f"validation {metric_in_words(metric)}" + (f"; {', '.join(others)}" if others else "")
    gap, steps = summary["gap_closed_ratio"], summary["steps_to_baseline_loss_ratio"]
    tiles = [
        (score(metric, finals["codistilled"]), name),
        (percent(gap), f"of the gap between alone and pooled closed{over_seeds}{read_less}"),
        (number(steps, 2), f"of the steps to reach the local-only sites' best loss{over_seeds}"),
    ]
    return [(value, meaning) for value, meaning in tiles if value != ABSENT]


def _ranking_tiles(ranking: Mapping[str, Any]) -> list[tuple[str, str]]:
    """The headline metrics of the recommended arm, beside those of the baseline."""
    row = next((row for row in ranking["arms"] if row["arm"] == ranking["cheapest"]), None)
    if row is None:
        return []
    arm, baseline, metric = row["arm"], ranking["alone"], ranking["metric"]
    tiles = [(gain_in_percent(row["gain_ratio"]), f"mean gain of {arm} over the local-only baseline")]
    if metric and None not in (row["score"], baseline["score"]):
        name = f"validation {metric_in_words(metric)} of {arm}"
        tiles.append((score(metric, row["score"]), f"{name}; baseline {score(metric, baseline['score'])}"))
    for metric, value in [*row["test"].items()][:2]:
        local = significant_digits(baseline["test"].get(metric))
        tiles.append(
            (significant_digits(value), f"test {metric_in_words(metric)} of {arm}; baseline {local}")
        )
    return [*tiles, (byte_count(row["bytes_sent"]), f"sent per site in {arm}")]


def _transport_tiles(summary: Summary) -> Iterator[tuple[str, str]]:
    """What the exchange has cost, without figures that cannot be determined."""
    for key, (smaller, larger) in _FACTORS.items():
        if (ratio := summary[key]) is not None:
            factor = f"{ratio:.{0 if ratio >= 100 else 1}f}×"
            yield (factor, smaller) if is_smaller(ratio) else (times(1 / ratio), larger)


def _site_table(summary: Summary, figures_of: Callable[[Mapping[str, Any]], dict[str, str]]) -> FittedTable:
    """A row for each site; without figures that no site has, and without arms that have no figure."""
    arms = []
    cells: dict[str, list[str]] = {}
    for arm in summary["arms"]:
        figures = [figure for values in arm["sites"].values() for figure in figures_of(values).items()]
        if any(cell != ABSENT for _, cell in figures):
            arms.append(arm)
            for heading, cell in figures:
                cells.setdefault(heading, []).append(cell)
    return site_table(summary, arms, [Column(heading, of, leaves=0) for heading, of in cells.items()])


def _training_figures(values: Mapping[str, Any], summary: Summary) -> dict[str, str]:
    metric, loss_unit = summary["main_metric"] or "accuracy", summary["loss_unit"]
    return {
        metric_in_words(metric): score(metric, values["metrics"].get(metric)),
        "balanced accuracy": percent(values["metrics"].get("balanced_accuracy"), 1),
        "validation examples, and the interval of the accuracy": _rows_and_interval(values),
        f"final validation {loss_in_words(loss_unit)}": number(values["final_val_loss"], 3),
        "calibration error": percent(values["metrics"].get("calibration_error"), 1),
        "steps": str(values["num_steps"]) + ("" if values["finished"] else " (not finished)"),
        "data passes": number(values["data_passes"], 2),
        "steps to match alone": percent(values["steps_to_baseline_loss_ratio"]),
        "steps/s": speed(values["steps_per_s"]),
    }


def _rows_and_interval(values: Mapping[str, Any]) -> str:
    num_rows, accuracy = values["num_held_out"], values["metrics"].get("accuracy")
    if num_rows is None or accuracy is None or not 0 <= accuracy <= 1:
        return ABSENT
    estimate = proportion(accuracy * num_rows, num_rows)
    return f"{estimate.caveat or num_rows} ({percent(estimate.low)} to {percent(estimate.high)})"


def _exchange_figures(values: Mapping[str, Any], has_global_model: bool) -> dict[str, str]:
    return {
        "contributions taken in" if has_global_model else "teacher updates": str(
            values["num_teacher_swaps"] or ABSENT
        ),
        "mean staleness, steps": number(values["mean_staleness_steps"], 1),
        "mean lag, steps": number(values["mean_lag_steps"], 1),
        "time lost": ABSENT if values["time_shares"] else time_lost(values),
        "sent": byte_count(values["bytes_sent"]),
        "received": byte_count(values["bytes_received"]),
        "smaller than fp16": times(values["bytes_vs_fp16_ratio"]),
    }


def _time_figures(values: Mapping[str, Any]) -> dict[str, str]:
    shares = shares_in_words(values["time_shares"] or {})
    total = duration(sum(values["time_spent_s"].values())) if shares else ABSENT
    return {"time measured": total} | {name: shares.get(name, ABSENT) for name in ACTIVITIES}


def _timeline_adds_something(arm: ArmResult) -> bool:
    """Whether to plot steps behind over time. For a few sites without faults, the picture of teachers' ages shows the
    same."""
    return len(arm.sites) > MAX_PANELS or any(history.faults for history in arm.sites.values())


def _models(summary: Summary) -> str:
    """Sizes of the models, and what they were trained on; a single phrase if all sites are alike."""
    phrases = dict.fromkeys(
        f"{values['num_parameters']:,} parameters, {values['precision']} on {values['device']}"
        for arm in summary["arms"]
        for values in arm["sites"].values()
        if values["num_parameters"] is not None
    )
    whose = "Every site" if summary["is_compared"] else "The model"
    return f"{whose}: {'; or '.join(phrases)}." if phrases else ""


def _pictures(arms: Sequence[ArmResult], summary: Summary) -> dict[str, Plot | Figure | None]:
    """By the names of their files."""
    if "against_alone" in summary and (
        ranking := ranking_of(summary)
    ):  # the other arms are among the `curves`
        names = {*summary["compared_arms"].values()}
        if "codistilled" not in summary["compared_arms"]:
            names.add(ranking["cheapest"] or ranking["best"])
        arms = [arm for arm in arms if arm.name in names]
    histories = [history for arm in arms for history in arm.sites.values()]
    drawn: dict[str, Plot | Figure | None] = {}
    if not any(history.has_steps for history in histories):
        pass  # sums are no steps
    elif summary["is_compared"] or histories[0].evaluations:
        drawn["loss-by-site"] = learning_curves(arms, summary)
    elif histories[0].losses:
        drawn["training-loss"] = training_curve(histories[0])
    if any(h.has_steps for arm in arms if arm.kind == "codistilled" for h in arm.sites.values()):
        drawn |= {"teacher-staleness": staleness_and_lag(arms), "bytes-sent": traffic(arms)}
    return drawn | {"distillation-weights": fitted_weights(arms)}


def quality_table(summary: Summary) -> dict[str, Any]:
    """Headings, and a row for each arm. Seeds under which one of its sites has no final figure are left out."""
    metric = summary["main_metric"] or LOSS
    name = loss_in_words(summary["loss_unit"]) if metric == LOSS else metric_in_words(metric)
    by_arm: dict[str, list[Mapping[str, Any]]] = {}
    for arm in summary["arms"]:
        by_arm.setdefault(arm["name"], []).append(arm["sites"])
    rows = [[arm, *_cells(metric, seeds)] for arm, seeds in by_arm.items()]
    return {"headings": ["arm", f"validation {name}", "worst site", "best site"], "rows": rows}


def _cells(metric: str, seeds: Sequence[Mapping[str, Any]]) -> list[str]:
    finals = [{site: _final(metric, values) for site, values in sites.items()} for sites in seeds]
    known = [{site: value for site, value in of.items() if value is not None} for of in finals]
    known = [of for of, whole in zip(known, finals, strict=True) if of and len(of) == len(whole)]
    if not known:
        return [ABSENT] * 3
    means = [fmean(of.values()) for of in known]
    told = figure_in_words(metric, fmean(means), (max(means) - min(means)) / 2 if len(means) > 1 else None)
    num_rows = min((n for sites in seeds for of in sites.values() if (n := of["num_held_out"])), default=0)
    notes = [f"{len(known)} of {len(seeds)} seeds"] if len(known) < len(seeds) else []
    notes += [f"a site has {few}"] if num_rows and (few := few_rows_caveat(num_rows)) else []
    told += f" ({'; '.join(notes)})" if notes else ""
    by_site = {site: fmean(of[site] for of in known if site in of) for site in known[0]}
    ranked = sorted(by_site, key=by_site.__getitem__, reverse=not MAIN_METRICS[metric])
    worst, best = (figure_in_words(metric, by_site[ranked[at]]) for at in (0, -1))
    if worst == best:
        return [told, ABSENT, ABSENT]
    return [told, f"{worst} (site {ranked[0]})", f"{best} (site {ranked[-1]})"]


def _final(metric: str, values: Mapping[str, Any]) -> float | None:
    value: float | None = values["final_val_loss"] if metric == LOSS else values["metrics"].get(metric)
    return value if values["finished"] else None
