"""The figures of a run in words: the headline, how numbers are shown, and a table."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.metrics.scores import few_rows_caveat
from p2pcodistill.report.arms import KINDS, Kind
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import (
    ABSENT,
    byte_count,
    is_smaller,
    no_smaller,
    number,
    percent,
    score,
    speed,
    times,
)
from p2pcodistill.report.graphs import graph_lines
from p2pcodistill.report.main_metric import NAMED_LOSSES, loss_in_words
from p2pcodistill.report.modes import mode_lines
from p2pcodistill.report.notes import of_seed, seeds_without_gap, step_in_words
from p2pcodistill.report.summary import Summary
from p2pcodistill.report.verdict_text import verdict_lines

_IN_FULL = {
    "contri-\nbutions": "contributions taken in",
    "teacher\nupdates": "teachers' checkpoints loaded",
    "stale\nsteps": "mean staleness, in steps",
    "time\nlost": "time not spent on training",
    "re-\nceived": "received",
    "vs\nfp16": "checkpoints smaller than fp16",
    "steps\n/s": "steps per second",
}


def headline(summary: Summary) -> str:
    """The outcome in a few plain sentences."""
    losses, unit = summary["final_val_loss"], summary["loss_unit"]
    if not summary["is_compared"]:
        return _site_headline(summary)
    if "graphs" in summary:
        return " ".join(graph_lines(summary["graphs"]))
    if "modes" in summary and not summary["ways"]:
        return " ".join(mode_lines(summary["modes"]))
    if summary.get("against_alone"):
        choice = mode_lines(summary["modes"]) if len(summary.get("modes", {}).get("arms", ())) > 1 else []
        return " ".join([*choice, *verdict_lines(headline_entries(summary))])
    told = [f"{losses[kind]:.3f} for {_who(kind, summary)}" for kind in KINDS if losses[kind] is not None]
    if not told:
        sites = [site for arm in summary["arms"] for site in arm["sites"].values()]
        if any(site["finished"] for site in sites):  # of other kinds, or several pooled arms
            return "No codistilled or local-only sites have a result to compare: see the final losses of all arms below."
        return "No arm has finished: there is nothing to compare yet."
    metric = summary["main_metric"]
    scored = [
        f"{score(metric, value)} for {_who(kind, summary)}"
        for kind, value in summary["final_metric"].items()
        if value is not None
    ]
    sentences = [f"The final validation {metric_in_words(metric)} is {', '.join(scored)}."] if scored else []
    sentences.append(f"The final validation {loss_in_words(unit, 'loss, in {},')} is {', '.join(told)}.")
    if summary["gap_closed_ratio"] is not None:
        sentences.append(_gap_sentence(summary))
    elif not summary["has_gap"]:
        pass
    elif any(seed["final_val_loss"][kind] is None for seed in summary["by_seed"] for kind in KINDS):
        sentences.append(
            "How much of the gap is closed cannot be determined: an arm is missing or did not finish."
        )
    else:
        without = [of_seed(seed, summary) for seed in seeds_without_gap(summary)]
        sentences.append(
            f"Pooling the data gained nothing here{''.join(without)}, so there was no gap to close."
        )
    return " ".join([*sentences, *_details(summary, with_time=True), *_over_seeds(summary)])


def headline_entries(summary: Summary) -> list[dict[str, Any]]:
    """The verdicts on the sites of the arm that the headline is about."""
    ranking = summary.get("modes")
    name = (ranking and (ranking["cheapest"] or ranking["best"])) or summary["compared_arms"].get(
        "codistilled"
    )
    own = [entry for entry in summary["ways"] if entry["arm"] == name]
    return own or [*summary["ways"]]


def _details(summary: Summary, *, with_time: bool) -> list[str]:
    """Sentences on the steps, the time and the bytes that the sites took."""
    sentences, losses = [], summary["final_val_loss"]
    if "against_alone" in summary:
        pass  # a script's sites differ in their steps and validation data, so their mean curve says nothing
    elif summary["steps_to_baseline_loss_ratio"] is not None:
        steps = _with_spread(summary, "steps_to_baseline_loss_ratio", 100, 0)
        sentences.append(
            f"Together, the sites reach the local-only sites' best loss in {steps}% of the steps."
        )
    elif losses["codistilled"] is not None and losses["alone"] is not None and summary["has_steps"]:
        under = " under every seed" if len(summary["by_seed"]) > 1 else ""
        sentences.append(f"The local-only sites' best loss is not reached{under}.")
    if with_time and summary["seconds_ratio_vs_alone"] is not None:
        seconds = _with_spread(summary, "seconds_ratio_vs_alone", 1, 2)
        sentences.append(f"Training took {seconds} times as long as alone.")
    if (ratio := summary["bytes_vs_fp16_ratio"]) is not None:
        if "against_alone" in summary:
            sentences.append(
                '"vs fp16" is the size of plain 16-bit weights, divided by that of the checkpoints received.'
            )
        elif is_smaller(ratio):
            shown = _with_spread(summary, "bytes_vs_fp16_ratio", 1, 1)
            sentences.append(f"Checkpoints were {shown} times smaller than plain 16-bit weights.")
        else:
            sentences.append(f"Checkpoints were {no_smaller(ratio)} plain 16-bit weights.")
    return sentences


def _over_seeds(summary: Summary) -> list[str]:
    num_seeds = len(summary["by_seed"])
    return [f"Each result is the mean of {num_seeds} seeds, ± half their range."] if num_seeds > 1 else []


def _who(kind: Kind, summary: Summary) -> str:
    """The sites of this kind that the headline is about; with their arm, if the run has several of the kind."""
    who = {
        "codistilled": "the global model" if summary["has_global_model"] else "codistilled sites",
        "alone": "local-only sites",
        "pooled": "one site with all data pooled",
    }[kind]
    is_one_of_several = len({arm["name"] for arm in summary["arms"] if arm["kind"] == kind}) > 1
    return f"{who} (arm {summary['compared_arms'][kind]})" if is_one_of_several else who


def _site_headline(summary: Summary) -> str:
    """The headline of a single site's own run."""
    ((site, values),) = summary["arms"][0]["sites"].items()
    step = step_in_words(values["num_steps"], summary["num_steps"])
    where = "in the end" if values["finished"] else f"at step {step}"
    loss = values["final_val_loss"]
    if loss is None and not values["is_evaluated"]:
        return (
            f"{site} {'has finished, after' if values['finished'] else 'has not finished, at'} step {step}."
        )
    name, unit = (unit, "") if (unit := summary["loss_unit"]) in NAMED_LOSSES else ("loss", f" {unit}")
    shown = "is not finite" if loss is None else f"is {loss:.3f}{unit}"
    metric = summary["main_metric"]
    value = values["metrics"].get(metric)
    if value is not None and (metric != "accuracy" or 0 <= value <= 1):  # a script may log it in another unit
        few = values["num_held_out"] and few_rows_caveat(values["num_held_out"])
        where += f", on {few}" if few else ""
        return f"The validation {metric_in_words(metric)} of {site} is {score(metric, value)} {where}; its {name} {shown}."
    return f"The validation {name} of {site} {shown} {where}."


def _gap_sentence(summary: Summary) -> str:
    is_global = summary["has_global_model"]
    method, sites = ("the global model", "members") if is_global else ("codistillation", "codistilled sites")
    if summary["gap_closed_ratio"] < 0:
        return f"{method.capitalize()} was worse than the local-only baseline."
    gap = _with_spread(summary, "gap_closed_ratio", 100, 0)
    losses = summary["final_val_loss"]
    by_pooling, by_method = (losses["alone"] - losses[kind] for kind in ("pooled", "codistilled"))
    digits = max(3, 2 - math.floor(math.log10(by_pooling)))  # or a small gain would not show the share
    told = (
        f"Pooling the data lowers the local-only sites' loss by {by_pooling:.{digits}f}. "
        f"{method.capitalize()} lowers it by {by_method:.{digits}f}, which is {gap}% of that."
    )
    if has_pooled_read_less(summary):
        passes = summary["data_passes"]
        told += (
            f" The comparison flatters {method}: the pooled site has read the data only {passes['pooled']:.3g} times, "
            f"the {sites} {passes['codistilled']:.3g} times."
        )
    return told


def has_pooled_read_less(summary: Summary) -> bool:
    """Whether the pooled site is known to have read clearly less than the codistilled sites together, as it does with the
    steps and the batch of one of them."""
    pooled, codistilled = (summary["data_passes"][kind] for kind in ("pooled", "codistilled"))
    return pooled is not None and codistilled is not None and pooled < 0.9 * codistilled


def _with_spread(summary: Summary, name: str, factor: float, num_digits: int) -> str:
    """The figure `name`; over several seeds with half its range."""
    figure = f"{factor * summary[name]:.{num_digits}f}"
    spread = summary["over_seeds"] and summary["over_seeds"][name]
    return f"{figure} ± {factor * spread['half_range']:.{num_digits}f}" if spread else figure


def site_table(summary: Summary, arms: Sequence[Mapping[str, Any]], figures: Sequence[Column]) -> FittedTable:
    """A row for each site of these `arms` of the `summary`: whose it is, and then its `figures`."""
    names: list[str] = []
    ends = set()
    for arm in arms:
        ends.add(len(names) - 1)
        names += [arm["name"], *[""] * (len(arm["sites"]) - 1)]
    columns = []
    if summary["is_compared"]:  # else there is only one
        columns.append(Column("arm", names, is_text=True))
    if len(summary["seeds"]) > 1:
        columns.append(Column("seed", [str(arm["seed"]) for arm in arms for _ in arm["sites"]]))
    sites = [site + ("" if of["finished"] else "*") for arm in arms for site, of in arm["sites"].items()]
    columns.append(Column("site", sites, is_text=True))
    caption = "* did not finish. " if any(site.endswith("*") for site in sites) else ""
    return FittedTable("", [*columns, *figures], caption=caption, ends=frozenset(ends))


def time_lost(site: Mapping[str, Any]) -> str:
    """The share of a site's time that was not training. Without `time_shares`, only exchanges and waiting are known."""
    if not site["num_teacher_swaps"]:
        return ABSENT
    shares = site["time_shares"]
    return percent(1 - shares["training"]) if shares else percent(site["exchange_stall_ratio"], 2)


def table(summary: Summary, *, follows_story: bool = False) -> FittedTable:
    """A line per arm and site. The caption is the headline, or if the table `follows_story`, what that has left out."""
    sites = [values for arm in summary["arms"] for values in arm["sites"].values()]
    metric = summary["main_metric"] or "accuracy"
    columns = [
        # Language models have none; it is the last to leave.
        Column(metric_in_words(metric), [score(metric, of["metrics"].get(metric)) for of in sites], leaves=9),
        Column(
            "val\n" + loss_in_words(summary["loss_unit"], "{}"),
            [number(values["final_val_loss"], 3) for values in sites],
        ),
        Column(
            "steps to\nmatch alone", [percent(of["steps_to_baseline_loss_ratio"]) for of in sites], leaves=8
        ),
        Column(
            "contri-\nbutions" if summary["has_global_model"] else "teacher\nupdates",
            [str(of["num_teacher_swaps"] or ABSENT) for of in sites],
            leaves=4,
        ),
        Column("stale\nsteps", [number(of["mean_staleness_steps"], 1) for of in sites], leaves=6),
        Column("time\nlost", [*map(time_lost, sites)], leaves=3),
        Column("sent", [byte_count(of["bytes_sent"]) for of in sites], leaves=7),
        Column("re-\nceived", [byte_count(of["bytes_received"]) for of in sites], leaves=1),
        Column("vs\nfp16", [times(of["bytes_vs_fp16_ratio"]) for of in sites], leaves=5),
        Column("steps\n/s", [speed(of["steps_per_s"]) for of in sites], leaves=2),
    ]
    caption = headline(summary)
    if follows_story:
        gap = [] if summary["gap_closed_ratio"] is None else [_gap_sentence(summary)]
        sentences = [*gap, *_details(summary, with_time=False)]
        has_means = any("±" in sentence for sentence in sentences)  # the rows are of single seeds
        caption = " ".join([*sentences, *_over_seeds(summary)] if has_means else sentences)
    if summary["is_virtual"] and any(of["time_shares"] and of["num_teacher_swaps"] for of in sites):
        caption = f'{caption} "time lost" is measured on this machine, while "steps/s" is simulated.'.lstrip()
    is_one_fit = summary["is_exact"] and not summary["is_compared"]
    length = "exact fit" if is_one_fit else f"{summary['num_steps']} steps"
    if "against_alone" in summary and len(made := {of["num_steps"] for of in sites if of["finished"]}) > 1:
        length = f"{min(made)} to {max(made)} steps"
    shown = site_table(summary, summary["arms"], columns)
    if not summary["is_compared"]:  # a single site has room for a line for each figure
        known = [column for column in columns if column.has_values]
        names = [_IN_FULL.get(column.heading, column.heading.replace("\n", " ")) for column in known]
        figures = Column(shown.columns[0].cells[0], [column.cells[0] for column in known])
        shown = replace(shown, columns=[Column("", names, is_text=True), figures])
    return replace(shown, title=f"{summary['scenario']}: {length}", caption=shown.caption + caption)
