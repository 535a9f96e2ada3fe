"""`p2pcodistill status`: from the run folder alone, while the node runs and afterwards."""

from __future__ import annotations

import io
import json
import re
import time
from dataclasses import replace
from pathlib import Path

import pytest
from helpers.wording import Naming

from p2pcodistill.assembly.script_events import ScriptCompared
from p2pcodistill.core.runfolder import lock_folder
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    GroupExited,
    GroupJoined,
    GroupStalled,
    LinkMeasured,
    NodeStarted,
    NodeStopped,
    PeerConnected,
    PeerDisconnected,
    Refused,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    FinalMeanAwaited,
    FinalMeanTried,
    StepMeasured,
    TeacherGated,
    TeacherRefused,
    TeacherSwapped,
    TrainingEnded,
    TrainingStarted,
    WaitTimeoutChanged,
    WeightsAveraged,
    WeightsKept,
)
from p2pcodistill.errors import RunFolderError
from p2pcodistill.federated.global_model.events import BudgetSpent, GlobalModelJoined
from p2pcodistill.report.teaching import sources_in_words
from p2pcodistill.report.terminal.status import SiteStatus, show_status

STARTED = NodeStarted("berlin", "run", "", 1, ["tokyo", "lima"], 4711, ["tokyo", "lima"], ["tokyo"], 10)
TRAINING = (
    STARTED,
    GroupJoined(),
    TrainingStarted(0, 200, 10, 1, "cpu", "float32"),
    PeerConnected("tokyo"),
    LinkMeasured("tokyo", 12.0, 8.0, 25.0, 0, 0),
    VersionAnnounced("tokyo", 1, 50, 10),
    TeacherSwapped(55, "tokyo", 1, 50),
    VersionAnnounced("tokyo", 1, 75, 10),
    Refused("lima", "unanswered", "nobody answers at \x1b[31mlima"),
    FramePublished(1, 50, "keyframe", 10**6, 2 * 10**6),
    StepMeasured(80, 1.5, 0.2, 0.1, 10.0, 0.0, 1.0),
)


def write(folder: Path, *events: Event) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    log = EventLog(folder / "events.jsonl")
    for event in events:
        log.write_record(to_record(event, time_unix_s=time.time() - 60.0))
    log.close()
    return folder


def shown(folder: Path) -> str:
    stream = io.StringIO()
    assert show_status(folder, as_json=False, stream=stream) == 0
    return stream.getvalue()


def as_json(folder: Path) -> dict:
    stream = io.StringIO()
    assert show_status(folder, as_json=True, stream=stream) == 0
    return json.loads(stream.getvalue())


def test_nothing_is_for_now_in_a_run_that_has_finished(tmp_path):
    events = *TRAINING, TeacherGated(90, "tokyo", 1, 50, 5.5, 1.5, "its loss is worse")
    assert "for now" in shown(write(tmp_path / "open", *events))
    told = shown(write(tmp_path / "done", *events, TrainingEnded(200, True, 0, 1)))
    assert "its loss is worse" in told and "for now" not in told


def test_a_site_that_trains(tmp_path):
    folder = write(tmp_path / "berlin", *TRAINING)
    with lock_folder(folder, "node"):
        text, told = shown(folder), as_json(folder)
    assert "training (process 4711, last event 1:00 ago)" in text
    assert "80 of 200, 10.0 steps/s, 0:12 left" in text
    assert "tokyo: step 50, 1:00 old, staleness 25 steps" in text
    assert "lima: nothing has arrived yet" in text
    assert "tokyo: connected, 12.0 Mbit/s up, 8.0 Mbit/s down, 25 ms round trip" in text
    assert "nobody answers at" in text and "refused" not in text, "lima is only late"
    assert "\x1b" not in text
    assert (told["state"], told["is_running"], told["step"], told["loss"]) == ("training", True, 80, 1.5)
    tokyo = told["teachers"]["tokyo"]
    assert (tokyo["step"], tokyo["staleness_steps"], tokyo["num_taught_steps"]) == (50, 25, 25)
    assert 60 <= tokyo["age_s"] < 600
    assert told["teachers"]["lima"]["step"] is None
    assert told["links"]["tokyo"]["upload_mbit"] == 12.0
    assert not told["links"]["lima"]["is_connected"]
    assert told["num_refusals_by_reason"] == {"unanswered": 1}
    assert told["free_bytes"] > 0
    assert told["bytes_by_part"]["events"] == (folder / "events.jsonl").stat().st_size


def test_workers_that_make_no_step_are_told_until_they_do(tmp_path):
    stalled = (*TRAINING, GroupStalled(180.0, "rank 0 has waited"))
    folder = write(tmp_path / "stalled", *stalled)
    assert shown(folder) == Naming("no step", "180 s", "group.log", "rank 0 has waited")
    assert as_json(folder)["stalled_s"] == 180.0
    folder = write(tmp_path / "going", *stalled, StepMeasured(81, 1.5, 0.2, 0.1, 10.0, 0.0, 1.0))
    assert as_json(folder)["stalled_s"] is None


def test_a_node_that_was_killed_is_not_said_to_train(tmp_path):
    folder = write(tmp_path, *TRAINING)
    assert "killed (its node is not running)" in shown(folder)
    assert "same command" in shown(folder)
    assert as_json(folder)["state"] == "killed"


def test_a_site_that_has_finished_says_what_came_of_it(tmp_path):
    end = (TrainingEnded(200, True, 0.0, 1.0), GroupExited(0, None), NodeStopped("berlin", "finished"))
    folder = write(tmp_path, *TRAINING, *end)
    assert "it never learnt from lima" in shown(folder)
    assert len(as_json(folder)["shortfalls"]) == 1


@pytest.mark.parametrize("verdict", ["worse", "better"])
def test_a_script_that_has_lost_is_pointed_to_its_lone_model(tmp_path, verdict):
    compared = ScriptCompared(80, verdict, None, {"val_loss": 0.5}, {"val_loss": 0.4})
    write(tmp_path, *TRAINING, Evaluated(80, 0.5, 0, {}), compared)
    assert ("the local-only baseline" in shown(tmp_path)) == (verdict == "worse")


def test_what_came_of_averaging_weights_is_told(tmp_path):
    averaged = (
        WeightsAveraged(60, "tokyo", 1, 50, 1.0, 1.1),
        WeightsKept(85, "tokyo", 1, 75, "its loss is 3.1, and the student's 1.1"),
        FinalMeanTried(200, ["tokyo"], 0.9, 1.0, True),
    )
    text = shown(write(tmp_path, *TRAINING, *averaged))
    assert "from steps taught averaged final average tokyo 25 of 25 1 of 2 kept" in " ".join(text.split())
    assert text == Naming("tokyo after the last step", "from 1.000 to 0.900")


def test_on_a_terminal_lines_are_broken_between_words(tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "50")
    folder, terminal = write(tmp_path, *TRAINING), io.StringIO()
    terminal.isatty = lambda: True
    show_status(folder, as_json=False, stream=terminal)
    assert max(map(len, terminal.getvalue().splitlines())) <= 50
    assert "12.0 Mbit/s up, 8.0 Mbit/s down, 25 ms round trip" in " ".join(terminal.getvalue().split())


def test_a_site_says_for_whose_last_weights_it_waits(tmp_path):
    folder = write(tmp_path, *TRAINING, FinalMeanAwaited(["tokyo"], 60.0))
    with lock_folder(folder, "node"):
        text = shown(folder)
    assert text.partition("\n")[0] == Naming("berlin is blocked", "tokyo", "finish", "gives up in 0:00")
    assert " left" not in text
    with lock_folder(write(folder, WaitTimeoutChanged(0.0)), "node"):
        text = shown(folder)
    assert "averaging" in text and "waits" not in text, "it now validates what has arrived"


def test_each_site_of_a_simulation_has_a_line(tmp_path):
    for site in ("berlin", "tokyo"):
        write(tmp_path / "codistilled-seed0" / site, *TRAINING)
    lines = shown(tmp_path).splitlines()
    assert [line.partition(":")[0] for line in lines] == [
        "codistilled-seed0/berlin",
        "codistilled-seed0/tokyo",
    ]
    assert as_json(tmp_path)["codistilled-seed0/tokyo"]["step"] == 80


def test_a_folder_without_a_run_is_refused_with_advice(tmp_path):
    with pytest.raises(RunFolderError, match="no such run folder"):
        shown(tmp_path / "none")
    with pytest.raises(RunFolderError, match=r"nothing has run in .* yet"):
        shown(tmp_path)


@pytest.mark.parametrize("has_finished", [True, False])
def test_a_peer_that_has_finished_is_not_lost(tmp_path, has_finished):
    folder = write(
        tmp_path / "berlin",
        *TRAINING,
        PeerDisconnected("tokyo", "tokyo closed the connection", has_finished),
        LinkMeasured("tokyo", 12.0, 8.0, 25.0, 1, 0),
        Refused("tokyo", "unanswered", "nobody answers at the address of tokyo"),
    )
    with lock_folder(folder, "node"):
        text, link = shown(folder), as_json(folder)["links"]["tokyo"]
    assert ("tokyo: has finished and left, 12.0 Mbit/s up" in text) == has_finished
    for trouble in ("tokyo: not connected", "lost once", "the address of tokyo"):
        assert (trouble in text) != has_finished
    assert (link["has_finished"], link["num_connection_losses"]) == (has_finished, int(not has_finished))


def test_a_late_peer_is_not_refused_beside_a_peer_that_is(tmp_path):
    refused, late = (
        Refused("tokyo", "malformed", "tokyo sent x"),
        Refused("lima", "unanswered", "is lima up?"),
    )
    lines = shown(write(tmp_path / "berlin", *TRAINING, refused, late)).splitlines()
    [of_refusals] = [line for line in lines if "refused" in line]
    assert "tokyo sent x" in of_refusals and "unanswered" not in of_refusals
    assert any("is lima up?" in line for line in lines)


@pytest.mark.parametrize(("steps_per_s", "told"), [(0.0, None), (0.031, "0.031"), (2.54, "2.5")])
def test_no_speed_is_shown_as_zero(tmp_path, steps_per_s, told):
    measured = StepMeasured(10, 1.0, None, 0.1, steps_per_s, 0.0, 1.0)
    with lock_folder(folder := write(tmp_path / "berlin", *TRAINING, measured), "node"):
        assert re.findall(r"(\S+) steps/s", shown(folder)) == ([told] if told else [])


def test_a_node_that_has_ended_says_who_was_connected_until_then(tmp_path):
    text = shown(write(tmp_path / "berlin", *TRAINING, NodeStopped("berlin", "finished")))
    assert "tokyo: connected until this node ended" in text and "lima: not connected" in text


def test_a_global_model_has_no_teachers_even_before_the_workers_have_joined(tmp_path: Path) -> None:
    write(tmp_path, replace(STARTED, has_global_model=True))
    show_status(tmp_path, as_json=False, stream=(stream := io.StringIO()))
    told = stream.getvalue()
    assert "member    tokyo: nothing has arrived yet" in told and "0 contributions" in told
    assert "teacher" not in told and "checkpoint" not in told


def test_with_a_budget_the_numbers_of_frames_are_not_shown_as_steps(tmp_path: Path) -> None:
    joined = (*TRAINING[:3], GlobalModelJoined(["tokyo"], 1.0, False))
    swapped = (VersionAnnounced("tokyo", 1, 1650, 10), TeacherSwapped(55, "tokyo", 1, 1650))

    assert "1650" in shown(write(tmp_path / "steps", *joined, *swapped))
    assert "1650" not in shown(write(tmp_path / "budget", *joined, BudgetSpent(0.2, 1000, 100), *swapped))


def test_a_link_s_bottleneck_is_told_with_its_remedy(tmp_path: Path) -> None:
    folder = write(
        tmp_path / "berlin", *TRAINING, LinkMeasured("tokyo", 90.0, 8.0, 150.0, 0, 0, 12, "send-buffer")
    )
    assert "12 connections" in shown(folder) and "tcp_wmem" in shown(folder)
    assert as_json(folder)["links"]["tokyo"]["bottleneck"] == "send-buffer"


def test_a_wrong_schema_is_no_longer_shown_once_it_is_corrected(tmp_path: Path) -> None:
    refused = TeacherRefused(90, "tokyo", 1, 75, "wrong-schema", "other weights")
    assert "wrong-schema" in shown(write(tmp_path, *TRAINING, refused))
    assert "wrong-schema" not in shown(write(tmp_path, TeacherSwapped(0, "tokyo", 2, 1)))
    assert "wrong-schema" in shown(write(tmp_path, refused))
    assert as_json(tmp_path)["num_refusals_by_reason"]["wrong-schema"] == 2


def test_a_folder_of_run_folders_names_one_and_shows_no_baselines(tmp_path: Path) -> None:
    for folder in ("trial-berlin", "trial-berlin/baseline"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "events.jsonl").touch()
    with pytest.raises(RunFolderError, match=r"such as .*trial-berlin$"):
        show_status(tmp_path, as_json=False, stream=io.StringIO())


def test_the_last_screen_counts_averaging_steps_as_status_does(tmp_path):
    averaged = WeightsAveraged(60, "tokyo", 1, 50, 1.0, 1.1), FinalMeanTried(200, ["tokyo"], 0.9, 1.0, True)
    folder = write(tmp_path, *TRAINING, *averaged)
    *_, told = sources_in_words(SiteStatus.read(folder).state)
    assert "tokyo (1 averaging step and the final average)" in told and "1 of 1" in shown(folder)
