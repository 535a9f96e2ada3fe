"""Sites abort and start again: some chosen and some random histories, and that each check can fail."""

import pytest
from helpers.seeds import seeds
from histories.averaging import attempts
from histories.averaging.checking import broken
from histories.averaging.drawing import ROUND_S, Abort, History, Site, draw_attempts, draw_global_attempts
from histories.averaging.playing import Launch, Play
from histories.drawing import Fault

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.gossip.provenance import Provenance
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.telemetry.node_events import EarlierTrainingFound

PAIR = History((Site(12, 1.0),) * 2, graph="pair", wait_s=40.0)
SAVING = PAIR._replace(sites=(Site(12, 1.0, save_steps=2),) * 2)
THREE = PAIR._replace(sites=(Site(48, 0.25),) * 3, graph="ring")
BOTH = (Abort("a", 4, 1, changes=True), Abort("b", 4, 4, changes=True))
ONE_BY_ONE = PAIR._replace(sites=(Site(48, 0.25),) * 2, aborts=(Abort("a", 2, 0.5), Abort("b", 4, 0.5)))
FAR = History((Site(20, 1.0),) * 5, wait_s=40.0, aborts=(Abort("a", 6, 0.5, changes=True),))


def played(history: History) -> tuple[Play, dict[str, Launch]]:
    """With each site's last launch."""
    play = Play(history)
    assert not play.unfinished and not play.errors
    assert not [failure for launch in play.launches for failure in attempts.failures(play, launch)]
    return play, {launch.site: launch for launch in play.launches}


def told(launch: Launch) -> tuple[list[str], bool]:
    return (launch.found.changed, launch.found.is_abandoned) if launch.found else ([], False)


def first_load(play: Play, launch: Launch, teacher: str) -> tuple[float, Launch]:
    return next(each for each in attempts.loaded(play, launch) if each[1].site == teacher)


@pytest.mark.parametrize("seed", seeds(10, in_ci=range(2)))
def test_a_random_history(seed: int) -> None:
    assert broken(Play(draw_attempts(seed))) == {}


@pytest.mark.parametrize("wait_s", [40.0, 0.0])
@pytest.mark.parametrize("averages", [True, False])
def test_sites_that_have_both_aborted_begin_as_in_a_new_run(averages: bool, wait_s: float) -> None:
    play, last = played(PAIR._replace(aborts=BOTH, averages=averages, wait_s=wait_s, interval_steps=2))

    for launch in last.values():
        assert {maker for _, maker in attempts.loaded(play, launch)} == {*last.values()} - {launch}
        assert min(launch.contained) > 1 and told(launch) == ([], False)
    assert not wait_s or last["a"].updates[2][0] > last["b"].begin_s


def test_what_a_third_site_passes_on_of_an_aborted_attempt_is_left_aside() -> None:
    """The site c has a new folder, and gets the frames of b from a."""
    aborts = (Abort("a", 4, 1), Abort("b", 4, 8))
    play, last = played(
        THREE._replace(aborts=aborts, faults=(Fault("kill", "c", 0, 6),), wait_s=8.0, linger_s=1000.0)
    )

    announced = [event for _, event in last["c"].events if event.name == "version-announced"]
    assert ("b", 1) in {(event.origin, event.incarnation) for event in announced}
    assert first_load(play, last["c"], "b")[1] is last["b"]


def test_a_checkpoint_of_a_site_that_was_still_waiting_lets_nothing_aborted_in() -> None:
    again = Abort("a", 6.5, 0.5, resumes=True, is_gentle=True)
    play, last = played(
        PAIR._replace(
            sites=(Site(12, 1.0, save_steps=1),) * 2, aborts=(Abort("a", 4, 1), Abort("b", 4, 5), again)
        )
    )

    assert last["a"].attempt != last["a"].number and first_load(play, last["a"], "b")[1] is last["b"]


@pytest.mark.parametrize(
    "history",
    [
        pytest.param(PAIR._replace(aborts=(Abort("a", 3, 1),)), id="crash"),
        pytest.param(PAIR._replace(aborts=(Abort("a", 0, 4),)), id="late start"),
        pytest.param(
            THREE._replace(aborts=(Abort("a", 3, 1),), faults=(Fault("link", "ab", 2, 50),)),
            id="through a third site",
        ),
        pytest.param(PAIR._replace(aborts=(Abort("a", 3, 15),), wait_s=4.0), id="finished"),
    ],
)
def test_a_site_loses_no_time_with_a_neighbour_that_has_not_aborted(
    history: History,
) -> None:
    play, last = played(history)

    assert first_load(play, last["a"], "b")[0] <= last["a"].updates[1][0] + 0.5
    assert told(last["a"]) == told(last["b"]) == ([], False)


def test_a_finished_neighbour_still_counts_once_its_node_is_gone() -> None:
    sites, aborts = (Site(30, 1.0), Site(3, 1.0)), (Abort("a", 10, 1),)
    play, last = played(PAIR._replace(sites=sites, aborts=aborts, wait_s=0.0, linger_s=1.0, averages=False))

    assert play.off_s[0] < 10 * ROUND_S and first_load(play, last["a"], "b")[1] is last["b"]


def test_the_checkpoints_from_which_a_neighbour_has_resumed_count_once_it_runs() -> None:
    """It resumes at step 6, and only publishes again at step 12."""
    aborts = (Abort("a", 3.7, 0.3), Abort("b", 3.7, 1, resumes=True))
    play, last = played(SAVING._replace(aborts=aborts, wait_s=0.0, interval_steps=6, averages=False))

    at_s, maker = first_load(play, last["a"], "b")
    assert maker is play.launches[1] and at_s >= last["b"].updates[0][0]


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        pytest.param(
            SAVING._replace(aborts=(Abort("a", 3, 1, resumes=True, changes=True),)),
            (["a"], False),
            id="resumed",
        ),
        pytest.param(SAVING._replace(aborts=(Abort("a", 3, 1, resumes=True),)), ([], False), id="unchanged"),
        pytest.param(
            PAIR._replace(aborts=(Abort("a", 3, 1, changes=True),)), (["a"], False), id="handed back"
        ),
        pytest.param(FAR, (["a"], False), id="beyond the neighbours"),
        pytest.param(ONE_BY_ONE, ([], True), id="one by one"),
        pytest.param(
            PAIR._replace(aborts=(*BOTH, Abort("a", 11, 1))), ([], False), id="crash after a clean start"
        ),
        pytest.param(
            PAIR._replace(aborts=(Abort("a", 2, 1, changes=True), Abort("a", 6, 1), Abort("b", 6, 2))),
            ([], False),
            id="clean start after a mixed one",
        ),
    ],
)
def test_what_all_sites_are_told(history: History, expected: tuple[list[str], bool]) -> None:
    _, last = played(history)

    assert [*map(told, last.values())] == [expected] * len(last)


def test_a_site_that_learns_from_an_aborted_attempt_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RankExchange, "doubt", lambda *_: None)

    assert "aborted" in broken(Play(PAIR._replace(aborts=BOTH)))


@pytest.mark.parametrize(
    ("history", "finding", "check"),
    [
        (FAR, ([], False), "earlier"),
        (ONE_BY_ONE, ([], False), "earlier"),
        (PAIR._replace(aborts=BOTH), (["a"], False), "false alarm"),
        (PAIR._replace(aborts=BOTH), ([], True), "false alarm"),
    ],
)
def test_a_wrong_word_on_earlier_training_is_found(
    history: History, finding: tuple[list[str], bool], check: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrong = property(lambda self: EarlierTrainingFound(*(finding if self.standing else ([], False))))
    monkeypatch.setattr(Provenance, "finding", wrong)

    assert check in broken(Play(history))


GLOBAL = PAIR._replace(has_global_model=True, interval_steps=2)
STOPS = (Abort("a", 3, 3, is_gentle=True), Abort("b", 3, 4, is_gentle=True))


@pytest.mark.parametrize("seed", seeds(5, in_ci=range(2)))
def test_a_random_history_with_a_global_model(seed: int) -> None:
    assert attempts.broken_in_global_model(Play(draw_global_attempts(seed))) == {}


@pytest.mark.parametrize(
    ("aborts", "refused"),
    [
        pytest.param(STOPS, "ab", id="all stop"),
        pytest.param((STOPS[0]._replace(changes=True),), "a", id="one stops and changes"),
        pytest.param(BOTH, "ab", id="all crash and change"),
        pytest.param(STOPS[:1], "", id="one stops"),
        pytest.param(BOTH[:1], "", id="one crashes and is mended"),
        pytest.param(tuple(each._replace(is_gentle=False) for each in STOPS), "", id="all crash"),
        pytest.param((STOPS[0], STOPS[1]._replace(resumes=True, changes=True)), "", id="the other resumes"),
    ],
)
def test_who_may_begin_at_step_0_in_a_global_model(aborts: tuple[Abort, ...], refused: str) -> None:
    play = Play(GLOBAL._replace(sites=SAVING.sites, aborts=aborts))

    assert {name for name, *_ in play.errors} == {*refused} == play.unfinished
    assert attempts.broken_in_global_model(play) == {}


@pytest.mark.parametrize(("claim", "check"), [("kept", "aborted"), ("aborted", "fails")])
def test_a_wrong_claim_in_a_global_model_is_found(
    claim: str, check: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainingAttempt, "claim", lambda *_, **__: claim)
    aborts = STOPS if claim == "kept" else (Abort("a", 3, 1),)

    assert check in attempts.broken_in_global_model(Play(GLOBAL._replace(aborts=aborts)))
