"""A full disk stops a node that trains, but not one that is about to end."""

import errno

import pytest

from p2pcodistill.core.node import full_disk
from p2pcodistill.core.telemetry.log import EventLog, read_events
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import LoopEnded, StateKept


class Disk:
    """Stands in for the log's file, and takes so many more bytes."""

    def __init__(self, log: EventLog, room_bytes: int) -> None:
        self._file, self.room_bytes, log._file = log._file, room_bytes, self

    def write(self, data: bytes) -> int:
        if not self.room_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.room_bytes -= (num_bytes := self._file.write(data[: self.room_bytes]))
        return num_bytes


@pytest.mark.parametrize("when", ["in training", "at the end", "for too long"])
async def test_events_wait_in_memory_at_the_end(tmp_path, monkeypatch, when):
    monkeypatch.setattr(full_disk, "RETRY_S", 0)
    monkeypatch.setattr(full_disk, "WRITE_PATIENCE_S", -1 if when == "for too long" else 1e9)
    state, failures = CoreState(), []
    log = EventLog(path := tmp_path / "events.jsonl", state.update)
    waiting, disk = full_disk.FullDiskRetries(log, state, failures.append), Disk(log, 10)
    log.write(StateKept() if when == "in training" else LoopEnded(5, 1.0))
    waiting.retry()
    assert bool(failures) == (when != "at the end") and len(state.warnings) == (when != "in training")
    disk.room_bytes = 10_000
    await waiting.drained()
    log._file = disk._file
    log.close()
    assert not state.warnings and len([*read_events(path)]) == (1 if when == "in training" else 3)
