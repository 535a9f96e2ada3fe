"""Events: records round trip, logs survive a killed writer, tails read only complete lines."""

import json
from dataclasses import fields
from typing import get_args, get_origin, get_type_hints

import pytest

from p2pcodistill.assembly.events import EVENTS, from_record, is_training_record
from p2pcodistill.assembly.features import each_feature
from p2pcodistill.core.telemetry import training_events
from p2pcodistill.core.telemetry.log import EventLog, EventTail
from p2pcodistill.core.telemetry.node_events import PeerConnected
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TeacherSwapped


def test_records_round_trip():
    event = TeacherSwapped(step=250, teacher="tokyo", incarnation=1, teacher_step=200)
    record = to_record(event, time_unix_s=12.5)
    assert record == {
        "event": "teacher-swapped",
        "time_unix_s": 12.5,
        "step": 250,
        "teacher": "tokyo",
        "incarnation": 1,
        "teacher_step": 200,
    }
    assert from_record(json.loads(json.dumps(record))) == event


def example_of(kind):
    origin, inner = get_origin(kind), get_args(kind)
    if origin is dict:
        return {example_of(inner[0]): example_of(inner[1])}
    if origin in (list, tuple):
        return origin([example_of(inner[0])])
    return example_of(inner[0]) if inner else kind()


@pytest.mark.parametrize(
    "cls", [cls for cls in EVENTS.by_name.values() if cls.__module__ == training_events.__name__]
)
def test_a_node_takes_each_event_of_training_from_its_job(cls):
    kinds = get_type_hints(cls)
    event = cls(**{field.name: example_of(kinds[field.name]) for field in fields(cls)})
    assert is_training_record(json.loads(json.dumps(to_record(event))))


def test_event_names_are_unique():
    names = [
        *EVENTS.by_name,
        *(name for each in each_feature() if each.events for name in each.events.by_name),
    ]
    assert len({*names}) == len(names) > len(EVENTS.by_name) > 15


def test_a_diverged_loss_is_null_and_still_strict_json():
    record = to_record(Evaluated(step=1, val_loss=float("nan"), duration_s=0.0))
    assert json.loads(json.dumps(record, allow_nan=False))["val_loss"] is None


@pytest.mark.parametrize("record", [{}, {"event": "no-such-event"}, {"event": "evaluated", "step": 1}])
def test_records_that_are_no_events(record):
    with pytest.raises(ValueError, match="event"):
        from_record(record)


def test_a_tail_reads_whole_lines_once_and_a_new_writer_heals_a_torn_one(tmp_path):
    path = tmp_path / "events.jsonl"
    tail = EventTail(path)
    assert list(tail.read()) == []
    seen = []
    log = EventLog(path, seen.append)
    log.write(PeerConnected(peer="tokyo"))
    assert [record["peer"] for record in tail.read()] == ["tokyo"]
    assert [record["peer"] for record in seen] == ["tokyo"]
    log.close()
    with path.open("a") as file:
        file.write('{"event":"peer-conn')
    assert list(tail.read()) == []
    log = EventLog(path)
    log.write(PeerConnected(peer="lima"))
    log.close()
    assert [record["peer"] for record in tail.read()] == ["lima"]
    assert [record["peer"] for record in EventTail(path).read()] == ["tokyo", "lima"]
