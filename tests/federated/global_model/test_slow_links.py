"""With a budget of tokens, neither one member's slow link nor the renewal of a chain holds the others up."""

import functools
import statistics
from typing import Any

import pytest
from federated.global_model.audit import SPARSE, audited, sparse_in_soak
from federated.global_model.labs import BUDGET, INTERVAL_STEPS, STEP_S, Run, train

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.series import encoding
from p2pcodistill.core.telemetry.node_events import FramePublished, SumFetched
from p2pcodistill.federated.global_model.events import BudgetSpent, GlobalModelFinished, TroublesChanged
from p2pcodistill.federated.global_model.rounds import Rounds
from p2pcodistill.federated.global_model.training_stats import TrainingStats
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape

SLOW = LinkShape(bandwidth_mbit=0.0078)
FAST = LinkShape()
STEP_TIMES_S = {"b": 2 * STEP_S}


_pair_with = functools.cache(
    functools.partial(train, names="ab", num_tokens=BUDGET, step_time_s=STEP_TIMES_S)
)


@pytest.fixture
def without_c(steps: dict[str, Any]) -> Run:
    return _pair_with(**steps)


def frame_bytes(run: Run) -> float:
    return statistics.median(event.num_bytes for event in run.of(FramePublished, "a"))


@pytest.mark.in_ci("dense-upload")
@pytest.mark.parametrize("link", [(FAST, SLOW), (SLOW, FAST)], ids=["upload", "download"])
@sparse_in_soak
def test_a_member_on_a_slow_link_sits_out_and_still_gets_the_model(
    without_c: Run, link: Any, steps: dict[str, Any]
) -> None:
    run = train(
        shapes={("a", "c"): link, ("b", "c"): link}, num_tokens=BUDGET, step_time_s=STEP_TIMES_S, **steps
    )

    assert run.differ() == []
    assert run.of(GlobalModelFinished, "a")[-1].unfinished == []
    for name in "abc":
        assert {"c": "slow-link"} in [event.troubles for event in run.of(TroublesChanged, name)]
    assert run.num_updates("a") < 1.1 * INTERVAL_STEPS * len(run.of(BudgetSpent, "a"))
    assert run.num_updates("c") < run.num_updates("a") / 4
    assert frame_bytes(run) > 0.9 * frame_bytes(without_c)
    assert run.loss() < 1.15 * without_c.loss()


def rounds_with(
    late_steps: list[int], named_by_b: tuple[str, ...], named_by_c: tuple[str, ...] | None
) -> Rounds:
    """At a, after rounds in which the frames of b came at once, and those of c so late."""
    rounds = Rounds(10)
    for its_round, steps in enumerate(late_steps, start=1):
        rounds.exchange(10, "bc")
        rounds.hear(dict.fromkeys("bc", its_round), 0)
        rounds.take("b", its_round, 1, 0, named_by_b)
        rounds.take("c", its_round, steps, 0, named_by_c)
    return rounds


def test_the_interval_only_grows_for_a_slow_member_that_will_not_sit_out() -> None:
    assert rounds_with([9] * 6, ("c",), ()).interval_steps == 10
    assert rounds_with([9] * 6, (), ()).interval_steps == 27, "nobody else finds it slow"
    assert rounds_with([9] * 6, ("c",), TrainingStats.decode(b"{}").slow).interval_steps == 27, (
        "it has no budget"
    )


def test_one_late_frame_does_not_make_a_member_slow_and_one_timely_frame_clears_it() -> None:
    assert [[*rounds_with(late, (), ()).slow] for late in ([1, 1, 9], [9, 9, 9], [9, 9, 9, 1])] == [
        [],
        ["c"],
        [],
    ]


def test_while_a_chain_is_renewed_all_train_on_and_nobody_counts_as_absent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    delayed: list[FrameSender] = []
    clocks = []
    run_copies = Copies.run
    mark_taken = FrameSender.mark_taken

    def store_one_sites_copies_slowly(sender: FrameSender, taken: Any) -> None:
        if sender._encoder.is_copying and sender in (delayed or [sender]):
            delayed.append(sender)
            clocks[0].call_later(0.5, mark_taken, sender, taken)
        else:
            mark_taken(sender, taken)

    monkeypatch.setattr(
        Copies, "run", lambda copies: clocks.append(copies.network.clock) or run_copies(copies)
    )
    monkeypatch.setattr(FrameSender, "mark_taken", store_one_sites_copies_slowly)
    monkeypatch.setattr(encoding, "MAX_SERIES_CHAIN_FRAMES", 30)
    with in_fragments(4200):
        run = train(num_tokens=BUDGET // 3, interval_steps=12)

    assert len(delayed) >= 3 and run.differ() == []
    for name in "abc":
        member = run.launches[name][0].codistiller._collaboration.syncer.coordinator.member
        assert member.own.metadata.history.apart == {}
        assert run.num_updates(name) == pytest.approx(run.num_updates("a"), abs=5)


@pytest.mark.soak
def test_a_link_that_falls_behind_the_pruning_of_sparse_steps_still_brings_the_model() -> None:
    shapes = dict.fromkeys([("a", "c"), ("b", "c")], (SLOW, FAST))
    with audited():
        run = train(shapes=shapes, num_tokens=BUDGET, interval_steps=4, **SPARSE)

    assert run.differ() == []
    assert run.of(SumFetched, "c") and not run.of(SumFetched, "a")
