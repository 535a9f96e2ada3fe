"""What people are told of a neighbour that does not teach because the site averages."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from helpers.wording import Naming

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.node.prometheus import metrics_of, render
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    GroupExited,
    GroupJoined,
    GroupStarted,
    NodeStarted,
    PeerConnected,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.ending import ExchangeOutcome, cautions_of, ending_of
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanTried,
    LossUseChanged,
    StepsCounted,
    TeacherExpired,
    TeacherGated,
    TeachersIdle,
    TeacherSwapped,
    TeachersWeighed,
    TrainingEnded,
    TrainingStarted,
    WeightsAveraged,
    WeightsKept,
)
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.notes import _on_exchange
from p2pcodistill.report.site_result import figure_lines
from p2pcodistill.report.teaching import teaching_table
from p2pcodistill.report.terminal.plain import PlainView
from p2pcodistill.report.terminal.screen import screen
from p2pcodistill.report.terminal.status import Disk, SiteStatus

NAMES = ["tokyo"]
MEAN = WeightsAveraged(600, "tokyo", 1, 600, None, None, 0.5, chosen_by="rule")
OTHER_START = WeightsKept(400, "tokyo", 1, 400, "it started from other weights")
END = [TrainingEnded(1000, True, 0.0, 1.0), GroupExited(0, None)]


def launch(step: int = 0) -> list[Event]:
    return [
        NodeStarted("berlin", "run", "", 1, NAMES, 1, NAMES, NAMES, 0),
        GroupStarted(0, 1, 1),
        GroupJoined(),
        PeerConnected("tokyo"),
        TrainingStarted(step, 1000, 9, 1, "cpu", "", is_counted=True),
        FramePublished(1, step, "keyframe", 10, 20),
    ]


def loaded(step: int, why: str | None = "averaged") -> list[Event]:
    return [TeacherSwapped(step, "tokyo", 1, step), *([TeachersIdle(step, {"tokyo": why})] if why else [])]


def state_after(*events: Event) -> SiteState:
    state = SiteState()
    for event in (*launch(), *events):
        state.update(to_record(event))
    return state


def status_of(state: SiteState) -> SiteStatus:
    return SiteStatus(Path(), state, False, state.time_s, Disk(1, 1, {}))


def row_of(state: SiteState) -> dict[str, str]:
    table = teaching_table([state])
    assert table is not None
    return dict(zip(table.headings, *table.rows, strict=True))


def all_views(*events: Event) -> str:
    state, stream = state_after(*events), io.StringIO()
    with PlainView("run", stream, interval_s=0) as view:
        for event in (*launch(), *events):
            view.update("run", "berlin", to_record(event))
    lines = [
        *(line.plain for line in screen("run", {"run": {"berlin": state}}, 120, 40)),
        *map(" ".join, status_of(state).lines()),
        *figure_lines(state, "FILE"),
    ]
    return "\n".join([stream.getvalue(), *lines])


@pytest.mark.parametrize("later", [[], [MEAN], [MEAN, *END]], ids=["before a mean", "after one", "ended"])
def test_no_view_says_that_an_averaged_neighbour_teaches_rests_or_needs_the_loss(later: list[Event]) -> None:
    events = [*loaded(10), LossUseChanged(20, False), StepsCounted(500, 10.0, 0.0, 1.0), *later]
    told, state = all_views(*events), state_after(*events)
    assert "tokyo" in told
    assert [
        word for word in ("teach", "taught", "not learn", "alone", "codistiller.loss") if word in told
    ] == []
    assert ending_of(state) == ExchangeOutcome() and cautions_of(state) == []
    tokyo = status_of(state).as_json()["teachers"]["tokyo"]
    assert (tokyo["why_idle"], tokyo["why_not_teaching"], tokyo["num_taught_steps"]) == ("averaged", None, 0)
    metrics = render(metrics_of(state, run="", version="", now_s=0, free_bytes=None))
    assert 'teacher_resting{teacher="tokyo"} 0' in metrics
    assert ('teacher_means_total{teacher="tokyo"} 1' in metrics) == bool(later)


@pytest.mark.parametrize(
    ("events", "told"),
    [
        (loaded(10, "adoption"), Naming("other weights", "same seed")),
        ([*loaded(10, "adoption"), OTHER_START, TeachersIdle(1000, {})], Naming("other weights")),
        ([*loaded(10, "memory"), OTHER_START], Naming("does not fit")),
        (loaded(900), Naming("too late", "--wait")),
        (loaded(1000), Naming("after the last step")),
        ([*loaded(10), TeacherExpired(10, "tokyo", 1, 10, 900, 1.0, "900 steps")], Naming("too old")),
        (
            [*loaded(900), FinalMeanTried(1000, [], None, None, False, "it has NaN", True)],
            Naming("it has NaN"),
        ),
    ],
)
def test_a_site_that_has_learnt_nothing_is_told_the_true_reason(events: list[Event], told: Naming) -> None:
    ending = ending_of(state_after(*events, *END))
    assert ending.shortfalls == (told,) and ending.is_fault


@pytest.mark.parametrize(
    ("refusal", "why"),
    [
        (WeightsKept(900, "tokyo", 1, 900, "it did harm"), "it did harm"),
        (FinalMeanTried(1000, NAMES, 1.1, 1.0, False), "final average"),
    ],
)
def test_a_site_that_has_turned_all_means_down_says_so_and_has_no_fault(refusal: Event, why: str) -> None:
    state = state_after(*loaded(900), refusal, *END)
    assert [*figure_lines(state, "FILE")][1:] == [Naming("as if alone", "not averaged"), Naming("tokyo", why)]
    assert [*_on_exchange(SiteHistory(state=state))] == [Naming("tokyo", why)]
    assert ending_of(state) == ExchangeOutcome()


def test_a_final_mean_alone_is_enough() -> None:
    state = state_after(*loaded(1000), FinalMeanTried(1000, NAMES, 0.9, 1.0, True), *END)
    assert ending_of(state) == ExchangeOutcome() and len([*figure_lines(state, "FILE")]) == 1


def test_a_neighbour_that_keeps_its_own_start_only_teaches_from_then_on() -> None:
    state = state_after(*loaded(10, "adoption"), OTHER_START, TeachersIdle(400, {}), *END)
    assert row_of(state)["steps taught"] == "600 of 600" and ending_of(state) == ExchangeOutcome()


def test_a_run_that_had_fitted_weights_keeps_their_record_and_shows_no_present_one() -> None:
    fit = {"weights": {"tokyo": 0.8}, "batches": "validation"}
    gated = TeacherGated(500, "tokyo", 1, 100, 9.0, 1.0, "it is worse")
    before = [*loaded(100, None), TeachersWeighed(100, **fit), gated]
    events = [*before, *launch(500), *loaded(500), TeachersWeighed(505, **fit), MEAN]
    told = all_views(*events).rpartition("starting")[2]
    assert [word for word in ("weight of", "has weight", "it is worse") if word in told] == []
    state = state_after(*events, *END)
    assert row_of(state) == {
        "from": "tokyo",
        "steps taught": "400 of 400",
        "mean weight": "0.36",
        "averaged": "1 of 1",
    }
    assert status_of(state).as_json()["teachers"]["tokyo"]["weight"] is None


def test_a_launch_with_fitted_weights_ends_the_idleness() -> None:
    state = state_after(
        *loaded(10), StepsCounted(500, 10.0, 0.0, 1.0), *launch(500), *loaded(500, None), *END
    )
    assert row_of(state)["steps taught"] == "500 of 500"
