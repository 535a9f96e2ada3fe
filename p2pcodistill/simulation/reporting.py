"""`p2pcodistill report RUN…`: reports on a simulation again, or compares several runs."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import TextIO

from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.report.part import ReportPart
from p2pcodistill.report.recorded import RecordedRun
from p2pcodistill.report.results import tell
from p2pcodistill.report.runs import ReportRequest, is_run
from p2pcodistill.report.site_run import (
    is_site_run,
    read_site_run,
)
from p2pcodistill.simulation.files import create_run_folder
from p2pcodistill.simulation.outcome import report
from p2pcodistill.simulation.recorded import load_recorded_scenario, read_scenario_run
from p2pcodistill.simulation.report.comparison import arms_table
from p2pcodistill.simulation.report.run_comparison import RunComparison, compare_runs, group_headline
from p2pcodistill.simulation.search import SEARCH_FOLDER

COMPARISON_NAME = "comparison"
"""Name of the folder for a comparison, next to the first run."""
_PICTURES = (
    "*-over-steps*",
    "*-over-rounds.*",
    "*-over-seconds.*",
    "*-over-bytes.*",
    "loss-over-*",
    "final-loss.*",
    "churn.*",
    "calibration-error.*",
    "diversity.*",
    "loss-by-site.*",
    "teacher-staleness.*",
    "distillation-weights.*",
    "steps-behind.*",
    "bytes-sent.*",
    "site-states.*",
    "knowledge-spread.*",
    "knowledge-arrivals.*",
)


class SimulationReport(ReportPart):
    """See `ReportPart`."""

    def report(self, request: ReportRequest) -> bool:
        """Of a simulation, or a comparison of several runs. Any other request is refused."""
        given, out = request.runs, request.out
        for _, folder in given:
            _require_run(folder)
        request.require_room(*_PICTURES)
        if len(given) == 1:
            _report_one(*given[0], request.baseline, out, request.stream)
            return True
        runs = [_read(folder, name) for (_, folder), name in zip(given, _names(given), strict=True)]
        comparison = compare_runs(runs, request.baseline)
        if out is None:
            out = create_run_folder(given[0][1].resolve().parent, COMPARISON_NAME, datetime.now())
        else:
            make_folder(out)
        _write(comparison, out, request.stream)
        return True


def _require_run(folder: Path) -> None:
    """Raise RunFolderError, with advice, if `folder` is not a run folder."""
    if not folder.exists():
        raise RunFolderError(f"no such run folder: {folder}")
    if is_run(folder):
        return
    if (folder / SEARCH_FOLDER / SCENARIO_FILE).exists():
        raise RunFolderError(
            f"{folder} was stopped before anything started, so there is nothing to report: run its scenario again"
        )
    outer = next((parent for parent in folder.resolve().parents if (parent / SCENARIO_FILE).exists()), None)
    if outer is not None:
        raise RunFolderError(f"{folder} is part of a run: report on the whole run, {outer}")
    raise RunFolderError(
        f"{folder} is not a run folder of p2pcodistill simulate or p2pcodistill node: choose one, such as runs/latest"
    )


def _report_one(
    name: str | None, folder: Path, baseline: str | None, out: Path | None, stream: TextIO
) -> None:
    out = out or folder
    scenario = load_recorded_scenario(folder)
    if baseline is not None:
        run_name, _, arm = baseline.rpartition(":")
        if run_name and run_name not in (name, str(folder), scenario.name):
            raise ConfigError(
                f"--baseline {baseline} does not name this run: with a single run, give one of its arms"
            )
        baseline = arm
    make_folder(out)
    report(scenario, folder, stream, out=out, baseline=baseline, is_partial=True)


def _read(folder: Path, name: str) -> RecordedRun:
    return read_site_run(folder, name) if is_site_run(folder) else read_scenario_run(folder, name)


def _names(given: Sequence[tuple[str | None, Path]]) -> list[str]:
    """The name of each run: the given one, else its scenario's name if that is unique, else its folder's."""
    short = [name or _short_name(folder) for name, folder in given]
    names = [
        name or (short[index] if short.count(short[index]) == 1 else folder.resolve().name)
        for index, (name, folder) in enumerate(given)
    ]
    for name, (_, folder) in zip(names, given, strict=True):
        if names.count(name) > 1:
            raise ConfigError(f"two runs are called {name!r}: give them names, as in mine={folder}")
    return names


def _short_name(folder: Path) -> str:
    return folder.resolve().name if is_site_run(folder) else load_recorded_scenario(folder).name


def _write(comparison: RunComparison, out: Path, stream: TextIO) -> None:
    from p2pcodistill.simulation.report.run_comparison_html import (
        write_run_comparison,  # late: imports matplotlib
    )

    title = "Comparison of " + ", ".join(run.name for run in comparison.runs)
    write_run_comparison(comparison, out, title=title)
    tables = [
        arms_table(group.comparison, title=f"{group.title}, {group.loss_unit}") for group in comparison.groups
    ]
    notes = [*map(group_headline, comparison.groups), *comparison.notes]
    tell(tables, notes, out, stream)
