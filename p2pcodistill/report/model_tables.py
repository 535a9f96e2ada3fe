"""Tables of every model at every site as files, and as means over several runs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import TypeAlias

from p2pcodistill.cards.model_table import TABLE_FILE, ModelTable
from p2pcodistill.core.files.spreadsheets import write_csv
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.results.events import LONE
from p2pcodistill.results.status import SiteMetrics

Cells: TypeAlias = Mapping[str, Sequence[SiteMetrics]]
"""What each site has tested in one run."""


def mean_table(runs: Sequence[Cells]) -> ModelTable | None:
    """The means over `runs`. So that all cells are of the same runs, one that any run lacks is left out."""
    found: dict[str, dict[tuple[str, str], dict[int, SiteMetrics]]] = {}
    for index, run in enumerate(runs):
        for site, cells in run.items():
            of_site = found.setdefault(site, {})
            for cell in cells:
                of_site.setdefault((cell.kind, cell.owner), {})[index] = cell
    return ModelTable.of(
        {
            site: [_mean([*of.values()]) for of in models.values() if len(of) == len(runs)]
            for site, models in found.items()
        }
    )


def _mean(cells: Sequence[SiteMetrics]) -> SiteMetrics:
    figures: dict[str, float | None] = {}
    for name in cells[0].figures:
        values = [value for cell in cells if (value := cell.figures.get(name)) is not None]
        figures[name] = fmean(values) if len(values) == len(cells) else None
    digest = cells[0].digest if len(cells) == 1 else ""
    return replace(
        cells[0], digest=digest, num_rows=round(fmean(of.num_rows for of in cells)), figures=figures
    )


def tables_of_arms(arms: Sequence[ArmResult], baseline: str | None) -> dict[str, ModelTable]:
    """A table for each arm of a simulation in which sites work together. Its lone models are those of the arm `baseline`."""
    lone = {
        (arm.seed, site): [replace(cell, kind=LONE)]
        for arm in arms
        for site, history in arm.sites.items()
        if arm.name == baseline and (cell := history.state.own_test)
    }
    runs: dict[str, list[Cells]] = {}
    for arm in arms:
        has_tests = arm.kind != "alone" and any(of.state.tested for of in arm.sites.values())
        if (arm.kind == "codistilled" or has_tests) and arm.is_finished:
            cells = {
                site: [*of.state.tested.values(), *lone.get((arm.seed, site), ())]
                for site, of in arm.sites.items()
            }
            runs.setdefault(arm.name, []).append(cells)
    return {name: table for name, of in runs.items() if (table := mean_table(of))}


def write_tables(tables: Mapping[str, ModelTable], heading: str, folder: Path) -> Iterable[str]:
    """Write `tables` below each other as CSV, with their keys in the column `heading`. Returns the line that says where."""
    if not tables:
        return []
    sites = tuple(dict.fromkeys(site for table in tables.values() for site in table.sites))
    parts = {key: replace(table, sites=sites).columns() for key, table in tables.items()}
    write_csv(
        folder / TABLE_FILE, [{heading: [key] * len(part["model"]), **part} for key, part in parts.items()]
    )
    return [f"The test metrics are in {folder / TABLE_FILE}"]
