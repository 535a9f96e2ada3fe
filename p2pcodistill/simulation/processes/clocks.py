"""Wrong wall clocks: gives one to the processes of a site, and corrects the timestamps in its event log.

Only event logs depend on wall clocks, so they are all that has to be corrected for a report on several sites.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from p2pcodistill.assembly.simulation_events import FaultInjected
from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.telemetry.records import Record

_OFFSET_FILE = "offset_s"
_SLACK_S = 1.0
_CUSTOMIZE = f'''"""Written by p2pcodistill simulate: shifts the wall clock by the offset in the file next to this one."""

import pathlib
import time

_file = pathlib.Path(__file__).with_name("{_OFFSET_FILE}")
_time, _time_ns = time.time, time.time_ns
time.time = lambda: _time() + float(_file.read_text())
time.time_ns = lambda: _time_ns() + round(float(_file.read_text()) * 1e9)
'''


class WrongClock:
    """Shifts `time.time` and `time.time_ns` in Python processes that are started with `environment`. Correct until `set`."""

    def __init__(self, folder: Path) -> None:
        """Creates `folder`, which is for this clock alone."""
        self._folder = folder
        folder.mkdir(parents=True)
        (folder / "sitecustomize.py").write_text(_CUSTOMIZE)
        self.set(0.0)

    @property
    def environment(self) -> Mapping[str, str]:
        """Environment variables to add for a process."""
        known = os.environ.get("PYTHONPATH")
        folder = str(self._folder.absolute())
        return {"PYTHONPATH": os.pathsep.join([folder, known] if known else [folder])}

    def set(self, offset_s: float) -> None:
        """Shift the clock by `offset_s` from now on, also in running processes."""
        write_whole(self._folder / _OFFSET_FILE, repr(offset_s).encode())


def put_right(records: Iterable[Record], told: Iterable[Record]) -> list[Record]:
    """The `records` of a site's log with corrected timestamps.

    `told` are the simulator's records about the site, whose timestamps are correct. A change of the clock is recognised by
    the jump in the log, so offsets have to be much larger than a second.
    """
    changes = [
        (float(record["time_unix_s"]), float(record["offset_s"] or 0.0))
        for record in told
        if record["event"] == FaultInjected.name and record["kind"] == "clock"
    ]
    if not changes:
        return list(records)
    offset_s, last_s, righted = 0.0, 0.0, []
    for record in records:
        time_s = float(record.get("time_unix_s") or 0.0)
        while changes:
            changed_s, next_offset_s = changes[0]
            if last_s - _SLACK_S <= time_s - offset_s <= changed_s + _SLACK_S:
                break  # the time is plausible with the current offset
            if time_s - next_offset_s < changed_s - _SLACK_S:
                break  # the next offset would not fit either
            offset_s = next_offset_s
            del changes[0]
        last_s = time_s - offset_s
        righted.append(record | {"time_unix_s": last_s})
    return righted
