"""What people are told of the time that a run has taken, and which setting they are given."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Any

import pytest
from helpers.archives import unpack

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.cli.commands import main
from p2pcodistill.cli.node_result import show_result
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.models.stopwatch import ACTIVITIES
from p2pcodistill.core.node.prometheus import metrics_of, render
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    GroupJoined,
    GroupStarted,
    NodeStarted,
    PeerConnected,
    PeerDisconnected,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.saving import saved
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    EvaluatingStarted,
    TeachersAwaited,
    TeacherSwapped,
    TeachersWeighed,
    TimeSpent,
    TrainingEnded,
    TrainingStarted,
    WaitEnded,
    WeightsAveraged,
)
from p2pcodistill.report.terminal.status import SiteStatus
from p2pcodistill.report.time_shares import time_lines

LAUNCH = [
    NodeStarted("berlin", "run", "", 1, ["tokyo"], 1, ["tokyo"], ["tokyo"], 0),
    GroupStarted(0, 1, 1),
    GroupJoined(),
    TrainingStarted(0, 1000, 9, 1, "cpu", "", is_counted=True),
    TeacherSwapped(10, "tokyo", 1, 10),
]
END = TrainingEnded(1000, True, 0.0, 1.0)
FITTED = TeachersWeighed(10, {"tokyo": 1.0}, "validation")
MEAN = WeightsAveraged(20, "tokyo", 1, 20, None, None)
PUBLISHED = [FramePublished(1, step, "delta", 1, 2) for step in range(50, 1001, 50)]
AVERAGING = {"codistillation": {"averaging_share": "auto"}}
WAITING = {"codistillation": {"averaging_share": "auto", "wait_s": 600}}
PACE = TeachersAwaited(5, ["tokyo"], "pace", 600)
LOST, BACK = PeerDisconnected("tokyo", "gone"), PeerConnected("tokyo")
OUTER = {"outer_optimizer": "orthogonal"}


def config_of(table: dict[str, Any]) -> NodeConfig:
    site = {"name": "berlin", "peers": [{"name": "tokyo"}], "group": {"script": "train.py"}}
    return parse_model(NodeConfig, site | table, source="a test")


def state_after(*events: Event) -> SiteState:
    """Each event comes a second after the last."""
    state = SiteState()
    for time_s, event in enumerate((*LAUNCH, *events, END)):
        state.update(to_record(event, time_unix_s=time_s))
    return state


def spent(**seconds: float) -> TimeSpent:
    return TimeSpent(1000, **{f"{name}_s": seconds.get(name, 0.0) for name in ACTIVITIES})


def wait(phase: str, duration_s: int = 1) -> list[Event]:
    return [*[TeachersAwaited(5, ["tokyo"], phase, 600)] * duration_s, WaitEnded(5, duration_s, [])]


def log(folder: Path, *events: Event) -> None:
    with contextlib.closing(EventLog(folder / "events.jsonl")) as file:
        for event in events:
            file.write(event)


def test_all_views_give_the_sums_of_all_launches(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log(tmp_path, *LAUNCH, spent(training=50, teachers=20, waiting=5))
    log(tmp_path, saved(read_state(tmp_path / "events.jsonl")))
    log(tmp_path, *LAUNCH, END, spent(training=20, exchanges=0.1, waiting=4.9))
    told, status = "training 70%, teachers 20%, exchanges <1%, waiting 10%", SiteStatus.read(tmp_path)

    show_result(config_of({}), tmp_path, None)
    assert f"Time: {told}." in capsys.readouterr().out.splitlines()
    assert dict(status.lines())["time"] == f"{told} (of 1:40 measured)"
    as_json = json.loads(json.dumps(status.as_json()))
    assert (as_json["time_spent_s"]["training"], as_json["time_shares"]["teachers"]) == pytest.approx(
        (70, 0.2)
    )
    assert status.state.times.busy_s == pytest.approx(90.1)
    metrics = render(metrics_of(status.state, run="", version="", now_s=0, free_bytes=None))
    assert (
        'time_seconds_total{activity="teachers"} 20.0' in metrics
        and 'time_share{activity="training"} 0.7' in metrics
    )


def test_the_report_has_them_in_place_of_the_time_lost(tmp_path: Path) -> None:
    unpack(Path(__file__).with_name("stored-runs-0.8.0.tar.xz"), tmp_path)
    folder, pages = tmp_path / "averaged", []
    for later in ([], [spent(training=61, teachers=27, exchanges=12)]):
        log(folder, *later)
        assert main(["report", str(folder)]) == 0
        pages.append((folder / "report.html").read_text())
    assert [("time lost" in page, ">27%<" in page) for page in pages] == [(True, False), (False, True)]


@pytest.mark.parametrize(
    "events",
    [[], [spent(exchanges=3)], [spent(training=float("nan"))], [EvaluatingStarted(), spent(training=9)]],
    ids=["an old log", "no update", "not finite", "only evaluates"],
)
def test_nothing_is_said_without_training_that_was_measured(events: list[Event], tmp_path: Path) -> None:
    log(tmp_path, *LAUNCH, *events, END)
    status = SiteStatus.read(tmp_path)
    assert time_lines(status.state, config_of({})) == [] and "time" not in dict(status.lines())
    assert status.as_json()["time_shares"] is None


@pytest.mark.parametrize(
    ("activity", "table", "events", "named"),
    [
        ("teachers", {}, [FITTED], "--average"),
        ("teachers", {}, [], None),  # it may share examples
        ("teachers", {"codistillation": {"weight": "fitted"}}, [FITTED], "teachers, lower"),
        ("teachers", {"codistillation": {"averaging_share": "auto", "weight": "fitted"}}, [MEAN], '"auto"'),
        ("teachers", AVERAGING, [FITTED], "teachers, lower codistillation.teacher_batch_share"),
        ("teachers", {"global_model": {}}, [FITTED], None),
        ("validation", AVERAGING, [], "fewer examples"),
        ("exchanges", {}, PUBLISHED, "exchange_interval_steps"),
        ("exchanges", {}, PUBLISHED[:3], None),
        ("exchanges", WAITING, PUBLISHED, "min_exchanges"),
        ("exchanges", {"global_model": {}}, PUBLISHED, "exchange_interval_steps at all sites"),
        ("waiting", AVERAGING, [], "final_average_wait_s"),
        ("waiting", WAITING, [*wait("start", 3), *wait("pace", 2)], "together"),
        ("waiting", WAITING, [*wait("start", 3), *wait("pace", 2), *wait("pace", 2)], "fewer steps"),
        ("waiting", WAITING, [*wait("pace", 2), PACE, LOST, BACK, WaitEnded(5, 3, [])], "outages"),
        ("waiting", WAITING, [LOST, *wait("pace")], "outages"),
        ("waiting", WAITING, [LOST, BACK, PeerDisconnected("lima", "gone"), *wait("pace")], "fewer steps"),
        ("waiting", WAITING, wait("link"), "min_exchanges below 15"),
        ("waiting", WAITING, wait("keyframe"), None),
        ("waiting", {"global_model": {}}, [], "max_lead_intervals"),
        ("waiting", {"global_model": OUTER}, [], "num_tokens"),
        ("waiting", {"global_model": OUTER | {"num_tokens": 1000}}, [], None),
    ],
)
def test_the_advice_suits_the_site(
    activity: str, table: dict[str, Any], events: list[Event], named: str | None
) -> None:
    (line,) = time_lines(state_after(*events, spent(training=300, **{activity: 100})), config_of(table))
    advice = line.partition("%.")[2]
    assert named in advice if named else not advice


@pytest.mark.parametrize(("training_s", "teachers_s"), [(10, 10), (9000, 1000)])
def test_a_few_seconds_or_a_small_share_get_no_advice(training_s: float, teachers_s: float) -> None:
    (line,) = time_lines(state_after(FITTED, spent(training=training_s, teachers=teachers_s)), config_of({}))
    assert line.endswith("%.")


def test_only_the_largest_share_gets_advice() -> None:
    state = state_after(FITTED, *PUBLISHED, spent(training=100, teachers=100, exchanges=200))
    (line,) = time_lines(state, config_of({}))
    assert "exchange_interval_steps" in line and "--average" not in line


def test_a_stored_log_tells_its_time_and_its_idle_neighbour() -> None:
    state = read_state(Path(__file__).with_name("stored-time.jsonl"))
    assert state.times.seconds["training"] == 8 and state.learning.teachers["lagos"].teaching_since is None


@pytest.mark.parametrize(("is_resumed", "waiting_s"), [(True, 67.0), (False, 7.0)])
def test_the_time_of_an_aborted_attempt_does_not_count(is_resumed: bool, waiting_s: float) -> None:
    state = SiteState()
    for event in (
        TimeSpent(5, 1.0, 0.0, 0.0, 0.0, 60.0),
        GroupStarted(1, 1, 1),
        TimeSpent(0, 0.0, 0.0, 0.0, 0.0, 7.0),  # this launch waits for the others before its first step
        AttemptBegun(1, is_resumed, ""),
        TimeSpent(5, 1.0, 0.0, 0.0, 0.0, 0.0),
    ):
        state.update(to_record(event))
    assert state.times.seconds["waiting"] == waiting_s
