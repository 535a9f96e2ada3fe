"""The files of a report, and its output on a terminal."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from rich.console import RenderableType

from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.files.foreign import require_room
from p2pcodistill.report.summary import Summary
from p2pcodistill.report.terminal.last_screen import LastScreen

SUMMARY_FILE = "summary.json"
REPORT_FILE = "report.html"
RESULT_FILE = "result.md"
_PAGE_MARK = b"default-src 'none'; style-src 'unsafe-inline'"
_WRITTEN = (SUMMARY_FILE, REPORT_FILE, RESULT_FILE, "runs.csv", "cross-site.csv", "pictures")


def require_room_for_report(folder: Path, *further: str) -> None:
    """Raise RunFolderError if a report, with files of these `further` patterns, would replace files in `folder` that belong
    to no earlier one."""
    page = folder / REPORT_FILE
    if not (page.is_file() and _PAGE_MARK in page.read_bytes()):
        require_room(folder, (*_WRITTEN, *further))


def write_summary(summary: Summary, folder: Path) -> None:
    """Write the figures, for programs."""
    write_whole(folder / SUMMARY_FILE, (json.dumps(summary, indent=2, allow_nan=False) + "\n").encode())


def tell(
    tables: Sequence[RenderableType],
    notes: Sequence[str],
    folder: Path,
    stream: TextIO,
    *,
    warnings: Sequence[str] = (),
    last_line: str | None = None,
) -> None:
    """Print the last screen of a command that has written a report into `folder`."""
    paths = [f"summary: {folder / SUMMARY_FILE}", f"report:  {folder / REPORT_FILE}"]
    LastScreen(tables, notes, warnings, [*paths, *filter(None, [last_line])]).show(stream)
