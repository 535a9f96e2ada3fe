"""Lines say only what the node knows: of neighbours, checkpoints, steps and links."""

from __future__ import annotations

import io
import time
from dataclasses import replace
from pathlib import Path

import pytest

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards.card import Card, allowed_card, full_card
from p2pcodistill.cards.config import FIELDS, CardsConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    GroupExited,
    GroupJoined,
    GroupStarted,
    LinkMeasured,
    NodeStarted,
    NodeStopping,
    PeerConnected,
    PeerDisconnected,
    PeerSuspected,
    TrafficMeasured,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.diagnosis import resting_teachers
from p2pcodistill.core.telemetry.state.ending import cautions_of, ending_of
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    EndedAhead,
    Evaluated,
    FinalMeanAwaited,
    ProgressTold,
    StateKept,
    StepMeasured,
    StepsCounted,
    TeacherExpired,
    TeacherGated,
    TeachersAwaited,
    TeacherSwapped,
    TeachersWeighed,
    TrainingCheckpointed,
    TrainingEnded,
    TrainingStarted,
    WaitEnded,
    WeightsAdopted,
    WeightsAveraged,
)
from p2pcodistill.report.link_words import link_sentence
from p2pcodistill.report.terminal.plain import PlainView, time_stamp
from p2pcodistill.report.terminal.progress import describe
from p2pcodistill.report.terminal.screen import screen
from p2pcodistill.report.terminal.status import Disk, SiteStatus

RING = ["lagos", "tokyo"]
NODE = NodeStarted("berlin", "run", "", 1, RING, 1, RING, RING)
STARTED = TrainingStarted(0, 1000, 9, 1, "cpu", "float32", is_counted=True)
LAUNCH = [NODE, GroupStarted(0, 1, 1), GroupJoined(), STARTED, FramePublished(1, 1, "keyframe", 9000, 9000)]
MET = [PeerConnected(name) for name in RING]
AVERAGED = [
    event
    for name in RING
    for event in (TeacherSwapped(50, name, 1, 50), WeightsAveraged(50, name, 1, 50, 1.0, 1.0))
]
END = [TrainingEnded(1000, True, 0.0, 1.0), GroupExited(0, None)]


def at(step: int) -> StepsCounted:
    return StepsCounted(step, 10.0, 0.0, 1.0)


def state_of(*events: Event) -> SiteState:
    state = SiteState()
    for event in (*LAUNCH, *events):
        state.update(to_record(event))
    return state


def screen_of(*events: Event) -> str:
    return "\n".join(line.plain for line in screen("title", {"run": {"berlin": state_of(*events)}}, 200, 30))


def lines_of(*events: Event) -> list[str]:
    stream = io.StringIO()
    view = PlainView("title", stream, interval_s=0.0, stamp=time_stamp)
    for event in (*LAUNCH, *events):
        view.update("run", "berlin", to_record(event))
    return stream.getvalue().splitlines()


@pytest.mark.parametrize(
    "rest",
    [TeachersWeighed(60, {"tokyo": 0.0}, "validation"), TeacherGated(60, "tokyo", 1, 50, 3, 1, "worse")],
)
def test_a_site_learns_from_a_neighbour_with_which_it_averages(rest: Event) -> None:
    assert "tokyo" in resting_teachers(state_of(*MET, TeacherSwapped(50, "tokyo", 1, 50), rest))
    assert not resting_teachers(state_of(*MET, *AVERAGED, rest))
    shown = screen_of(*MET, *AVERAGED, rest)
    assert "averages with tokyo" in shown
    assert "does not learn from tokyo" not in shown + "".join(lines_of(*MET, *AVERAGED, rest))


def test_a_copy_is_not_called_a_mean() -> None:
    shown = describe(
        state_of(*MET, TeacherSwapped(50, "tokyo", 1, 50), WeightsAdopted(50, "tokyo", 1, 50, 2.0, 2.1))
    )
    assert "has copied the weights of tokyo" in shown and "averages" not in shown


def test_a_neighbour_whose_checkpoint_has_expired_gives_no_weights_either() -> None:
    state = state_of(*MET, *AVERAGED, TeacherExpired(90, "tokyo", 1, 50, 40, 9.0, "too old"))
    assert resting_teachers(state) == {"tokyo": "too old"}
    assert "averages with lagos," in describe(state)


@pytest.mark.parametrize("sign", [None, StateKept(), TrainingCheckpointed(20, 0.1)])
def test_a_checkpoint_is_only_promised_to_workers_that_keep_one(sign: Event | None) -> None:
    stop = [*([sign] if sign else []), at(30), NodeStopping("SIGINT")]
    told = "\n".join(lines_of(*stop, GroupExited(137, None)))
    assert ("resumes from their last checkpoint" in told) == (sign is not None)
    assert ("knows of no" in told) == ("knows of no" in screen_of(*stop)) == (sign is None)
    assert "anew" not in told, "a script may save and resume without the codistiller"


def card_of(*events: Event) -> Card:
    return allowed_card(full_card(state_of(*events), 0), CardsConfig(fields=tuple(FIELDS)), is_private=False)


def test_a_card_keeps_its_scores_and_gains_none_of_unknown_rows() -> None:
    logged = [Evaluated(step, 1 / step, 0.0, {"num_rows": 200.0}) for step in (500, 1000)]
    measured = Evaluated(1000, 0.25, 0.0, is_logged=False)
    assert card_of(measured).scores is card_of(measured).curve is None
    assert card_of(*logged, measured).scores == card_of(*logged).scores is not None
    assert state_of(*logged, measured).val_loss == 0.25
    curve = card_of(replace(measured, step=10), *logged, replace(measured, num_rows=200)).curve
    assert curve is not None and curve.points == ((500, 0.002), (1000, 0.25))
    assert card_of(*logged, replace(measured, is_logged=True)).scores is None, "the script's other rows"


def test_a_card_does_not_tell_how_many_steps_a_script_will_make() -> None:
    progress = card_of(at(400)).progress
    assert progress is not None and (progress.step, progress.num_steps) == (400, None)


def test_an_accuracy_is_not_shown_beside_the_loss_of_later_weights() -> None:
    logged = Evaluated(1000, 0.5, 0.0, {"num_rows": 200.0, "accuracy": 0.75})
    measured = Evaluated(1000, 0.25, 0.0, num_rows=200, is_logged=False)
    assert "accuracy" in describe(state_of(logged)) and "accuracy" not in describe(state_of(logged, measured))
    assert card_of(logged, measured).scores == card_of(logged).scores


LOST = [PeerDisconnected("lagos", "gone"), PeerSuspected("tokyo", 30.0)]


@pytest.mark.parametrize(
    ("events", "share"),
    [
        ([at(100), *LOST], "90%"),
        ([at(100), *LOST, at(500), PeerConnected("lagos")], "40%"),
        ([at(100), *LOST, at(500), NODE, replace(STARTED, start_step=500), *MET], "40%"),
        ([at(100), *LOST, at(500), NODE, STARTED, *MET], None),
        ([at(500), NODE, replace(STARTED, start_step=500), *MET], None),
        ([at(100), LOST[0]], None),
        ([at(900), *LOST], None),
        ([at(100), *(PeerDisconnected(name, "done", has_finished=True) for name in RING)], None),
    ],
)
def test_a_site_says_for_how_long_it_had_lost_its_neighbours(events: list[Event], share: str | None) -> None:
    ending = ending_of(state_of(*MET, *AVERAGED, *events, *END))
    assert len(ending.shortfalls) == (share is not None) and not ending.is_fault
    assert all(str(share) in told for told in ending.shortfalls)


def test_a_neighbour_that_starts_during_burn_in_is_not_missed() -> None:
    def shortfalls(burn_in_steps: int) -> tuple[str, ...]:
        node = replace(NODE, burn_in_steps=burn_in_steps)
        return ending_of(state_of(node, STARTED, at(300), *MET, *AVERAGED, *END)).shortfalls

    assert not shortfalls(300)
    assert shortfalls(20) == ("it could reach no neighbour in 28% of its steps",)


def test_neighbours_are_not_missed_in_steps_that_repeat_a_finished_run() -> None:
    again = [*MET, *AVERAGED, *END, NODE, replace(STARTED, start_step=500)]
    assert not ending_of(state_of(*again, at(1000), *END)).shortfalls
    (told,) = ending_of(state_of(*again, at(2000), replace(END[0], step=2000))).shortfalls
    assert "in 50% of its steps" in told


@pytest.mark.parametrize(
    ("outage", "begun"),
    [(LOST, AttemptBegun(1, True, "a")), ([], AttemptBegun(1, True, "b")), ([], AttemptBegun(2, False, "a"))],
)
def test_neighbours_are_missed_in_steps_that_make_a_new_result(
    outage: list[Event], begun: AttemptBegun
) -> None:
    first = [AttemptBegun(1, False, "a"), *MET, *AVERAGED, at(100), *outage, at(1000), *END]
    again = [NODE, replace(STARTED, start_step=100), *MET, begun, *AVERAGED, *LOST, at(1000), *END]
    (told,) = ending_of(state_of(*first, *again)).shortfalls
    assert told.startswith("it could reach no neighbour")


def test_the_screen_says_so_while_it_lasts() -> None:
    assert "401 steps without any" in screen_of(*MET, at(100), *LOST, at(500))
    assert "without any" not in screen_of(TeachersAwaited(1, RING, "start", 600.0))
    assert "without any" not in screen_of(*MET, at(100), *LOST, at(500), PeerConnected("lagos"))


@pytest.mark.parametrize(
    "last", [END[0], FinalMeanAwaited(RING, 60.0), TeachersAwaited(1000, RING, "end", 60.0)]
)
@pytest.mark.parametrize("was_connected", [False, True])
def test_the_link_is_not_blamed_for_a_neighbour_that_came_too_late(last: Event, was_connected: bool) -> None:
    late = [
        PeerConnected("lagos"),
        VersionAnnounced("lagos", 1, 50, 10),
        VersionAnnounced("lagos", 1, 99, 10),
    ]
    told = ending_of(state_of(*MET[:was_connected], at(1000), last, *late, *END)).shortfalls[0]
    assert ("published nothing" if was_connected else "only came online after") in told and "--wait" in told
    assert "too slow" not in told and "burn_in" not in told


def test_a_frame_past_the_last_step_is_no_step() -> None:
    state = state_of(
        *MET, *AVERAGED, *END, *(FramePublished(1, step, "delta", 10, 10) for step in (1001, 1002))
    )
    assert state.step == state.learning.step == 1000


def test_a_script_that_makes_more_steps_than_it_has_told_has_no_known_end() -> None:
    assert state_of(at(400)).time_left_s == pytest.approx(60.0)
    assert "step 1200," in describe(state_of(at(1200))) and state_of(at(1200)).time_left_s is None


@pytest.mark.parametrize(
    ("num_bytes", "rate_mbit", "is_known"), [(9000, 0.25, False), (9000, 0.01, True), (10**6, 900.0, True)]
)
def test_small_and_quick_frames_do_not_measure_a_link(
    num_bytes: int, rate_mbit: float, is_known: bool
) -> None:
    link = LinkMeasured("tokyo", rate_mbit, rate_mbit, 0.3, 0, 0, bottleneck="link")
    known = state_of(FramePublished(1, 50, "delta", num_bytes, 1), link).links["tokyo"]
    assert ("Mbit" in link_sentence(known)) == (known.bottleneck is not None) == is_known
    assert known.round_trip_ms == 0.3


def test_a_line_of_progress_keeps_what_matters_within_120_columns() -> None:
    busy = [TrafficMeasured(10**9, 10**9, {}, {}), StepMeasured(390, 1.0, None, 0.1, 9.0, 0.5, 1.0, 5e4)]
    lines = lines_of(*MET, *AVERAGED, *busy, at(400), Evaluated(400, 0.25, 0.0))
    assert max(map(len, lines)) <= 120
    assert lines[-1].endswith(
        "training, step 400/1000, val loss 0.250, averages with lagos and tokyo, 1:00 left"
    )


def status_of(*events: Event) -> str:
    status = SiteStatus(Path(), state_of(*events), True, 0.0, Disk(0, 0, {}))
    return "\n".join(told for _, told in status.lines())


@pytest.mark.parametrize(
    ("phase", "why"), [("start", "send a first checkpoint"), ("pace", "catch up"), ("end", "finish")]
)
def test_all_views_say_for_whom_a_site_waits_while_it_does(phase: str, why: str) -> None:
    waits = [*MET, at(400), TeachersAwaited(410, ["lagos"], phase, 600.0)]
    for view in (screen_of, status_of, lambda *events: describe(state_of(*events))):
        assert f"waits for lagos to {why}" in view(*waits)
        for end in (WaitEnded(410, 2.0, []), NodeStopping("SIGINT"), GroupExited(1, 2.0)):
            assert "waits for" not in view(*waits, end)
    waiting = full_card(state_of(*waits), time.time() + 10).waiting
    assert waiting is not None and (waiting.members, waiting.reason) == (("lagos",), waits[-1].reason)


def test_waits_at_every_exchange_do_not_flood_the_log() -> None:
    stream = io.StringIO()
    view = PlainView("title", stream, lambda: 0.0)
    paced = [TeachersAwaited(50, RING, "pace", 600.0), WaitEnded(50, 2.0, [])] * 30
    start = [
        *(TeachersAwaited(1, names, "start", 600.0) for names in (RING, ["tokyo"])),
        TeachersAwaited(1, ["tokyo"], "keyframe", 600.0),
        WaitEnded(1, 600.2, ["tokyo"]),
    ]
    for event in (*LAUNCH, *start, *paced):
        view.update("run", "berlin", to_record(event))
    told = stream.getvalue()
    assert told.count("first checkpoint, or until 600 s") == told.count("goes on without tokyo") == 1
    assert told.count("slow link") == 1 and "catch up" not in told


def test_a_neighbour_is_shown_by_its_progress_and_never_past_its_last_step() -> None:
    told = [*AVERAGED, ProgressTold(50, "lagos", 0.25)]
    assert "lagos, which is at 25% of its run" in screen_of(*told) and "step 50 (25%" in status_of(*told)
    assert state_of(*told).learning.lag_steps(300) == {"lagos": 50, "tokyo": 250}
    assert "1001" not in status_of(TeacherSwapped(900, "lagos", 1, 1001), ProgressTold(900, "lagos", 1.0))
    assert "1001" not in status_of(TeacherSwapped(900, "lagos", 1, 1001), PeerDisconnected("lagos", "", True))


def test_a_site_that_ends_far_ahead_names_the_flag() -> None:
    ahead = [*MET, *AVERAGED, EndedAhead(1000, {"lagos": 150}), *END]
    (told,) = cautions_of(state_of(*ahead))
    assert "lagos at step 150" in told and "--wait" in told and "--wait" in status_of(*ahead)
    assert not ending_of(state_of(*ahead)).is_fault
    assert cautions_of(state_of(*ahead, GroupStarted(0, 1, 1))) == []
