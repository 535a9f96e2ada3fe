"""The files of a report, and its output on a terminal."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from rich.console import RenderableType

from p2pcodistill.report.summary import Summary
from p2pcodistill.report.terminal.last_screen import LastScreen

SUMMARY_FILE = "summary.json"
REPORT_FILE = "report.html"
RESULT_FILE = "result.md"


def write_summary(summary: Summary, folder: Path) -> None:
    """Write the figures, for programs."""
    (folder / SUMMARY_FILE).write_text(
        json.dumps(summary, indent=2, allow_nan=False) + "\n", encoding="utf-8"
    )


def tell(
    tables: Sequence[RenderableType],
    notes: Sequence[str],
    folder: Path,
    stream: TextIO,
    *,
    warnings: Sequence[str] = (),
) -> None:
    """Print the last screen of a command that has written a report into `folder`."""
    paths = [f"summary: {folder / SUMMARY_FILE}", f"report:  {folder / REPORT_FILE}"]
    LastScreen(tables, notes, warnings, paths).show(stream)
