"""`status` and `report` of the folder of a study."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from p2pcodistill.consortium.study.report.results import StudyResults
from p2pcodistill.consortium.study.report.views import report_study, show_study
from p2pcodistill.consortium.study.runs import is_study, read_study
from p2pcodistill.errors import ConfigError
from p2pcodistill.report.part import ReportPart

if TYPE_CHECKING:
    from p2pcodistill.report.runs import ReportRequest


class StudyReport(ReportPart):
    """See `ReportPart`."""

    def show_status(self, folder: Path, as_json: bool, stream: TextIO) -> bool:
        """A row for each run."""
        if is_study(folder):
            show_study(StudyResults.of(read_study(folder)), as_json=as_json, stream=stream)
        return is_study(folder)

    def report(self, request: ReportRequest) -> bool:
        """How the models compare, over the runs."""
        folder = next((folder for _, folder in request.runs if is_study(folder)), None)
        if folder is None:
            return False
        if len(request.runs) > 1 or request.baseline is not None:
            raise ConfigError(
                f"{folder} is a study, which compares its own runs: give it alone, without --baseline"
            )
        request.require_room()
        report_study(StudyResults.of(read_study(folder)), request.out or folder, request.stream)
        return True
