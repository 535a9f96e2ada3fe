"""One progress bar for a whole simulation, whatever its number of sites. A pipe gets a line now and then instead."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Self, TextIO

from rich.console import Console
from rich.live import Live
from rich.text import Text

from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.words import named, printable
from p2pcodistill.report.terminal.live import REDRAW_INTERVAL_S
from p2pcodistill.report.terminal.plain import MAX_NEWS_CHARACTERS, WARNING_LABEL, time_stamp
from p2pcodistill.report.terminal.run_progress import RunProgress, about
from p2pcodistill.report.terminal.screen import MAX_BAR_CHARACTERS, bar
from p2pcodistill.report.terminal.view import is_terminal

LINE_INTERVAL_S = 30.0
MAX_WARNINGS = 8


class BarView:
    """Shows the progress of all jobs together, and each distinct warning once. See `View`."""

    def __init__(self, stream: TextIO, clock: Callable[[], float] = time.monotonic) -> None:
        self._stream, self._clock = stream, clock
        self._live = (
            Live(console=Console(file=stream), auto_refresh=False, transient=True)
            if is_terminal(stream)
            else None
        )
        self._jobs: RunProgress | None = None
        self._shown_s = float("-inf")
        self._warnings: set[str] = set()

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def update(self, group: str, site: str, record: Record) -> None:
        """See `View.update`."""
        if record.get("event") == WorkerWarned.name:
            self._warn(f"{group} {named(site)}", str(record.get("why")))
        self._show_if_due()

    def show_jobs(self, jobs: RunProgress) -> None:
        """See `View.show_jobs`."""
        self._jobs = jobs
        if jobs.running():
            self._show_if_due()

    def _warn(self, who: str, why: str) -> None:
        if why in self._warnings:
            return
        self._warnings.add(why)
        if len(self._warnings) <= MAX_WARNINGS:
            self._print(printable(f"{who}{WARNING_LABEL}{why}", max_characters=MAX_NEWS_CHARACTERS))
        elif len(self._warnings) == MAX_WARNINGS + 1:
            self._print("there are more warnings: see the report")

    def _show_if_due(self) -> None:
        interval_s = LINE_INTERVAL_S if self._live is None else REDRAW_INTERVAL_S
        if self._jobs is None or self._clock() - self._shown_s < interval_s:
            return
        self._shown_s = self._clock()
        words = printable(_in_words(self._jobs))
        if self._live is None:
            self._print(words)
        else:
            line = bar(self._jobs.share, MAX_BAR_CHARACTERS).append(f" {words}", style="default")
            line.truncate(self._live.console.width, overflow="ellipsis")
            self._live.update(line, refresh=True)

    def _print(self, line: str) -> None:
        if self._live is None:
            print(f"{time_stamp()}{line}", file=self._stream, flush=True)
        else:
            self._live.console.print(Text(line, style="yellow"), soft_wrap=True)


def _in_words(jobs: RunProgress) -> str:
    """Such as `42% done, about 2 min left: averaged (step 250 of 600)`."""
    left_s = jobs.time_left_s()
    words = f"{int(100 * jobs.share)}% done" + ("" if left_s is None else f", about {about(left_s)} left")
    match jobs.running():
        case [first]:
            return f"{words}: {first}"
        case [first, *others]:
            return f"{words}: {first} and {len(others)} more"
    return words
