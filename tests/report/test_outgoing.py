"""The record of what has left a site."""

import csv
import io
import json
import shutil
from pathlib import Path

import pytest
import torch
from federated.sums.parties import Parties

from p2pcodistill.assembly.state import read_state
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.core.telemetry.node_events import FramePublished, MemberTrustChanged, NodeStarted
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.ending import ending_of
from p2pcodistill.core.telemetry.training_events import FramesDescribed, RowsCounted, TrainingStarted
from p2pcodistill.errors import RunFolderError
from p2pcodistill.federated.sums.events import PartPublished, SumTaken
from p2pcodistill.federated.sums.records import MaskedPart, decode
from p2pcodistill.report.outgoing import OUTGOING_FILE, Kind, Outgoing, items_of
from p2pcodistill.report.runs import report_runs

STORED_RUN = Path(__file__).parent / "stored-run"
OTHERS = ["lima", "tokyo"]
STARTED = NodeStarted("berlin", "trial", "", 1, OTHERS, 1, OTHERS, OTHERS)
ALL = ["berlin", *OTHERS]


def items(*events):
    return [*items_of(to_record(event, time_unix_s=60.0 * at) for at, event in enumerate(events))]


def test_every_part_that_leaves_a_site_is_on_record_even_without_a_total():
    net = Parties("abcd")
    net.start()
    for name, num_rows in zip("abc", (10, 20, 30), strict=True):
        net.ask(name, torch.ones(2), num_rows=num_rows)
    net.ask("d", torch.ones(2), adds=False, num_rows=3)
    while not net.published["a"]:
        net.deliver(1)
    assert not net.answers["a"]
    net.run()
    records = [decode(content) for _, _, content in net.sent if isinstance(content, bytes)]
    signers = {
        each.signer
        for some in records
        if isinstance(some, list)
        for each in some
        if isinstance(each.says, MaskedPart)
    }
    assert signers == {name for name, events in net.published.items() if events} == set("abc")
    [event] = net.published["b"]
    assert (event.title, event.num_rows, event.members, event.recipients) == ("x", 20, [*"abc"], [*"acd"])


def test_the_last_frame_is_of_the_last_step_unless_the_script_trains_on():
    frames = [FramePublished(1, step, "delta", 100, 200) for step in (40, 41, 50)]
    found = items(STARTED, TrainingStarted(0, 40, 10, 1, "cpu", "float32"), *frames)
    assert [item.title for item in found] == ["delta of step 40", "delta of step 40", "delta of step 50"]


def test_frames_are_recorded_with_their_time_their_rows_and_the_students_of_that_time():
    frames = [FramePublished(1, step, "keyframe", 100, 200) for step in (5, 10)]
    first, second = items(
        STARTED, RowsCounted(70), frames[0], MemberTrustChanged("lima", False, ""), frames[1]
    )
    assert (first.time_unix_s, first.kind, first.num_rows, first.recipients) == (
        120,
        Kind.FRAME,
        70,
        (*OTHERS,),
    )
    assert second.recipients == ("tokyo",) and "10" in second.title


def test_each_launch_says_whether_weights_or_predictions_leave():
    frame = FramePublished(1, 5, "keyframe", 100, 200)
    found = items(STARTED, FramesDescribed(False), frame, FramesDescribed(True), frame)
    assert [item.kind for item in found] == [Kind.WEIGHTS, Kind.PREDICTIONS]


def test_initial_weights_are_named_and_rest_on_no_rows():
    frames = FramePublished(1, 0, "keyframe", 100, 200, is_start=True), FramePublished(1, 1, "delta", 9, 200)
    start, frame = items(STARTED, RowsCounted(70), *frames)
    assert (start.kind, start.num_rows, start.recipients) == (Kind.INITIAL, None, (*OTHERS,))
    assert (frame.kind, frame.num_rows) == (Kind.FRAME, 70)


def test_a_sum_is_recorded_once_and_only_if_the_site_has_added_to_it():
    [item] = items(
        STARTED,
        PartPublished("mean", 0, 70, 16, ALL, OTHERS),
        SumTaken("mean", 0, ALL, [], 16),
        SumTaken("mean", 1, OTHERS, [], 16),
    )
    assert (item.kind, item.num_rows, item.summed_with) == (Kind.PART, 70, (*OTHERS,))


def test_a_log_of_an_earlier_release_shows_its_sums_without_their_rows():
    [item] = items(STARTED, SumTaken("mean", 0, ["berlin", "lima"], [], 16))
    assert (item.num_rows, item.summed_with, item.recipients) == (None, ("lima",), (*OTHERS,))


def test_a_sentence_only_speaks_of_rows_that_were_counted():
    frame = FramePublished(1, 5, "keyframe", 100, 200)
    assert "rows" not in Outgoing(items(STARTED, frame)).sentences()[0]
    counted = items(STARTED, RowsCounted(70), frame, RowsCounted(90), frame)
    assert "70 to 90 rows" in Outgoing(counted).sentences()[0]


def test_the_stored_log_of_a_teacher_whose_student_never_came_is_read():
    log = Path(__file__).with_name("stored-only-teaching.jsonl")
    assert [item.kind for item in Outgoing.read(log).items] == [Kind.WEIGHTS]
    ending = ending_of(read_state(log))
    assert "may not have reached lima" in ending.shortfalls[0] and not ending.is_fault


def test_a_report_replaces_an_earlier_record_but_no_file_of_the_users(tmp_path):
    folder, out = shutil.copytree(STORED_RUN, tmp_path / "run"), tmp_path / "out"
    for _ in range(2):
        report_runs([str(folder)], out=out, stream=io.StringIO())
    for place in (out, tmp_path):  # beside an earlier report, and alone
        (own := place / OUTGOING_FILE).write_text("time,calls\n")
        with pytest.raises(RunFolderError, match=r"outgoing\.csv would be replaced"):
            report_runs([str(folder)], out=place, stream=io.StringIO())
        assert own.read_text() == "time,calls\n"


def test_a_stored_record_is_read():
    part, frame = Outgoing.read(Path(__file__).with_name("stored-outgoing.jsonl")).items
    assert (part.kind, part.title, part.num_rows, part.recipients) == (Kind.PART, "mean #0", 60, (*OTHERS,))
    assert (frame.kind, frame.num_rows, frame.num_bytes) == (Kind.FRAME, 70, 100)


def run_folder(path, records):
    path.mkdir()
    shutil.copy(STORED_RUN / "config.json", path)
    (path / "events.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return path


def test_the_report_shows_the_record_and_keeps_names_as_text(tmp_path):
    stored = [*EventTail(STORED_RUN / "events.jsonl").read()]
    part = PartPublished("=<b>x", 0, 1234, 16, ALL, OTHERS)
    folder, stream = run_folder(tmp_path / "run", [*stored, to_record(part)]), io.StringIO()
    assert report_runs([str(folder)], stream=stream) == 0
    with (folder / OUTGOING_FILE).open(encoding="utf-8-sig") as file:
        *frames, last = csv.DictReader(file)
    assert len(frames) == sum(record["event"] == FramePublished.name for record in stored) > 0
    assert (last["rows"], last["for"]) == ("1234", "lima, tokyo") and not last["name"].startswith("=")
    page = (folder / "report.html").read_text()
    assert "1,234 sequences" in page and "1,234 sequences" in stream.getvalue()
    assert "&lt;b&gt;x" in page and "<b>x" not in page


def test_a_run_without_a_result_has_its_record_all_the_same(tmp_path):
    events = STARTED, PartPublished("mean", 0, 70, 16, ALL, OTHERS)
    folder, stream = run_folder(tmp_path / "run", map(to_record, events)), io.StringIO()
    with pytest.raises(RunFolderError):
        report_runs([str(folder)], stream=stream)
    assert "70 rows" in stream.getvalue() and (folder / OUTGOING_FILE).exists()
