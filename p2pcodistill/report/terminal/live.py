"""The view for a terminal: a table of all sites (see `screen`), redrawn in place."""

from __future__ import annotations

import copy
import threading
import time
from typing import Self

from rich.console import Console, ConsoleOptions, RenderResult
from rich.live import Live

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.report.terminal.run_progress import RunProgress
from p2pcodistill.report.terminal.screen import Groups, screen

REDRAW_INTERVAL_S = 0.25


class LiveView:
    """A table with a line per site, redrawn a few times a second from a thread of its own."""

    def __init__(self, title: str, console: Console) -> None:
        self._title = title
        self._groups: Groups = {}
        self._jobs: RunProgress | None = None
        self._lock = threading.Lock()  # records come from one thread, another draws
        self._console = console
        self._is_real_time = False  # simulated sites may have a clock of their own

    def __enter__(self) -> Self:
        self._live = Live(self, console=self._console, auto_refresh=False)
        # Not rich's own thread: that one is never joined.
        self._thread = threading.Thread(target=self._redraw, name="live-view", daemon=True)
        self._left = threading.Event()
        self._live.start(refresh=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._left.set()
        self._thread.join()
        self._live.stop()  # draws the last state, which stays on the screen

    def _redraw(self) -> None:
        while not self._left.wait(REDRAW_INTERVAL_S):
            self._live.refresh()

    def follow_node(self, group: str, site: str, state: SiteState) -> None:
        """See `View.follow_node`."""
        with self._lock:
            self._groups.setdefault(group, {})[site] = copy.deepcopy(state)
            self._is_real_time = True

    def update(self, group: str, site: str, record: Record) -> None:
        """See `View.update`."""
        with self._lock:
            self._groups.setdefault(group, {}).setdefault(site, SiteState()).update(record)

    def show_jobs(self, jobs: RunProgress) -> None:
        """See `View.show_jobs`."""
        self._jobs = jobs

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        with self._lock:
            size, now_s = (
                (options.max_width, console.size.height),
                time.time() if self._is_real_time else None,
            )
            lines = screen(self._title, self._groups, *size, jobs=self._jobs, now_s=now_s)
        yield from lines
