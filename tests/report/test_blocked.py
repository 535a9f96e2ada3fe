"""All views agree on a site that is blocked, and on the totals after a restart."""

from __future__ import annotations

import io
import os
import time
from pathlib import Path

import pytest
from helpers.wording import Naming
from report.test_status import as_json, shown
from rich.console import Console

from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.cards.card import TimeLeft, allowed_card, full_card
from p2pcodistill.cards.config import FIELDS, CardsConfig
from p2pcodistill.cards.overview import MemberOverview, Overview
from p2pcodistill.core.node.prometheus import metrics_of
from p2pcodistill.core.runfolder import beat, lock_folder
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import (
    GroupStalled,
    GroupStarted,
    NodeStarted,
    NodeStopped,
    NodeStopping,
    PeerConnected,
    TrafficMeasured,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.saving import adapter_of, saved
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    Evaluated,
    FinalMeanAwaited,
    StepsCounted,
    TeachersAwaited,
    TimeSpent,
    TrainingStarted,
    WaitEnded,
    WaitTimeoutChanged,
)
from p2pcodistill.federated.cross_site.events import KeptWeightsAwaited
from p2pcodistill.federated.global_model.events import GlobalModelJoined, MembersAwaited
from p2pcodistill.federated.sums.events import SumAwaited
from p2pcodistill.report.federation import overview_lines
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.terminal.live import LiveView
from p2pcodistill.report.terminal.plain import PlainView
from p2pcodistill.report.terminal.progress import describe

NOW_S = 1_700_000_000.0
"""In the past, so that a new lock counts as a fresh heartbeat."""
STARTED = NodeStarted("berlin", "run", "", 1, ["tokyo"], 4711, ["tokyo"], ["tokyo"], 0)
TRAINING = (
    STARTED,
    PeerConnected("tokyo"),
    TrainingStarted(0, 300, 10, 1, "cpu", "float32", is_counted=True),
    StepsCounted(100, 12.5, 0.0, 10.0),
    TrafficMeasured(3_000_000, 2_000_000, {}, {}),
)
PACE = TeachersAwaited(100, ["tokyo"], "pace", 600.0)


@pytest.fixture(autouse=True)
def _still_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: NOW_S)


def write(folder: Path, *events: Event, ago_s: float = 30.0) -> SiteState:
    log = EventLog(folder / "events.jsonl")
    for event in events:
        log.write_record(to_record(event, time_unix_s=NOW_S - ago_s))
    log.close()
    return read_state(folder / "events.jsonl")


def live_view(state: SiteState, *events: Event) -> str:
    console = Console(file=(stream := io.StringIO()), width=140, height=30)
    view = LiveView("run: berlin trains", console)
    view.follow_node("run", "berlin", state)
    for event in events:
        view.update("run", "berlin", to_record(event))
    console.print(view)
    return stream.getvalue()


def prometheus(state: SiteState) -> dict[str, float]:
    metrics = metrics_of(state, run="run", version="1", now_s=NOW_S, free_bytes=None)
    return {each.name.removeprefix("p2pcodistill_"): each.value for one in metrics for each in one.samples}


@pytest.mark.parametrize(
    ("events", "left_s", "limit"),
    [
        ([PACE], 570, "gives up in 9:30"),
        ([PACE, WaitTimeoutChanged(90.0)], 60, "gives up in 1:00"),
        ([FinalMeanAwaited(["tokyo"], 60.0)], 30, "gives up in 0:30"),
        ([GlobalModelJoined(["tokyo"], 1, False), MembersAwaited(100, ["tokyo"], "pace", 90)], 60, "in 1:00"),
        ([SumAwaited("mean", ["tokyo"], None, [])], None, "no timeout"),
        ([KeptWeightsAwaited(["tokyo"])], None, "no timeout"),
    ],
)
def test_a_blocked_site_says_so_first_and_has_no_speed(
    tmp_path: Path, events: list[Event], left_s: float | None, limit: str
) -> None:
    state = write(tmp_path, *TRAINING, *events)
    with lock_folder(tmp_path, "node"):
        text, told = shown(tmp_path), as_json(tmp_path)
    for view in (text, live_view(state), describe(state, now_s=NOW_S)):
        assert view.splitlines()[0] == Naming("blocked for 0:30", "tokyo", limit)
        assert "12.5" not in view and "0:16" not in view
    assert (told["is_blocked"], told["waits_for"], told["gives_up_in_s"]) == (True, ["tokyo"], left_s)
    assert (told["steps_per_s"], told["time_left_s"]) == (None, None)
    assert told["waiting_share"] == pytest.approx(30 / 40, abs=0.01)
    scraped = prometheus(state)
    assert (scraped["blocked"], scraped["waits_for"], scraped.get("gives_up_in_seconds")) == (1, 1, left_s)
    assert not scraped.keys() & {"steps_per_second", "time_left_seconds"}
    card = full_card(state, NOW_S)
    assert card.time_left == TimeLeft(num_steps=300) and card.waiting and card.waiting.members == ("tokyo",)


@pytest.mark.parametrize(("events", "ago_s"), [([PACE], 1.0), ([PACE, WaitEnded(100, 20.0, [])], 30.0)])
def test_a_brief_or_ended_wait_leaves_the_speed(tmp_path: Path, events: list[Event], ago_s: float) -> None:
    state = write(tmp_path, *TRAINING, *events, ago_s=ago_s)
    with lock_folder(tmp_path, "node"):
        text = shown(tmp_path)
    for view in (text, live_view(state)):
        assert view == Naming("12.5", "0:16") and "blocked" not in view
    scraped = prometheus(state)
    assert (scraped["blocked"], scraped["steps_per_second"], scraped["time_left_seconds"]) == (0, 12.5, 16)


def test_the_steps_that_a_waiting_site_makes_as_a_sign_of_life_do_not_end_its_wait(tmp_path: Path) -> None:
    write(tmp_path, *TRAINING, PACE, ago_s=400.0)
    write(tmp_path, StepsCounted(104, 0.3, 300.0, 300.0), ago_s=100.0)
    with lock_folder(tmp_path, "node"):
        assert shown(tmp_path).splitlines()[0] == Naming("blocked for 6:40", "tokyo", "3:20")


@pytest.mark.parametrize("events", [[GroupStalled(180.0, "")], [NodeStopped("berlin", "stopped")]])
def test_a_site_that_makes_no_steps_for_another_reason_has_no_speed(
    tmp_path: Path, events: list[Event]
) -> None:
    state = write(tmp_path, *TRAINING, *events)
    with lock_folder(tmp_path, "node"):
        told = as_json(tmp_path)
    assert (told["is_blocked"], told["steps_per_s"], told["time_left_s"]) == (False, None, None)
    assert "steps_per_second" not in prometheus(state)


def test_a_killed_site_is_not_blocked(tmp_path: Path) -> None:
    write(tmp_path, *TRAINING, PACE)
    write(tmp_path, TrafficMeasured(4_000_000, 2_000_000, {}, {}), ago_s=5.0)
    assert "blocked" not in shown(tmp_path) and as_json(tmp_path)["waits_for"] == []


def test_a_member_that_is_stopped_no_longer_waits(tmp_path: Path) -> None:
    waits = GlobalModelJoined(["tokyo"], 1, False), MembersAwaited(100, ["tokyo"], "pace", 90)
    write(tmp_path, *TRAINING, *waits, NodeStopping("SIGTERM"), NodeStopped("berlin", "stopped"))
    assert "waits for" not in shown(tmp_path)


def test_all_views_count_the_bytes_of_earlier_launches(tmp_path: Path) -> None:
    earlier = write(tmp_path, *TRAINING, NodeStopped("berlin", "stopped"))
    launch = STARTED, TrafficMeasured(1_000_000, 500_000, {}, {}), NodeStopped("berlin", "finished")
    log = PlainView("title", stream := io.StringIO())
    log.follow_node("run", "berlin", earlier)
    for event in launch:
        log.update("run", "berlin", to_record(event))
    state = write(tmp_path, *launch)
    for view in (stream.getvalue(), live_view(earlier, *launch), shown(tmp_path)):
        assert view == Naming("4.0 MB", "2.5 MB")
    reported = SiteHistory.read(tmp_path / "events.jsonl").num_bytes_sent
    assert reported == prometheus(state)["sent_bytes_total"] == as_json(tmp_path)["num_bytes_sent"] == 4e6


def test_only_a_table_that_lists_time_left_publishes_the_length_of_a_script(tmp_path: Path) -> None:
    card = full_card(write(tmp_path, *TRAINING), NOW_S)
    others = CardsConfig(fields=tuple(name for name in FIELDS if name != "time_left"))
    body = allowed_card(card, others, is_private=False).encode()
    assert b"300" not in body and b"time_left" not in body
    listed = allowed_card(card, CardsConfig(fields=("progress", "time_left")), is_private=True)
    member = MemberOverview("berlin", False, listed, "connected", 0.0)
    assert (member.step, member.time_left) == ("100/300", "0:16 left")
    assert MemberOverview("berlin", False, listed, "connected", 10.0).time_left == "0:06 left"
    assert MemberOverview("berlin", False, listed, "not connected", 0.0, is_cut_off=True).time_left == ""


@pytest.mark.parametrize("start_step", [0, 100])
def test_a_restart_at_step_0_shows_no_loss_and_no_waiting_of_the_earlier_attempt(
    tmp_path: Path, start_step: int
) -> None:
    earlier = StepsCounted(100, 12.5, 90.0, 100.0), Evaluated(100, 0.542, 0.0), GroupStarted(1, 1, 1)
    start = TrainingStarted(start_step, 300, 10, 1, "cpu", "float32", is_counted=True)
    assert ("0.542" in describe(write(tmp_path, *TRAINING, *earlier, start))) == bool(start_step)
    state = write(tmp_path, AttemptBegun(2, bool(start_step), ""), StepsCounted(110, 12.5, 1.0, 10.0))
    assert ("waits 10% of the time" in describe(state)) == (not start_step)
    write(tmp_path, TimeSpent(110, 9.0, 0.0, 0.0, 0.6, 0.4))
    with lock_folder(tmp_path, "node"):
        text = shown(tmp_path)
    assert "waiting 4%" in text and "of the time" not in text


@pytest.mark.parametrize("events", [[], [PACE]])
def test_a_frozen_node_blames_nobody_and_has_no_speed(tmp_path: Path, events: list[Event]) -> None:
    write(tmp_path, *TRAINING, *events, ago_s=60.0)
    with lock_folder(tmp_path, "node"):
        os.utime(tmp_path / "lock", (NOW_S - 48, NOW_S - 48))
        text, told = shown(tmp_path), as_json(tmp_path)
        beat(tmp_path)
        assert "unresponsive" not in shown(tmp_path)
    assert text.splitlines()[0] == Naming("berlin", "unresponsive for 0:48")
    assert "tokyo: connected when" in text and "waits for" not in text and "12.5" not in text
    assert (told["state"], told["is_blocked"], told["gives_up_in_s"]) == ("unresponsive", False, None)


@pytest.mark.parametrize("has_stopped", [False, True])
def test_cards_that_no_longer_arrive_show_their_age(tmp_path: Path, has_stopped: bool) -> None:
    card = full_card(write(tmp_path, *TRAINING, PACE, ago_s=60.0), NOW_S - 35)
    state = write(tmp_path, WaitEnded(100, 30.0, []), *[NodeStopped("berlin", "stopped")] * has_stopped)
    text = "\n".join(overview_lines(Overview.of("run", ["tokyo"], state, {"tokyo": card}, NOW_S)))
    assert ("0:35 old" in text, "(last known)" in text) == (has_stopped, has_stopped)
    assert ("blocked" in text, "waits for" in text) == (not has_stopped, not has_stopped)


def test_a_killed_node_waits_for_nobody(tmp_path: Path) -> None:
    write(tmp_path, *TRAINING, PACE)
    assert as_json(tmp_path)["waits_for"] == [] and "waits for" not in shown(tmp_path)


@pytest.mark.parametrize("event", [PACE, FinalMeanAwaited(["tokyo"], 60.0)])
def test_a_saved_state_keeps_its_wait(tmp_path: Path, event: Event) -> None:
    state = write(tmp_path, *TRAINING, event, WaitTimeoutChanged(20.0))
    assert state.open_wait is not None and state.open_wait.event == event
    assert adapter_of(SiteState).validate_python(saved(state).state).open_wait == state.open_wait
