"""The view for a terminal: a table of all sites (see `screen`), redrawn in place."""

from __future__ import annotations

import contextlib
import copy
import threading
import time
from collections.abc import Iterator
from typing import Self

from rich.console import Console, ConsoleOptions, RenderResult
from rich.live import Live

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.report.terminal.run_progress import RunProgress
from p2pcodistill.report.terminal.screen import Groups, screen

REDRAW_INTERVAL_S = 0.25


@contextlib.contextmanager
def redrawn(live: Live) -> Iterator[None]:
    """Show `live`, and refresh it from a thread. Rich's own thread would never be joined."""
    left = threading.Event()

    def redraw() -> None:
        while not left.wait(REDRAW_INTERVAL_S):
            live.refresh()

    thread = threading.Thread(target=redraw, name="live-view", daemon=True)
    live.start(refresh=True)
    thread.start()
    try:
        yield
    finally:
        left.set()
        thread.join()
        live.stop()


class LiveView:
    """A table with a line per site, redrawn a few times a second from a thread of its own."""

    def __init__(self, title: str, console: Console) -> None:
        self._title = title
        self._groups: Groups = {}
        self._jobs: RunProgress | None = None
        self._lock = threading.Lock()  # records come from one thread, another draws
        self._console, self._drawing = console, contextlib.ExitStack()
        self._is_real_time = False  # simulated sites may have a clock of their own

    def __enter__(self) -> Self:
        self._drawing.enter_context(redrawn(Live(self, console=self._console, auto_refresh=False)))
        return self

    def __exit__(self, *_: object) -> None:
        self._drawing.close()  # draws the last state, which stays on the screen

    def follow_node(self, group: str, site: str, state: SiteState) -> None:
        """See `NodeView.follow_node`."""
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
