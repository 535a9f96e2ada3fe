"""`p2pcodistill report RUN…`: reports on a run folder again, or compares several."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import TextIO

from p2pcodistill.consortium.study.report.results import StudyResults
from p2pcodistill.consortium.study.report.views import report_study
from p2pcodistill.consortium.study.runs import is_study, read_study
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import EVENTS_FILE
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.report.outgoing import Outgoing, require_room_for_record
from p2pcodistill.report.recorded import RecordedRun
from p2pcodistill.report.results import require_room_for_report, tell
from p2pcodistill.report.site_run import (
    NoResultError,
    is_site_run,
    read_site_run,
    report_outgoing,
    report_site,
)
from p2pcodistill.simulation.files import SCENARIO_FILE, create_run_folder
from p2pcodistill.simulation.outcome import report
from p2pcodistill.simulation.recorded import load_recorded_scenario, read_scenario_run
from p2pcodistill.simulation.report.comparison import arms_table
from p2pcodistill.simulation.report.run_comparison import RunComparison, compare_runs, group_headline
from p2pcodistill.simulation.search import SEARCH_FOLDER

COMPARISON_NAME = "comparison"
"""Name of the folder for a comparison, next to the first run."""


def report_runs(
    texts: Sequence[str], *, baseline: str | None = None, out: Path | None = None, stream: TextIO
) -> int:
    """Report on one run again, or compare several; returns the exit status.

    Each of `texts` is the run folder of a simulation or of a node, or NAME=FOLDER. `baseline` is RUN or RUN:ARM. Files go
    into `out`, by default the run's own folder, or for several runs a new folder next to the first.

    Raises RunFolderError for folders without a usable run, and ConfigError if two runs have the same name or the baseline
    does not exist.
    """
    given = [_parse_run(text) for text in texts]
    for _, folder in given:
        _require_run(folder)
        if is_study(folder) and (len(given) > 1 or baseline is not None):
            raise ConfigError(
                f"{folder} is a study, which compares its own runs: give it alone, without --baseline"
            )
    if out is not None and (_is_run(out) and (len(given) > 1 or out.resolve() != given[0][1].resolve())):
        raise RunFolderError(
            f"--out {out} is a run folder, whose own report would be overwritten: choose another"
        )
    if out is not None and not _is_run(out):
        require_room_for_report(out)
    if len(given) == 1:
        _report_one(*given[0], baseline, out, stream)
        return 0
    names = _names(given)
    runs = [_read(folder, name) for (_, folder), name in zip(given, names, strict=True)]
    comparison = compare_runs(runs, baseline)
    if out is None:
        out = create_run_folder(given[0][1].resolve().parent, COMPARISON_NAME, datetime.now())
    else:
        make_folder(out)
    _write(comparison, out, stream)
    return 0


def _parse_run(text: str) -> tuple[str | None, Path]:
    """The name given to a run, if any, and its folder."""
    name, equals, folder = text.partition("=")
    if equals and name and folder and not Path(text).exists():
        return name, Path(folder)
    return None, Path(text)


def _is_run(folder: Path) -> bool:
    return (folder / SCENARIO_FILE).exists() or is_site_run(folder) or is_study(folder)


def _require_run(folder: Path) -> None:
    """Raise RunFolderError, with advice, if `folder` is not a run folder."""
    if not folder.exists():
        raise RunFolderError(f"no such run folder: {folder}")
    if _is_run(folder):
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
    if is_study(folder):
        report_study(StudyResults.of(read_study(folder)), out, stream)
        return
    if is_site_run(folder):
        if baseline is not None:
            raise ConfigError(
                f"{folder} is the run of a single site, which has no baseline: leave out --baseline"
            )
        require_room_for_report(out)  # a script may save its own figures in the run folder
        require_room_for_record(out)
        try:
            run = read_site_run(folder, name or folder.resolve().name)
        except NoResultError:  # what has left the site is on record all the same
            report_outgoing(Outgoing.read(folder / EVENTS_FILE), out, stream)
            raise
        make_folder(out)
        report_site(run, out, stream)
        return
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
