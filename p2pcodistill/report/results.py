"""The files of a report, and its output on a terminal."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from rich.console import Console, RenderableType
from rich.text import Text

from p2pcodistill.errors import escaped
from p2pcodistill.report.summary import Summary

SUMMARY_FILE = "summary.json"
REPORT_FILE = "report.html"
RESULT_FILE = "result.md"
_MIN_PIPED_WIDTH = 100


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
    story: Sequence[str] = (),
) -> None:
    """Print the lines of the story, the tables, the notes, and the paths of the files.

    On a terminal, lines and notes are wrapped to fit; in pipes and files, each has one line.
    """
    console = Console(file=stream)
    if not console.is_terminal:
        console.width = max(console.width, _MIN_PIPED_WIDTH)
    for line in ("", *story, "") if story else ():
        console.print(Text(escaped(line)), soft_wrap=not console.is_terminal)
    console.print(*tables)
    for note in notes:
        console.print(Text(escaped(note)), soft_wrap=not console.is_terminal)
    # Not through the console, which would wrap the paths.
    print(f"summary: {folder / SUMMARY_FILE}\nreport:  {folder / REPORT_FILE}", file=stream)
