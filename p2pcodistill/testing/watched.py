"""A node that a test watches: its process, its events, and why it has failed."""

from __future__ import annotations

import asyncio
import difflib
import math
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from p2pcodistill.assembly.events import EVENTS
from p2pcodistill.assembly.features import each_feature, folder_of_event
from p2pcodistill.assembly.mirror.originals import mirrored
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.node.workers.group_process import from_traceback, log_tail
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.ending import shows_finish
from p2pcodistill.errors import ConfigError, GroupError
from p2pcodistill.simulation.processes.site_process import (
    OUTLIVED_TIMEOUT_S,
    SiteProcess,
    describe_exit,
    survivors,
)
from p2pcodistill.testing.node_process import POLL_S, NodeProcess

_TIDYING_S = 2.0
"""How long nodes get to remove their temporary files before they are killed, and then their guards to kill the ranks."""
_SIGNAL_INTERVAL_S = 0.1
_MAX_LINES = 200
_NODE_SAYS = "p2pcodistill: "


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of a site whose node has exited.

    Attributes:
        name: The site's name.
        folder: Its run folder. Pass it to `p2pcodistill.load_weights` or to the command `report`.
        status: The node's exit status, or minus the number of the signal that killed it.
        has_finished: Whether training completed, even if the node was stopped afterwards.
        cause: If `status` is not 0, the traceback or the last lines from the logs of the node and the ranks.
        events: All records of the site's `events.jsonl`, including those from before a restart.
    """

    name: str
    folder: Path
    status: int
    has_finished: bool
    cause: str
    events: list[Record] = field(repr=False)


class WatchedSite:
    """The site `name`, whose node writes its output to `log`, and its events into `run_folder`."""

    def __init__(self, name: str, log: Path, run_folder: Path) -> None:
        self.name = name
        self.node = NodeProcess(name, log, stop_timeout_s=math.inf)  # a node has its own limit
        self.follow(run_folder)

    def follow(self, run_folder: Path) -> None:
        """Read the events in this folder from now on."""
        self.run_folder = run_folder
        self._tail = EventTail(RunPaths(run_folder).events)
        self._records: list[Record] = []
        self._state, self._num_in_state = SiteState(), 0
        self._num_earlier = self._num_log_bytes = self._num_group_log_bytes = 0

    async def launch(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        """Start the node with this `command`."""
        self._num_earlier = len(self.events)
        self._num_log_bytes = _size_of(self.node.log)
        self._num_group_log_bytes = _size_of(RunPaths(self.run_folder).group_log)
        self.node.environment = environment
        await self.node.start(command)

    @property
    def events(self) -> list[Record]:
        """The records of the site's `events.jsonl` so far, including those from before a restart."""
        self._records += self._tail.read()
        return self._records

    def news(self) -> Callable[[], list[Record]]:
        """A function that returns each event since the last start once."""
        num_read = self._num_earlier

        def read() -> list[Record]:
            nonlocal num_read
            records = self.events[num_read:]
            num_read += len(records)
            return records

        return read

    @property
    def status(self) -> int | None:
        """The node's exit status, or None while it is running."""
        return None if self.node.process is None else self.node.process.returncode

    async def until(
        self, event: str, condition: Callable[[Record], object] = lambda _: True, *, count: int = 1
    ) -> Record:
        """Wait until the site has logged an event. Events that it logged earlier count, too.

        Args:
            event: The event's name, such as `teacher-swapped`.
            condition: A predicate on the event's record, which is a dictionary.
            count: The number of matching events to wait for, including those from before a restart.

        Returns:
            The record of the last of these events.

        Raises:
            ConfigError: No event has this name.
            GroupError: This site exited without logging the event, or any site failed.
        """
        _require_known(event)
        num_read, found = 0, list[Record]()

        def has_happened() -> bool:
            nonlocal num_read
            for record in self.events[num_read:]:
                num_read += 1
                if record["event"] == event and condition(record):
                    found.append(record)
                    if len(found) >= count:
                        return True
            return False

        await self.wait_for(has_happened, f"the event {event!r}")
        return found[-1]

    async def wait_for(self, has_happened: Callable[[], bool], what: str) -> None:
        """Raises GroupError if the node ends before `what`."""
        was_running = self.node.is_running  # before the events are read, which are complete once it has ended
        while not has_happened():
            self._check()
            if not was_running:
                raise GroupError(self.ending(f" before {what}"))
            await asyncio.sleep(POLL_S)
            was_running = self.node.is_running

    def _check(self) -> None:
        """Raise if any wait should end."""

    def state(self) -> SiteState:
        """What the events say of the site now."""
        for record in self.events[self._num_in_state :]:
            self._state.update(record)
            self._num_in_state += 1
        return self._state

    def result(self) -> Result:
        """Of a node that has ended."""
        assert self.status is not None
        cause = self.ending() if self.status else ""
        return Result(
            self.name, self.run_folder, self.status, shows_finish(self.state()), cause, [*self.events]
        )

    def ending(self, when: str = "") -> str:
        """How the node has ended, and with which last words since its last start."""
        how = "was not started" if self.status is None else describe_exit(self.status)
        group_log = RunPaths(self.run_folder).group_log
        of_ranks = self._lines_of(group_log, self._num_group_log_bytes)
        of_node = self._lines_of(self.node.log, self._num_log_bytes)
        # The node's message may end with the ranks' last lines.
        first = max(
            (index for index, line in enumerate(of_node) if line.startswith(_NODE_SAYS)), default=None
        )
        said = (
            from_traceback(of_node)
            if first is None
            else [line for line in of_node[first:] if line not in of_ranks]
        )
        told = [f"the site {self.name} {how}{when}"]
        for whose, log, lines in (
            ("node", self.node.log, said),
            ("ranks", group_log, from_traceback(of_ranks)),
        ):
            told += [f"--- from the {whose}, in {log}", *lines] if lines else []
        return "\n".join(told)

    def _lines_of(self, log: Path, from_bytes: int) -> list[str]:
        return self._unmirrored(log_tail(log, max_lines=_MAX_LINES, from_bytes=from_bytes)).splitlines()

    def _unmirrored(self, text: str) -> str:
        """With the paths of the user's files in place of those in a mirror, which lies beside the node's log."""
        return text.replace(str(mirrored(self.node.log.parent, Path("/"))), "")


def _require_known(event: str) -> None:
    """A wait for a misspelt event would never end."""
    if event in EVENTS.by_name or folder_of_event(event):
        return
    names = [
        *EVENTS.by_name,
        *(name for each in each_feature() if each.events for name in each.events.by_name),
    ]
    near = difflib.get_close_matches(str(event).lower(), names, n=1)
    advice = (
        f"did you mean {near[0]!r}?" if near else "take a name from events.jsonl, such as 'teacher-swapped'"
    )
    raise ConfigError(f"no site logs an event {event!r}: {advice}")


def _size_of(file: Path) -> int:
    return file.stat().st_size if file.exists() else 0


async def end_all(nodes: Sequence[SiteProcess]) -> None:
    """End these nodes and all their processes within seconds, without checkpoints. If this is cancelled, they are killed
    all the same. Raises GroupError if any cannot be killed."""
    running = [node for node in nodes if node.is_running]
    below = []
    try:
        number, deadline_s = signal.SIGTERM, time.monotonic() + _TIDYING_S
        while (left := [node for node in running if node.is_running]) and time.monotonic() < deadline_s:
            for node in left:
                below += node.descendants()
                node.is_expected_to_end = True
                node.send(number)
            number = signal.SIGINT  # as a second signal, it stops a node at once
            await asyncio.sleep(_SIGNAL_INTERVAL_S)
    finally:
        for node in running:
            node.kill_now()
    for node in running:
        await node.wait()
    for process in (stubborn := await survivors([*{*below}], _TIDYING_S)):
        with suppress(psutil.NoSuchProcess):
            process.kill()
    if outlived := await survivors(stubborn, OUTLIVED_TIMEOUT_S):
        raise GroupError(f"processes of the sites cannot be killed, as if a GPU's driver hangs: {outlived}")
