"""The last screen of a simulation. Its length does not grow with the number of sites."""

from __future__ import annotations

import itertools
import shlex
from pathlib import Path

from rich.console import RenderableType

from p2pcodistill.core.config.strict import load_toml
from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.report.graphs import graph_lines
from p2pcodistill.report.ranking import has_clear_gain, has_gain
from p2pcodistill.report.ranking_text import adds_to_verdicts, ranking_table
from p2pcodistill.report.significance import NUM_SEEDS, TOO_FEW_SEEDS
from p2pcodistill.report.story import harmed_sites, story
from p2pcodistill.report.summary import Summary, ranking_of
from p2pcodistill.report.table import headline_entries, table
from p2pcodistill.report.verdict_text import MAX_LISTED_SITES, verdict_lines, verdict_table
from p2pcodistill.simulation.report.comparison import ArmComparison, arms_table, claims_table
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.search import SEARCH_FOLDER

type Screen = tuple[list[RenderableType], list[str]]
"""Tables, and the sentences below them."""


def screen_of_arms(
    scenario: ScenarioConfig, summary: Summary, comparison: ArmComparison | None, *, is_complete: bool
) -> Screen:
    """For a script, the ranking of its training modes, or the sites of its only one."""
    lines = story(summary) if is_complete else []
    tables: list[RenderableType] = []
    entries = headline_entries(summary) if summary.get("against_alone") else []
    is_long = len(scenario.sites) > MAX_LISTED_SITES
    modes = summary.get("modes")
    if modes and scenario.report.compares_graphs and not scenario.claims:
        pass  # the ranking has all arms
    elif comparison is not None:
        tables += [arms_table(comparison), *([claims_table(comparison)] if comparison.settled else [])]
    elif not (entries or modes) or (scenario.links and not is_long):
        tables.append(table(summary, follows_story=bool(lines)))
    num_modes = len(modes["arms"]) if modes else 0
    if modes and (is_long or adds_to_verdicts(modes)):
        tables.append(ranking_table(modes))
    if entries and num_modes <= 1:
        max_rows = MAX_LISTED_SITES // 2 if is_long else None
        tables.append(verdict_table(entries, max_rows=max_rows, is_virtual=summary["is_virtual"]))
    if is_complete and not (entries or comparison):
        lines += harmed_sites(summary)
    return tables, lines


def screen_of_graphs(summary: Summary, comparison: ArmComparison | None) -> Screen:
    """For a comparison of graphs. The rows of the sites are only in the report."""
    graphs = summary["graphs"]
    tables: list[RenderableType] = []
    if comparison is not None and len(comparison.rows) > len(graphs["arms"]) + 1:
        tables.append(arms_table(comparison))
    if comparison is not None and comparison.settled:
        tables.append(claims_table(comparison))
    without_verdict = [entry for entry in summary.get("ways", ()) if entry["verdict"] == "unknown"]
    return [*tables, ranking_table(graphs)], [*graph_lines(graphs), *verdict_lines(without_verdict)]


def more_seeds_line(scenario: ScenarioConfig, summary: Summary, folder: Path) -> str | None:
    """The command that adds seeds to the run in `folder`, if its ranking is provisional or has too few to tell."""
    ranking = ranking_of(summary)
    if ranking is None or ranking["best"] is None:
        return None
    seeds, rows = scenario.seeds, ranking["arms"]
    if max(row["num_seeds"] for row in rows) < len(seeds):  # the script ignores them, and has been warned
        return None
    winner = next(row for row in rows if row["arm"] == (ranking["cheapest"] or ranking["best"]))
    may_help = has_gain(winner) and not (has_clear_gain(winner) or winner["tie_reason_alone"])
    if ranking["is_provisional"]:
        purpose, num_new = "To confirm this provisional result", max(1, NUM_SEEDS - len(seeds))
    elif may_help or TOO_FEW_SEEDS in (winner["tie_reason_alone"], *(row["tie_reason"] for row in rows)):
        purpose, num_new = "To settle what is inconclusive", len(seeds)
    else:
        return None
    trials = folder / SEARCH_FOLDER / SCENARIO_FILE
    taken = {*seeds, *(load_toml(trials).get("seeds", ()) if trials.exists() else ())}
    new = itertools.islice((seed for seed in itertools.count() if seed not in taken), num_new)
    command = ["p2pcodistill", "simulate", "--resume", str(folder), "--seeds", *map(str, (*seeds, *new))]
    caveat = " (after an edit of the script's code, this runs everything again)" * scenario.has_script
    return f"{purpose}, add seeds{caveat}: {shlex.join(command)}"
