"""Some random histories of the README's path, and that each check can fail. `make soak` plays 1,000."""

import math
from typing import Any

import pytest
from helpers.seeds import seeds
from histories.averaging.checking import broken, notes
from histories.averaging.drawing import Again, History, Site, draw
from histories.averaging.playing import Play
from histories.drawing import Fault

from p2pcodistill.core.codistill import waiting
from p2pcodistill.core.codistill.teacher_rounds import TeacherRounds
from p2pcodistill.core.codistill.waiting import TeacherWait
from p2pcodistill.core.config import codistillation
from p2pcodistill.core.gossip.fetching.transfers import ChunkScheduler
from p2pcodistill.core.strategies.averaging import steps
from p2pcodistill.core.strategies.averaging.arithmetic import ReferenceWeights
from p2pcodistill.core.strategies.averaging.own_snapshots import OwnSnapshots
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import SecondTrainingError

PAIR = History((Site(40, 0.025), Site(40, 0.25)), graph="pair")
LEAVER = PAIR._replace(faults=(Fault("leave", "b", 2.2),))
THIN = History((Site(30, 0.1),) * 2, graph="pair", thin="b", frame_s=1.2)
SECOND = PAIR._replace(again=(Again("a", 1.0), Again("b", 2.0, has_new_folder=True)))


@pytest.mark.parametrize(
    "seed",
    [
        *seeds(12, in_ci=range(2)),
        pytest.param(1065, id="interrupted-wait"),
        pytest.param(1103, id="wait-that-goes-on-at-the-end"),
        pytest.param(1155, id="requests-that-newer-frames-overtake"),
        pytest.param(1305, id="short-waits-for-a-link-that-add-up-to-the-limit"),
        pytest.param(1324, id="latecomer-that-is-given-up-during-a-longer-wait"),
        pytest.param(1327, id="backlog-that-takes-longer-than-the-limit"),
        pytest.param(1551, id="step-that-takes-the-run-longer-than-the-limit"),
        pytest.param(1566, id="transfers-to-a-teacher-that-waits-for-this-site"),
        pytest.param(1689, id="sign-of-life-between-short-transfers"),
        pytest.param(2013, id="second-training-that-publishes-before-it-meets-a-peer"),
        pytest.param(2125, id="first-training-that-a-peer-knows-through-a-third-site"),
        pytest.param(2149, id="progress-that-is-passed-on-late"),
    ],
)
def test_a_random_history(seed: int) -> None:
    assert broken(Play(draw(seed))) == {}


@pytest.mark.parametrize(
    ("history", "reached"),
    [
        (PAIR, {"waited: start", "waited: pace", "waited: end", "weights-averaged"}),
        (PAIR._replace(old="a"), {"weights-averaged"}),
        (THIN, {"waited: link", "weights-averaged"}),
        (LEAVER, {"gave up"}),
        (SECOND, {"second training", "refused"}),
    ],
)
def test_the_histories_for_seeded_faults_hold_without_them(history: History, reached: set[str]) -> None:
    play = Play(history)

    assert broken(play) == {} and reached <= notes(play)


@pytest.mark.parametrize(("factor", "check"), [(1.5, "limit"), (math.inf, "ends")])
def test_a_wait_that_outlasts_its_limit_is_found(
    factor: float, check: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = TeacherWait.__init__

    def too_patient(self: TeacherWait, *arguments: Any) -> None:
        create(self, *arguments)
        self._wait_s *= factor

    monkeypatch.setattr(TeacherWait, "__init__", too_patient)
    assert check in broken(Play(LEAVER))


def test_a_second_wait_for_a_site_that_is_gone_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    training = TeacherWait.training

    def forgetful(self: TeacherWait) -> list[str]:
        if self._absent and self._clock.published == 1 and self._phase != "end":
            self._absent.clear()
            self._stalls.clear()
        return training(self)

    monkeypatch.setattr(TeacherWait, "training", forgetful)
    assert "limit" in broken(Play(LEAVER))


def test_a_deadlock_is_found_although_the_limit_ends_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "MAX_LEAD_EXCHANGES", -1)
    monkeypatch.setattr(waiting, "MAX_LEAD_OVER_PACE", -2)

    assert "deadlock" in broken(Play(PAIR))


def test_a_receipt_that_never_comes_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ChunkScheduler, "is_fetching", lambda *_: True)

    assert "deadlock" in broken(Play(THIN))


def test_a_site_that_runs_ahead_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TeacherWait, "behind", lambda *_: [])

    assert [*broken(Play(PAIR))] == ["pace"]


def test_checkpoints_that_show_single_batches_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codistillation, "MIN_INTERVAL_STEPS", 1)

    assert "batch" in broken(Play(PAIR))


def test_a_checkpoint_that_counts_twice_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OwnSnapshots, "settle", lambda *_: None)
    monkeypatch.setattr(OwnSnapshots, "find", lambda *_, **__: ReferenceWeights())
    monkeypatch.setattr(RunClock, "exchange_of", lambda *_: None)

    assert "once" in broken(Play(LEAVER))


@pytest.mark.parametrize(("module", "event"), [(waiting, "TeachersAwaited"), (steps, "WeightsAveraged")])
def test_what_a_site_does_not_report_is_found(
    module: object, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, event, lambda *_, **__: WorkerWarned("something else"))

    assert [*broken(Play(LEAVER))] == ["untold"]


def test_weights_that_cross_into_a_second_training_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TeacherRounds, "_refuse_second_training", lambda _self, _step: None)

    assert "crossed" in broken(Play(SECOND))


def test_only_a_site_that_no_peer_has_met_passes_for_a_latecomer() -> None:
    apart = (Fault("kill", "b", 0, 12),)
    play = Play(PAIR._replace(faults=apart, linger_s=6.0, again=(Again("a", 0.5, has_new_folder=True),)))

    assert broken(play) == {} and "inherited as a latecomer" in notes(play)
    assert not Play(SECOND).strangers


def test_a_first_training_that_is_refused_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_self: TeacherRounds, _step: int) -> None:
        raise SecondTrainingError("it has finished", "run-2")

    monkeypatch.setattr(TeacherRounds, "_refuse_second_training", refuse)
    assert "fails" in broken(Play(PAIR))
