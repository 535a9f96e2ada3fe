"""The one channel for warnings from the training ranks. A warning appears in the script's output, the node's output,
`status` and the report.

    context.warn("the validation gives no loss: ...")    # all ranks call it, and rank 0 reports it for the site
    warn("the GPU of this rank has no room for ...")     # any rank or thread, also before `join` and after `close`

A warning must have very few false positives, and say what the user can do. Anything else is a `note`, or is not reported.
"""

from __future__ import annotations

import collections
import contextlib
import json
import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from p2pcodistill.core.files.private import private
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import WarningWithdrawn, WorkerWarned
from p2pcodistill.errors import escaped

MAX_WARNINGS = 100
"""Beyond so many open ones, warnings only reach the script's output."""

_logger = logging.getLogger("p2pcodistill")


class Warner:
    """Passes the warnings of one site to its `report`. A process may hold several sites, as in a simulation.

    Without a `report`, it prints every warning, as a command needs it, and keeps the last ones for `connect`.
    """

    def __init__(self, report: Callable[[Event], None] | None = None, *, is_muted: bool = False) -> None:
        self._report, self._is_muted = report, is_muted
        self._lock = threading.Lock()
        self._open: dict[str, str] = {}
        self._waits: set[str] = set()
        self._early: collections.deque[tuple[str, str]] = collections.deque(maxlen=MAX_WARNINGS)

    def __call__(self, why: str, *, topic: str = "") -> None:
        """Warn, unless the same words, or others on the same `topic`, are still open."""
        if not self._is_muted and (topic or why) not in self._open:
            note(why)
            self._pass_on(topic or why, why)

    def _pass_on(self, topic: str, why: str) -> None:
        with self._lock:
            if self._report is None:
                self._early.append((topic, why))
            elif topic not in self._open and len(self._open) < MAX_WARNINGS:
                self._open[topic] = why
                self._report(WorkerWarned(why))

    def withdraw(self, topic: str) -> None:
        """The warning on this `topic`, if there is one, no longer holds. It may be given again."""
        with self._lock:
            for early in [each for each in self._early if each[0] == topic]:
                self._early.remove(early)
            if self._report is not None and topic in self._open:
                self._report(WarningWithdrawn(self._open.pop(topic)))

    @contextlib.contextmanager
    def if_slow(self, after_s: float, why: str) -> Iterator[threading.Timer]:
        """Warn once this context has lasted so long, and withdraw that if it then ends without an error. Then such waits
        are usual here, and are not reported again."""

        def tell() -> None:
            if why not in self._waits:
                self._waits.add(why)
                self(why)

        timer = threading.Timer(after_s, tell)
        timer.daemon = True
        timer.start()
        try:
            yield timer
        finally:
            timer.cancel()
            timer.join()
        self.withdraw(why)

    def connect(self, report: Callable[[Event], None] | None) -> None:
        """Give warnings to this `report` from now on, beginning with those that have had none."""
        with self._lock:
            self._report, self._open, early = report, {}, [*self._early]
            self._early.clear()
        for topic, why in early if report is not None else ():
            self._pass_on(topic, why)


warn = Warner()
"""That of this process. A rank connects it when it meets its node."""


def append_to(path: Path, event: Event) -> None:
    """The `report` of a rank that its node has launched. Unlike the link, this file is there for all ranks, and until they
    exit. If the disk is full, the script's output has the warning."""
    with contextlib.suppress(OSError), open(path, "ab", buffering=0, opener=private) as file:
        file.write(json.dumps(to_record(event)).encode() + b"\n")


def note(words: str, error: BaseException | None = None) -> None:
    """For the script's output alone: news that needs no action, what cannot reach a node, or the traceback of an `error`."""
    _logger.warning("%s", escaped(words), exc_info=error)
