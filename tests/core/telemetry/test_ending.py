from __future__ import annotations

from dataclasses import replace

import pytest
from helpers.wording import Naming

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    GroupExited,
    GroupJoined,
    GroupStarted,
    NodeStarted,
    NodeStopping,
    PeerConnected,
    Refused,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.ending import ending_of, has_declined_all, tell_endings
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    EvaluatingStarted,
    FinalMeanTried,
    SnapshotSkipped,
    StepMeasured,
    TeacherExpired,
    TeacherGated,
    TeacherReadmitted,
    TeacherRefused,
    TeacherSwapped,
    TeachersWeighed,
    TrainingEnded,
    TrainingStarted,
    WeightsAdopted,
    WeightsAveraged,
)
from p2pcodistill.report.site_result import figure_lines

BURN_IN_STEPS = 100
PUBLISHED = FramePublished(1, 100, "keyframe", 10, 20)
LAST_PUBLISHED = FramePublished(1, 1000, "delta", 10, 20)
ANNOUNCED = VersionAnnounced("tokyo", 1, 100, 10)
SWAPPED = TeacherSwapped(150, "tokyo", 1, 100)
REFUSED = [TeacherRefused(step, "tokyo", 1, step, "wrong-schema", "other tensors") for step in (100, 150)]


def started(teachers: str = "tokyo", students: str = "tokyo") -> NodeStarted:
    names = [*dict.fromkeys([*teachers.split(), *students.split()])]
    return NodeStarted("berlin", "run", "", 1, names, 1, teachers.split(), students.split(), BURN_IN_STEPS)


def state_after(*events: Event, start: NodeStarted | None = None, num_steps: int = 1000) -> SiteState:
    """The state of a site that has trained for `num_steps` and went through `events` on the way."""
    state = SiteState()
    launch = [
        start or started(),
        GroupStarted(0, 1, 1),
        GroupJoined(),
        TrainingStarted(0, 1000, 9, 1, "cpu", ""),
    ]
    end = [StepMeasured(num_steps, 1.0, None, 0.1, 1.0, 0.0, 1.0), TrainingEnded(num_steps, True, 0.0, 1.0)]
    for event in (*launch, *events, *end, GroupExited(0, None)):
        state.update(to_record(event))
    return state


@pytest.mark.parametrize(
    "events",
    [
        [PUBLISHED, SWAPPED],
        [PUBLISHED, SWAPPED, TeacherGated(800, "tokyo", 1, 100, 9.0, 1.0, "it is worse")],
        [
            PUBLISHED,
            SWAPPED,
            TeacherGated(160, "tokyo", 1, 100, 9.0, 1.0, "it is worse"),
            TeacherReadmitted(500, "tokyo", 1, 400, 1.0, 1.0),
        ],
    ],
)
def test_a_site_that_has_learnt_and_taught_lacks_nothing(events):
    assert ending_of(state_after(*events)).shortfalls == ()


@pytest.mark.parametrize(
    ("events", "told"),
    [
        ([], Naming("it was never online")),
        ([Refused("tokyo", "unanswered", "nobody answers at x")], Naming("nobody answers at x")),
        ([PeerConnected("tokyo")], Naming("published nothing")),
        ([Refused(None, "configuration", "its file has a slip")], Naming("it was never online")),
        (
            [
                PeerConnected("tokyo"),
                Refused("tokyo", "bad-signature", "tokyo announced a checkpoint"),
                Refused("tokyo", "quarantined", "tokyo is ignored"),
                Refused("tokyo", "unanswered", "nobody answers at x"),
            ],
            Naming("none", "bad-signature", "keygen tokyo"),
        ),
        ([PeerConnected("tokyo"), Refused("tokyo", "oversized", "over the cap")], Naming("over the cap")),
        ([PeerConnected("tokyo"), ANNOUNCED], Naming("had not arrived")),
        (
            [PeerConnected("tokyo"), ANNOUNCED, Refused("tokyo", "no-room", "the disk is full")],
            Naming("none", "no-room", "tokyo", "the disk is full"),
        ),
        ([ANNOUNCED, TeacherSwapped(1000, "tokyo", 1, 100)], Naming("after the last step")),
        ([ANNOUNCED, REFUSED[0]], Naming("only checkpoint", "refused", "other tensors")),
        ([ANNOUNCED, *REFUSED], Naming("all 2", "refused", "other tensors")),
        ([SWAPPED, TeacherExpired(150, "tokyo", 1, 100, 900, 1.0, "900 steps")], Naming("too old")),
        (
            [SWAPPED, TeacherGated(155, "tokyo", 1, 100, 9.0, 1.0, "it is worse")],
            Naming("gate", "5 of 850"),
        ),
    ],
)
def test_a_site_that_learnt_from_nobody_says_why(events, told):
    ending = ending_of(state_after(PUBLISHED, *events))
    assert len(ending.shortfalls) == 1
    assert ending.shortfalls[0] == told
    assert "tokyo" in ending.shortfalls[0]
    assert ending.is_fault


def test_burn_in_that_is_longer_than_the_run():
    ending = ending_of(state_after(FramePublished(1, 90, "keyframe", 1, 1), SWAPPED, num_steps=90))
    assert len(ending.shortfalls) == 1
    assert "90 steps were burn-in" in ending.shortfalls[0]
    assert ending.is_fault


def test_an_absent_teacher_is_no_fault_if_there_was_another_but_one_that_does_not_fit_is():
    both = started("tokyo lima")
    absent = ending_of(state_after(PUBLISHED, SWAPPED, start=both))
    assert "never learnt from lima" in absent.shortfalls[0]
    assert not absent.is_fault
    other_run = Refused("lima", "hello-mismatch", "lima has another topology")
    misfit = ending_of(state_after(PUBLISHED, SWAPPED, other_run, start=both))
    assert "lima has another topology" in misfit.shortfalls[0]
    assert misfit.is_fault


def test_a_site_whose_name_is_a_number_is_not_mistaken_for_the_value_of_a_key():
    announced = VersionAnnounced("0", 1, 100, 10)
    ending = ending_of(state_after(PUBLISHED, announced, start=started("0", "0")))
    assert ending.shortfalls == (
        Naming("learnt from site 0", "burn_in_steps of site 0", "max_upload_mbit of site 0"),
    )


def test_a_site_that_published_nothing_says_why():
    skipped = SnapshotSkipped(150, "non-finite", "a weight is not finite")
    ending = ending_of(state_after(SWAPPED, skipped))
    assert ending.is_fault
    assert ending.shortfalls == (Naming("nothing for tokyo", "step 150", "a weight is not finite"),)


def test_sites_without_teachers_or_students_lack_neither():
    assert ending_of(state_after(start=started("", ""))).shortfalls == ()
    assert ending_of(state_after(PUBLISHED, start=started("", "tokyo"))).shortfalls == ()
    assert ending_of(state_after(SWAPPED, start=started("tokyo", ""))).shortfalls == ()


def test_a_site_that_was_stopped_or_still_trains_is_not_judged():
    for end in ([], [NodeStopping("SIGTERM"), GroupExited(0, None)], [GroupExited(1, None)]):
        state = SiteState()
        for event in (started(), GroupStarted(0, 1, 1), GroupJoined(), *end):
            state.update(to_record(event))
        assert ending_of(state).shortfalls == ()


def test_a_script_that_never_joined_is_told_how():
    state = SiteState()
    for event in (started(), GroupStarted(0, 1, 1), GroupExited(0, None)):
        state.update(to_record(event))
    ending = ending_of(state)
    assert "p2pcodistill.join(model)" in ending.shortfalls[0]
    assert ending.is_fault


def test_a_script_that_logs_nothing_is_taken_to_have_learnt_from_the_teacher_in_use():
    state = SiteState()
    for event in (
        started(),
        GroupStarted(0, 1, 1),
        GroupJoined(),
        SWAPPED,
        LAST_PUBLISHED,
        GroupExited(0, None),
    ):
        state.update(to_record(event))
    assert ending_of(state).shortfalls == ()


@pytest.mark.parametrize("is_refusing", [False, True])
def test_a_site_that_only_evaluates_has_no_burn_in(is_refusing):
    state = SiteState()
    work = (
        REFUSED
        if is_refusing
        else [TeacherSwapped(3, "tokyo", 1, 100), FramePublished(1, 3, "keyframe", 1, 1)]
    )
    for event in (started("tokyo", "lima"), GroupStarted(0, 1, 1), GroupJoined(), EvaluatingStarted(), *work):
        state.update(to_record(event))
    assert state.state == "evaluating"
    state.update(to_record(GroupExited(0, None)))
    assert state.state == "serving"
    refused = Naming("never learnt", "tokyo", "all 2", "other tensors")
    assert ending_of(state).shortfalls == ((refused, "it published nothing for lima") if is_refusing else ())
    assert ending_of(state).is_fault is is_refusing


GATED = TeacherGated(155, "tokyo", 1, 100, 3.0, 1.0, "its loss is 3, the student's 1")


@pytest.mark.parametrize(
    ("events", "is_fault"),
    [
        ((SWAPPED, GATED), True),
        ((SWAPPED, GATED, WeightsAveraged(160, "tokyo", 1, 100, 1.0, 1.1)), False),
        ((SWAPPED, replace(GATED, is_outdated=True)), False),
        ((replace(SWAPPED, step=1000), FinalMeanTried(1000, ["tokyo"], 0.9, 1.0, True)), False),
        ((replace(SWAPPED, step=1000), FinalMeanTried(1000, ["tokyo"], 1.1, 1.0, False)), True),
    ],
    ids=["gated", "gated but averaged", "left behind", "last mean kept", "last mean refused"],
)
def test_a_site_has_learnt_from_weights_that_it_took_and_from_a_teacher_that_it_left_behind(
    events: tuple[Event, ...], is_fault: bool
) -> None:
    ending = ending_of(state_after(PUBLISHED, *events))
    assert (ending.is_fault, bool(ending.shortfalls)) == (is_fault, is_fault)


def test_a_checkpoint_that_only_tells_the_end_is_no_further_step() -> None:
    state = state_after(PUBLISHED)
    state.update(to_record(replace(LAST_PUBLISHED, step=1001)))
    assert state.step == 1000


def test_a_teacher_that_the_fit_let_rest_is_no_shortfall() -> None:
    state = state_after(PUBLISHED, SWAPPED, TeachersWeighed(SWAPPED.step, {"tokyo": 0.0}, "validation"))
    assert has_declined_all(state) and not ending_of(state).shortfalls


def test_a_teacher_that_was_left_behind_at_once_is_named_with_the_reason_of_the_gate() -> None:
    outdated = replace(GATED, is_outdated=True, why="its loss is 9")
    assert not ending_of(state_after(PUBLISHED, SWAPPED, outdated)).is_fault
    (shortfall,) = ending_of(state_after(PUBLISHED, SWAPPED, replace(outdated, step=SWAPPED.step))).shortfalls
    assert outdated.why in shortfall


@pytest.mark.parametrize(("step", "is_mean_kept"), [(1000, False), (1000, True), (150, False)])
def test_a_kept_model_that_is_a_neighbours_is_called_so(step: int, is_mean_kept: bool) -> None:
    adopted, mean = (
        WeightsAdopted(step, "tokyo", 1, 900, 0.5, 1.0),
        FinalMeanTried(1000, ["tokyo"], 0.8, 1.0, is_mean_kept),
    )
    told = [*figure_lines(state_after(PUBLISHED, SWAPPED, adopted, mean), "FILE")][1:]
    assert told == [Naming("kept the weights of tokyo", "0.500", "1.000")] * (
        step == 1000 and not is_mean_kept
    )


ADOPTED = WeightsAdopted(0, "tokyo", 1, 0, None, None)
ABORTED = [
    PeerConnected("tokyo"),
    AttemptBegun(1, False, ""),
    PUBLISHED,
    SWAPPED,
    ADOPTED,
    WeightsAveraged(200, "tokyo", 1, 100, 1.0, 2.0),
    StepMeasured(900, 1.0, None, 0.1, 1.0, 0.0, 1.0),
    FinalMeanTried(900, ["tokyo"], 2.0, 1.0, True),
    NodeStopping("SIGINT"),
    started(),
]


@pytest.mark.parametrize("is_node_new", [True, False])
@pytest.mark.parametrize("early", [[], [ANNOUNCED, TeacherSwapped(0, "tokyo", 1, 100), ADOPTED, PUBLISHED]])
def test_an_attempt_from_step_0_counts_only_its_own_launch(early: list[Event], is_node_new: bool) -> None:
    launch = [
        GroupStarted(0, 1, 1),
        *early,
        TrainingStarted(0, 1000, 9, 1, "cpu", ""),
        AttemptBegun(2, False, ""),
    ]
    before = ABORTED if is_node_new else [*ABORTED[:-2], GroupExited(1, 1.0)]
    heard = [] if is_node_new else [PeerConnected("tokyo"), ANNOUNCED]
    again, fresh = state_after(*before, *launch), state_after(*heard, *launch)
    assert ending_of(again) == ending_of(fresh) and ending_of(again).is_fault == (not early)
    counted, expected = (
        replace(of.learning.of("tokyo"), heard_s=[], in_use_since_s=None) for of in (again, fresh)
    )
    assert counted == expected
    assert (again.final_mean, again.adopted, again.num_published) == (
        (None, ADOPTED, 1) if early else (None, None, 0)
    )


@pytest.mark.parametrize("begun", [[AttemptBegun(1, True, "")], []], ids=["resumed", "older release"])
def test_other_launches_go_on_counting(begun: list[Event]) -> None:
    state = state_after(*ABORTED, GroupStarted(0, 1, 1), *begun)
    assert (state.learning.of("tokyo").num_averaged, state.adopted, state.num_published) == (1, ADOPTED, 1)
    assert state.final_mean is not None and not ending_of(state).is_fault


def test_a_stopped_site_is_not_said_to_have_finished() -> None:
    assert tell_endings("berlin", state_after(PUBLISHED))[0].startswith("berlin has finished, but")
    assert tell_endings("berlin", state_after(PUBLISHED, NodeStopping("SIGINT")))[0].startswith(
        "berlin was stopped"
    )
