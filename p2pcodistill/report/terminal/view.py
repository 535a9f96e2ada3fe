"""What the sites are doing right now, on a terminal or in a log.

`live.LiveView` redraws a table of all sites in place; `plain.PlainView` prints a line per site now and then. Both show each
site's `SiteState`. Nodes import these modules, so they must import neither matplotlib nor torch.
"""

from __future__ import annotations

import os
from typing import Protocol, Self, TextIO

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.errors import escaped
from p2pcodistill.report.terminal.plain import PlainView, time_stamp
from p2pcodistill.report.terminal.run_progress import RunProgress


class View(Protocol):
    """Shows records as they arrive; a context manager that leaves the terminal as it found it, and can be entered again."""

    def __enter__(self) -> Self: ...

    def __exit__(self, *_: object) -> None: ...

    def update(self, group: str, site: str, record: Record) -> None:
        """Show what `record` says of `site`. Sites of one `group` (an arm, a run) are shown together."""
        ...

    def show_jobs(self, jobs: RunProgress) -> None:
        """From now on, show the progress of the jobs that the sites belong to. Call it whenever one begins or ends."""
        ...


class NodeView(View, Protocol):
    """A view that a running node can use, too."""

    def follow_node(self, group: str, site: str, state: SiteState) -> None:
        """The records of `site` will come from a node in this process, whose log has led to `state` so far. The view goes
        on from a copy of it, so that it shows the same totals as `status` after a restart."""
        ...


def is_terminal(stream: TextIO) -> bool:
    """Whether lines on `stream` can be redrawn in place."""
    return stream.isatty() and os.environ.get("TERM", "dumb") != "dumb"


def make_view(title: str, stream: TextIO, *, is_shared: bool = False) -> NodeView:
    """The view that suits `stream`: redrawn in place on a terminal, plain lines with time stamps elsewhere, and if the
    stream `is_shared` with a script's output."""
    if not is_shared and is_terminal(stream):
        from rich.console import Console  # late: a service has no terminal

        from p2pcodistill.report.terminal.live import LiveView

        return LiveView(title, Console(file=stream))
    return PlainView(escaped(title), stream, stamp=time_stamp)
