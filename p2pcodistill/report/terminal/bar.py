"""One progress bar for a whole simulation, whatever its number of sites. A pipe gets a line now and then instead."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Self, TextIO

from rich.console import Console
from rich.live import Live
from rich.text import Text

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.node_events import GroupStalled
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.words import named, printable
from p2pcodistill.report.terminal.live import redrawn
from p2pcodistill.report.terminal.plain import MAX_NEWS_CHARACTERS, WARNING_LABEL, time_stamp
from p2pcodistill.report.terminal.progress import stall_in_words
from p2pcodistill.report.terminal.run_progress import RunProgress, about
from p2pcodistill.report.terminal.screen import MAX_BAR_CHARACTERS, bar
from p2pcodistill.report.terminal.view import is_terminal

LINE_INTERVAL_S = 30.0
MAX_WARNINGS = 8


class BarView:
    """Shows the progress of all jobs together, and each distinct warning once. See `View`."""

    def __init__(self, stream: TextIO, clock: Callable[[], float] = time.monotonic) -> None:
        self._stream, self._clock = stream, clock
        self._console = Console(file=stream) if is_terminal(stream) else None
        self._drawing = contextlib.ExitStack()
        self._jobs: RunProgress | None = None
        self._begun_s, self._printed_s = clock(), float("-inf")
        self._warnings: set[str] = set()

    def __enter__(self) -> Self:
        if self._console is not None:
            live = Live(self, console=self._console, auto_refresh=False, transient=True)
            self._drawing.enter_context(redrawn(live))
        return self

    def __exit__(self, *_: object) -> None:
        self._drawing.close()

    def __rich__(self) -> Text:
        if self._jobs is None:
            return Text()
        elapsed = timedelta(seconds=int(self._clock() - self._begun_s))
        words = f" {elapsed} {_in_words(self._jobs)}"
        return Text.assemble(
            bar(self._jobs.share, MAX_BAR_CHARACTERS), words, no_wrap=True, overflow="ellipsis"
        )

    def follow_node(self, group: str, site: str, state: SiteState) -> None:
        """See `View.follow_node`. The bar shows nothing of a single site."""

    def update(self, group: str, site: str, record: Record) -> None:
        """See `View.update`."""
        if record.get("event") == WorkerWarned.name:
            self._warn(f"{group} {named(site)}", str(record.get("why")))
        elif record.get("event") == GroupStalled.name:  # one script holds up all sites
            stalled = GroupStalled(record["silent_s"], record["last_line"])
            self._warn(f"{group} {named(site)}", stall_in_words(stalled))
        self._print_if_due()

    def show_jobs(self, jobs: RunProgress) -> None:
        """See `View.show_jobs`."""
        self._jobs = jobs
        if jobs.running():
            self._print_if_due()

    def _warn(self, who: str, why: str) -> None:
        if why in self._warnings:
            return
        self._warnings.add(why)
        if len(self._warnings) <= MAX_WARNINGS:
            self._print(printable(f"{who}{WARNING_LABEL}{why}", max_characters=MAX_NEWS_CHARACTERS))
        elif len(self._warnings) == MAX_WARNINGS + 1:
            self._print("there are more warnings: see the report")

    def _print_if_due(self) -> None:
        if (
            self._console is None
            and self._jobs is not None
            and self._clock() - self._printed_s >= LINE_INTERVAL_S
        ):
            self._printed_s = self._clock()
            self._print(_in_words(self._jobs))

    def _print(self, line: str) -> None:
        if self._console is None:
            print(f"{time_stamp()}{line}", file=self._stream, flush=True)
        else:
            self._console.print(Text(line, style="yellow"), soft_wrap=True)


def _in_words(jobs: RunProgress) -> str:
    """Such as `42% done, about 2 min left: averaged (step 250 of 600)`."""
    left_s = jobs.time_left_s()
    words = f"{int(100 * jobs.share)}% done" + ("" if left_s is None else f", about {about(left_s)} left")
    match [*map(printable, jobs.running())]:
        case [first]:
            return f"{words}: {first}"
        case [first, *others]:
            return f"{words}: {first} and {len(others)} more"
    return words
