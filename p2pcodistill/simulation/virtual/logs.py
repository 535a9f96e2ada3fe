"""Writes the event logs of many sites in the same files and format as nodes do, with timestamps in virtual time."""

from __future__ import annotations

import json
import time
from pathlib import Path

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record

_MAX_WAITING = 2000
_MAX_WAITING_S = 1.0
"""In real time, for readers that follow the logs."""


class VirtualLogs:
    """Appends events to files, which are only open while it writes: a run may have more sites than a process can have open
    files."""

    def __init__(self) -> None:
        self._waiting: dict[Path, list[str]] = {}
        self._num_waiting = 0
        self._flushed_s = time.monotonic()

    def write(self, path: Path, time_s: float, event: Event) -> None:
        """Append one event. It reaches the file with `flush`, or with a later event, after at most some thousand of them."""
        line = json.dumps(to_record(event, time_unix_s=time_s), separators=(",", ":"), allow_nan=False)
        self._waiting.setdefault(path, []).append(line)
        self._num_waiting += 1
        if self._num_waiting >= _MAX_WAITING or time.monotonic() - self._flushed_s > _MAX_WAITING_S:
            self.flush()

    def flush(self) -> None:
        """Write all buffered events. Raises OSError."""
        waiting, self._waiting, self._num_waiting = self._waiting, {}, 0
        self._flushed_s = time.monotonic()
        for path, lines in waiting.items():
            with path.open("a", encoding="utf-8") as file:
                file.write("\n".join([*lines, ""]))
