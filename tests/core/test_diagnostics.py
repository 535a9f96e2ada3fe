"""One owner takes the ranks' warnings, drops repeats, and gets them to the node."""

from __future__ import annotations

import re
import threading
from pathlib import Path

import pytest

import p2pcodistill
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.diagnostics import MAX_WARNINGS, Warner, append_to
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import WarningWithdrawn, WorkerWarned


def test_the_same_words_or_the_same_topic_are_told_once(caplog: pytest.LogCaptureFixture) -> None:
    told: list[Event] = []
    warn = Warner(told.append)
    for step in range(3):
        warn("100% of the rows are empty")
        warn(f"step {step} is slow", topic="slow")
    assert told == [WorkerWarned("100% of the rows are empty"), WorkerWarned("step 0 is slow")]
    assert caplog.messages == ["100% of the rows are empty", "step 0 is slow"]


def test_sites_in_one_process_keep_their_warnings_apart_and_other_ranks_are_silent() -> None:
    told: list[Event] = []
    for is_muted in (False, False, True):
        Warner(told.append, is_muted=is_muted)("the same")
    assert len(told) == 2


def test_a_withdrawn_warning_leaves_the_state_and_may_come_again() -> None:
    state = SiteState()
    warn = Warner(lambda event: state.update(to_record(event)))
    warn("lasting")
    warn("lima is away", topic="lima")
    warn.withdraw("lima")
    warn.withdraw("never given")
    assert state.warnings == ["lasting"]
    warn("lima is away again", topic="lima")
    assert state.warnings == ["lasting", "lima is away again"]


def test_a_command_prints_every_warning_and_a_node_gets_those_from_before_join_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    told: list[Event] = []
    warn = Warner()
    for why in ("early", "early", "over"):
        warn(why)
    warn.withdraw("over")
    warn.connect(told.append)
    warn("early")
    assert told == [WorkerWarned("early")] and caplog.messages == ["early", "early", "over"]


def test_a_flood_of_warnings_stays_in_the_scripts_output(caplog: pytest.LogCaptureFixture) -> None:
    told: list[Event] = []
    warn = Warner(told.append)
    for row in range(10 * MAX_WARNINGS):
        warn(f"row {row}")
    assert (len(told), len(caplog.messages)) == (MAX_WARNINGS, 10 * MAX_WARNINGS)


def test_a_long_wait_is_only_an_open_warning_while_it_lasts_or_if_it_fails() -> None:
    told: list[Event] = []
    has_told = threading.Event()
    warn = Warner(lambda event: (told.append(event), has_told.set()))
    with warn.if_slow(600, "quick"):
        pass
    with warn.if_slow(0, "slow"):
        assert has_told.wait(60)
    with warn.if_slow(0, "slow") as timer:
        timer.join()
    has_told.clear()
    with pytest.raises(TimeoutError), warn.if_slow(0, "in vain"):
        assert has_told.wait(60)
        raise TimeoutError
    assert told == [WorkerWarned("slow"), WarningWithdrawn("slow"), WorkerWarned("in vain")]


def test_a_warning_that_cannot_be_stored_costs_the_script_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    Warner(lambda event: append_to(tmp_path / "gone" / "warnings", event))("still printed")
    assert caplog.messages == ["still printed"]


def test_no_code_of_the_ranks_has_a_channel_of_its_own() -> None:
    package = Path(p2pcodistill.__file__).parent
    channel = re.compile(r"ogger.*\.(warning|error|exception|log)\(|warnings\.warn\(|WorkerWarned\([^)]")
    found = {
        path.relative_to(package).as_posix()
        for folder in (
            "core",
            "results",
            "own_model",
            "federated",
            "assembly",
            "training",
            "transformers",
            "lightning",
        )
        for path in (package / folder).rglob("*.py")
        if channel.search(path.read_text(encoding="utf-8"))
    }
    of_node = {name for name in found if name.endswith("/service.py")}
    of_node.add("core/node/workers/supervise.py")  # it speaks for ranks that never join
    of_node |= {"core/node/full_disk.py", "core/node/workers/attached.py"}  # the node cannot write
    assert found - of_node == {"core/diagnostics.py", "core/telemetry/training_events.py"}
