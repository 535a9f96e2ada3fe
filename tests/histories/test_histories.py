"""Some random histories, those in which a release has failed, and that the checks can fail. `make soak` plays 2,000."""

from typing import Any

import pytest
from helpers.seeds import seeds
from histories.__main__ import shrunk
from histories.checking import broken, concessions
from histories.drawing import Fault, History, draw
from histories.playing import OuterStep, Play

from p2pcodistill.federated.global_model import forks
from p2pcodistill.federated.global_model.partitions import PartitionTracker
from p2pcodistill.federated.global_model.replay import ContributionReplay

SITES = ((6, 1.2), (12, 1.0), (16, 1.05))
REQUEUES = History(SITES, (Fault("requeue", "c", 1, 8), Fault("requeue", "a", 8, 8)), num_rounds=14)
CUT = History(SITES, (Fault("cut", "c", 1, 16),), num_rounds=14)
STALE_PEER = History(SITES, (Fault("kill", "c", 2, 7), Fault("requeue", "a", 7, 3), Fault("wipe", "b", 7, 2)))
KNOWN = {
    "requeues": REQUEUES,
    "sparse-requeues": REQUEUES._replace(steps="sparse"),
    "requeues-without-budget": History(
        SITES, (Fault("requeue", "c", 1, 12), Fault("requeue", "a", 12, 14)), num_rounds=16, has_budget=False
    ),
    "sides-that-add-up-to-the-budget": CUT,
    "minority-that-ends-alone": History(SITES, (Fault("cut", "a", 1, 70),), "sparse", 8),
    "as-many-steps-discarded-twice": History(((8, 1.0),) * 3, (Fault("flap", "b", 2.3, 12.8),), "sparse", 12),
    "stop-while-giving-way": History(
        ((4, 1.33), (16, 1.06)),
        (Fault("cut", "a", 1.8, 4), Fault("requeue", "a", 6.6, 0.2)),
        "unserved",
        7,
        latency_ms=200,
    ),
    "two-backlogs-that-trickle-in": History(
        ((8, 1.45), (8, 1.01), (4, 1.17)),
        (Fault("requeue", "b", 4.6, 6.6), Fault("cut", "c", 5.3, 1.9), Fault("cut", "a", 5.4, 6.1)),
        num_rounds=12,
        num_fragments=2,
        latency_ms=600,
    ),
    "backlog-that-trickles-around-a-ring": History(
        ((8, 1.21), (16, 1.01), (12, 1.43), (12, 1.0)),
        (Fault("cut", "cd", 2.5, 4.5), Fault("cut", "ac", 4.8, 7.1), Fault("requeue", "a", 14.4, 7.3)),
        num_rounds=12,
        is_ring=True,
        latency_ms=600,
    ),
    "link-that-opens-for-a-part-of-the-backlog": History(
        ((12, 1.07), (4, 1.08), (8, 1.37)),
        (Fault("cut", "b", 7.4, 2.4), Fault("cut", "b", 10.4, 14)),
        "sparse",
        latency_ms=200,
    ),
    "fragments-of-a-backlog-in-the-winners-model": History(
        ((6, 1.22), (8, 1.28)),
        (Fault("cut", "b", 3, 6.7), Fault("cut", "b", 12.4, 35)),
        num_fragments=2,
        latency_ms=600,
    ),
    "stale-peer": STALE_PEER,
    "sparse-stale-peer": STALE_PEER._replace(steps="sparse"),
    "sum-that-goes-offline": History(
        SITES, (Fault("requeue", "bc", 1, 14), Fault("leave", "a", 16.4)), "sparse", latency_ms=600
    ),
}


@pytest.mark.parametrize("name", KNOWN)
def test_a_known_history_takes_no_more_than_running_the_command_again(name: str) -> None:
    play = Play(KNOWN[name])

    assert broken(play) == {}
    assert {*play.followed} <= {"run again"} and not concessions(play)
    if "offline" in name:
        assert any("pruned steps, and goes on" in text for _, text in play.record.said)


def test_a_loser_whose_frames_are_gone_says_that_it_estimates(monkeypatch: pytest.MonkeyPatch) -> None:
    def gone(*_: object) -> bool:
        raise FileNotFoundError

    monkeypatch.setattr(ContributionReplay, "_is_past", gone)
    play = Play(draw(51208))

    assert [*broken(play)] == ["conceded"] and concessions(play) == {"estimate"}


def test_the_winners_agree_while_a_loser_with_few_steps_is_away() -> None:
    faults = (
        Fault("requeue", "a", 0, 7.8),
        Fault("cut", "cd", 3.9, 6.6),
        Fault("requeue", "d", 9.3, 5),
        Fault("leave", "a", 12.4),
    )
    play = Play(History(((8, 1.0),) * 4, faults, num_rounds=14))

    assert broken(play) == {} and play.followed == []


def test_a_site_that_has_joined_the_losing_side_says_that_it_drops_its_open_interval() -> None:
    play = Play(draw(21950))

    assert broken(play) == {}
    assert any("drops its open interval" in text for _, text in play.record.said)


@pytest.mark.in_ci(
    "0",
    "own-frames-fetched-twice",
    "leaver-with-another-model",
    "loser-without-its-folder",
    "checkpoint-before-the-last-turn",
    "two-backups-in-a-row",
    "late-step-in-a-confirmed-model",
    "cut-that-passes-for-a-slow-link",
    "sum-that-is-given-up-beside-a-sparse-loser",
    "sparse-step-that-only-a-training-checkpoint-counts",
    "stalled-link-before-the-end",
    "dense-loser-that-is-away",
)
@pytest.mark.parametrize(
    "seed",
    [
        *seeds(40, in_ci=range(2)),
        pytest.param(20640, id="own-frames-fetched-twice"),
        pytest.param(20829, id="leaver-with-another-model"),
        pytest.param(21070, id="loser-without-its-folder"),
        pytest.param(21789, id="checkpoint-before-the-last-turn"),
        pytest.param(21946, id="loser-that-has-missed-nobody"),
        pytest.param(30010, id="restart-behind-a-cut-without-a-budget"),
        pytest.param(41950, id="loser-that-gives-way-twice"),
        pytest.param(41405, id="two-backups-in-a-row"),
        pytest.param(40402, id="late-step-in-a-confirmed-model"),
        pytest.param(41909, id="late-steps-that-their-site-has-discarded"),
        pytest.param(50620, id="long-time-alone-after-a-lost-folder"),
        pytest.param(50220, id="cut-that-passes-for-a-slow-link"),
        pytest.param(51208, id="loser-that-takes-the-model-and-wins-the-next-fork"),
        pytest.param(920410, id="sum-that-is-given-up-beside-a-sparse-loser"),
        pytest.param(71220, id="sparse-step-that-only-a-training-checkpoint-counts"),
        pytest.param(70290, id="winners-with-steps-that-a-backup-lacks"),
        pytest.param(41903, id="stalled-link-before-the-end"),
        pytest.param(40141, id="member-without-steps-that-starts-again"),
        pytest.param(41839, id="two-short-cuts-without-a-budget"),
        pytest.param(913239, id="late-steps-of-another-loser"),
        pytest.param(70680, id="dense-loser-whose-chain-has-begun-anew"),
        pytest.param(920191, id="dense-loser-that-is-away"),
    ],
)
def test_a_random_history(seed: int) -> None:
    assert broken(Play(draw(seed))) == {}


def test_a_rule_that_sees_no_fork_is_found_and_its_history_shrinks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "resolve_fork", lambda *_, **__: forks.ForkResolution())
    history = CUT._replace(faults=(*CUT.faults, Fault("kill", "a", 3, 1)))

    assert shrunk(history, lambda fewer: "parallel" in broken(Play(fewer))) == CUT


def test_tokens_that_do_not_return_to_the_budget_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    reverted = forks.reverted

    def with_one_more(*arguments: Any) -> Any:
        return reverted(*arguments[:-1], arguments[-1] + 1)

    monkeypatch.setattr(forks, "reverted", with_one_more)
    assert [*broken(Play(CUT))] == ["tokens"]


def _tamper(play: Play, steps: list[OuterStep], count: float, sites: str = "abcd") -> None:
    """Let these `steps` count so often in the final models."""
    for name in play.ends.keys() & {*sites}:
        for step in steps:
            play.ends[name].tally[step.weights] = count


def _concede(play: Play, member: str, at: float) -> None:
    play.record.said.append(("b", f"{member} has trained apart, so its steps stay in the model"))
    play.record.said_at.append(at)


def test_without_a_budget_work_that_no_side_keeps_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    scaled_back = PartitionTracker._scaled_back
    monkeypatch.setattr(PartitionTracker, "_scaled_back", lambda *given: scaled_back(*given[:-1], 0.0))

    assert "kept" in broken(Play(History(SITES, (Fault("cut", "c", 3, 8),), num_rounds=14, has_budget=False)))


def test_a_fork_excuses_no_loss_outside_of_it() -> None:
    play = Play(History(SITES, (Fault("cut", "c", 6, 4),), num_rounds=14, has_budget=False))
    assert broken(play) == {}

    _tamper(play, play.record.steps[:1], 0, sites="c")
    assert [*broken(play)] == ["same"]
    _tamper(play, [step for step in play.record.steps if step.site == "b"][:3], 0)
    assert "undone" in broken(play)
    _tamper(play, play.record.steps, 0)
    assert {*broken(play)} == {"undone", "kept"}


def test_a_warning_only_excuses_the_member_that_it_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "resolve_fork", lambda *_, **__: forks.ForkResolution())
    play = Play(CUT._replace(sites=((2, 1.0), (12, 1.0), (16, 1.0))))

    _concede(play, "a", at=9)
    assert {*broken(play)} == {"parallel", "decay"}
    _concede(play, "c", at=9)
    assert broken(play) == {}


def test_steps_on_a_lost_model_are_found_in_spite_of_a_warning() -> None:
    play = Play(History(((16, 1.0), (16, 1.0), (4, 1.0), (4, 1.0)), (Fault("cut", "cd", 1, 10),)))
    _concede(play, "c", at=11)
    assert broken(play) == {}

    _concede(play, "c", at=0.5)  # while it is still there
    assert [*broken(play)] == ["conceded"]
    _tamper(play, [step for step in play.record.steps if step.site == "d"], 1)
    assert "whole" in broken(play)
