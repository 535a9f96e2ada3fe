"""A log that is split into files loses nothing, whoever reads it, and tells a site's state from its end."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.core.telemetry import log as log_module
from p2pcodistill.core.telemetry.log import EventLog, EventTail
from p2pcodistill.core.telemetry.node_events import (
    LinkMeasured,
    NodeStarted,
    PeerConnected,
    PeerQuarantined,
    Refused,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state import saving
from p2pcodistill.core.telemetry.state.saving import saved
from p2pcodistill.core.telemetry.training_events import (
    StepMeasured,
    TeacherGated,
    TeacherSwapped,
    TrainingStarted,
)
from p2pcodistill.report.history import SiteHistory


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[range], SiteState]:
    """Appends steps to the log of a node whose files are small; returns the state that it has kept."""
    monkeypatch.setattr(log_module, "RECAP_INTERVAL_BYTES", 4000)
    monkeypatch.setattr(log_module, "MAX_FILE_BYTES", 20_000)

    def write(steps: range) -> SiteState:
        path = tmp_path / "events.jsonl"
        state = read_state(path)
        log = EventLog(path, state.update, recap=lambda: saved(state))
        log.write(NodeStarted("berlin", "run", "", 1, ["tokyo"], 7, ["tokyo"], ["tokyo"], 5))
        log.write(PeerConnected("tokyo"))
        log.write(LinkMeasured("tokyo", 1.0, None, 20.0, 0, 0))
        log.write(PeerQuarantined("tokyo", "flooding", 9, 60.0))
        log.write(TrainingStarted(steps.start, 1000, 10, 1, "cpu", "float32"))
        for step in steps:
            log.write(StepMeasured(step + 1, 1.0, 0.5, 0.1, 10.0, 0.0, 0.1))
            log.write(VersionAnnounced("tokyo", 1, step, 10))
            log.write(TeacherSwapped(step + 1, "tokyo", 1, step))
            log.write(Refused(None, "unknown-peer", f'a key with "{{" and \n {step}'))
        log.write(TeacherGated(steps.stop, "tokyo", 1, steps.stop, 3.0, 1.0, "it is worse"))
        log.close()
        return state

    return write


def test_nothing_is_lost_when_a_log_is_split(tmp_path, write):
    write(range(100))
    state = write(range(100, 300))
    files = sorted(path.name for path in tmp_path.iterdir())
    assert files[0] == "events-000001.jsonl.gz"
    assert len(files) > 3
    assert (tmp_path / "events.jsonl").stat().st_size < 30_000
    records = list(EventTail(tmp_path / "events.jsonl").read())
    assert [r["step"] for r in records if r["event"] == "step-measured"] == list(range(1, 301))
    history = SiteHistory.read(tmp_path / "events.jsonl")
    assert [step for step, _ in history.losses] == list(range(1, 301))
    assert history.state == state


def test_the_state_is_known_from_the_end_of_the_log(tmp_path, write, monkeypatch):
    state = write(range(300))
    assert (state.step, state.refusals.by_reason["unknown-peer"]) == (300, 300)
    for earlier in tmp_path.glob("*.gz"):
        earlier.unlink()
    assert read_state(tmp_path / "events.jsonl") == state
    monkeypatch.setattr(saving, "FORMAT", saving.FORMAT + 1)
    assert read_state(tmp_path / "events.jsonl") != state, "that of another version does not count"


def test_a_log_without_a_state_is_read_from_its_start(tmp_path):
    path = tmp_path / "events.jsonl"
    state = SiteState()
    log = EventLog(path, state.update)
    for step in range(1, 9):
        log.write(StepMeasured(step, 1.0, None, 0.1, 10.0, 0.0, 0.1))
    log.close()
    assert read_state(path) == state
    assert state.step == 8
    assert read_state(tmp_path / "none.jsonl") == SiteState()


def test_a_reader_follows_from_file_to_file(tmp_path, write):
    tail, seen = EventTail(tmp_path / "events.jsonl"), list[Record]()
    for start in range(0, 300, 20):  # some of these begin a file, some do not
        write(range(start, start + 20))
        seen += tail.read()
    assert [r["step"] for r in seen if r["event"] == "step-measured"] == list(range(1, 301))


def test_a_crash_while_a_file_is_set_aside_or_compressed_loses_nothing(tmp_path, write):
    write(range(300))
    path, packed = tmp_path / "events.jsonl", tmp_path / "events-000001.jsonl.gz"
    before = list(EventTail(path).read())
    packed.with_suffix("").write_bytes(gzip.decompress(packed.read_bytes()))  # both exist
    (tmp_path / "events-000002.jsonl.new").write_bytes(b"half")
    assert list(EventTail(path).read()) == before
    path.rename(tmp_path / "events-000099.jsonl")  # and the next one had not begun
    assert list(EventTail(path).read()) == before
    state = write(range(300, 301))
    assert state.step == 301
    assert state.refusals.by_reason["unknown-peer"] == 301
