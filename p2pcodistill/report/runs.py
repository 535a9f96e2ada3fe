"""`p2pcodistill report RUN…`: reports on a site's run folder again, and hands all else to the feature that knows it."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from p2pcodistill.assembly.features import each_feature
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import EVENTS_FILE, SCENARIO_FILE, STUDY_FILE
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.report.outgoing import Outgoing, require_room_for_record
from p2pcodistill.report.part import parts_of
from p2pcodistill.report.results import require_room_for_report
from p2pcodistill.report.site_run import (
    NoResultError,
    is_site_run,
    read_site_run,
    report_outgoing,
    report_site,
)


@dataclass(frozen=True, slots=True)
class ReportRequest:
    """The arguments of `report_runs`. Each of the `runs` is a folder, after the name that it was given, if any."""

    runs: Sequence[tuple[str | None, Path]]
    baseline: str | None
    out: Path | None
    stream: TextIO

    def require_room(self, *further: str) -> None:
        """Raise RunFolderError if the report would replace what is not its own; see `require_room_for_report`."""
        if self.out is not None and not is_run(self.out):
            require_room_for_report(self.out, *further)
        elif self.out is not None and [self.out.resolve()] != [folder.resolve() for _, folder in self.runs]:
            raise RunFolderError(
                f"--out {self.out} is a run folder, whose own report would be overwritten: choose another"
            )


def report_runs(
    texts: Sequence[str], *, baseline: str | None = None, out: Path | None = None, stream: TextIO
) -> int:
    """Report on one run again, or compare several; returns the exit status.

    Each of `texts` is the run folder of a simulation or of a node, or NAME=FOLDER. `baseline` is RUN or RUN:ARM. Files go
    into `out`, by default the run's own folder, or for several runs a new folder next to the first. A single run
    that is read-only gets a temporary folder.

    Raises RunFolderError for folders without a usable run, and ConfigError if two runs have the same name or the baseline
    does not exist.
    """
    (name, folder), *others = runs = [*map(_parse_run, texts)]
    if out is None and not others and is_run(folder) and not os.access(folder, os.W_OK):
        out = Path(tempfile.mkdtemp(prefix="p2pcodistill-report-"))
    request = ReportRequest(runs, baseline, out, stream)
    if is_site_run(folder) and not others and not (folder / STUDY_FILE).is_file():
        _report_site(folder, name or folder.resolve().name, request)
        return 0
    return 0 if any(part.report(request) for part in parts_of(each_feature())) else 1


def is_run(folder: Path) -> bool:
    """Whether a site, a study or a simulation has run in `folder`."""
    return (folder / SCENARIO_FILE).exists() or is_site_run(folder) or (folder / STUDY_FILE).is_file()


def _parse_run(text: str) -> tuple[str | None, Path]:
    """The name given to a run, if any, and its folder."""
    name, equals, folder = text.partition("=")
    if equals and name and folder and not Path(text).exists():
        return name, Path(folder)
    return None, Path(text)


def _report_site(folder: Path, name: str, request: ReportRequest) -> None:
    request.require_room()
    if request.baseline is not None:
        raise ConfigError(
            f"{folder} is the run of a single site, which has no baseline: leave out --baseline"
        )
    out = request.out or folder
    require_room_for_report(out)  # a script may save its own figures in the run folder
    require_room_for_record(out)
    try:
        run = read_site_run(folder, name)
    except NoResultError:  # what has left the site is on record all the same
        report_outgoing(Outgoing.read(folder / EVENTS_FILE), out, request.stream)
        raise
    make_folder(out)
    report_site(run, out, request.stream)
