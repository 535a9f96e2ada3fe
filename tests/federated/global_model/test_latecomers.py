"""Which side gives way after a time apart."""

from typing import Any

import pytest
from federated.global_model import labs

from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.global_model.absence import Partitions
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.history import Apart, Heard, History
from p2pcodistill.federated.global_model.latecomers import (
    count_tokens,
    gives_way,
    has_gone_on_from,
    without_time_apart,
)
from p2pcodistill.federated.global_model.outer import OuterOptimizer
from p2pcodistill.federated.global_model.work import Work


def apart_from(
    name: str, num_open: int, *, num_before: int = 0, num_heard: int = 0, num_tokens: int = 10
) -> Metadata:
    """A member that has made its last `num_open` exchanges alone, and has trained on `num_heard` of those of `name`."""
    own = Metadata(history=History(heard={name: Heard("x", num_heard)}))
    for count in range(1, num_open + 1):
        own = own.with_history(apart={name: Apart(count, count)})
        own = Metadata(num_exchanges=num_before + count - 1, history=own.history)
        own = count_tokens(own, {name: Metadata()} if num_heard else {}, [name], num_tokens)
    num_exchanges = num_before + num_open
    return Metadata(
        num_exchanges=num_exchanges, history=own.history, work=Work(num_tokens=num_exchanges * num_tokens)
    )


def giving_way(a: Metadata, b: Metadata) -> str:
    return "a" * gives_way("a", a, "b", b) + "b" * gives_way("b", b, "a", a)


def test_tokens_decide_and_equal_sides_take_the_mean() -> None:
    assert giving_way(apart_from("b", 20), apart_from("a", 19)) == ""
    assert giving_way(apart_from("b", 20), apart_from("a", 5)) == "b"
    assert giving_way(apart_from("b", 20), apart_from("a", 5, num_tokens=400)) == "a"


def test_a_member_that_was_admitted_just_now_lacks_all_earlier_work() -> None:
    assert giving_way(apart_from("b", 2, num_before=100), apart_from("a", 8)) == "b"


def test_only_the_time_apart_is_discarded_and_nothing_that_the_other_has_trained_on() -> None:
    b = apart_from("a", 5, num_before=30, num_heard=30)
    assert giving_way(apart_from("b", 20, num_before=30, num_heard=30), b) == "b"
    assert giving_way(apart_from("b", 20, num_before=30, num_heard=32), b) == ""
    assert without_time_apart(b, "a").work.num_tokens == 300


def test_a_time_apart_that_an_earlier_release_has_begun_ends_with_the_mean() -> None:
    updated = count_tokens(Metadata(history=History(apart={"b": Apart(90, 90)})), {}, ["b"], 10)
    assert giving_way(updated, apart_from("a", 8)) == ""


def test_a_member_has_only_gone_on_from_a_single_other_whose_work_it_had_before() -> None:
    def has_gone_on(*, is_final: bool = False, **apart: Apart) -> bool:
        a = Metadata(is_final=is_final, history=History(apart={"c": Apart(10, 10)}))
        return has_gone_on_from("c", Metadata(history=History(apart=apart)), "a", a)

    assert has_gone_on(a=Apart(5, 5, 10), b=Apart(0, 0, 11))
    assert not has_gone_on(a=Apart(5, 5, 10), b=Apart(5, 5, 10)), "a and b may be one side"
    assert not has_gone_on(a=Apart(5, 5, 9)), "an exchange is missing"
    assert not has_gone_on(a=Apart(5, 5, 10, 10.0)), "c has taken the mean"
    assert not has_gone_on(a=Apart(5, 2, 10)), "c may have taken the mean in an earlier time apart"
    assert not has_gone_on(a=Apart(5, 5, 10), is_final=True)


def test_giving_way_does_not_forget_a_mean_in_a_longer_time_apart() -> None:
    own = apart_from("b", 2).with_history(apart={"b": Apart(2, 2), "c": Apart(9, 9, 4, 4.0)})
    assert without_time_apart(own, "b").history.apart == {"b": Apart(), "c": Apart(7, 7, 4, 4.0)}


def test_stored_counts_open() -> None:
    counts = History.decode(b'{"tokens_apart":{"b":[5,20]}}').tokens_apart["b"]
    assert (counts.num_own, counts.num_of_side) == (5, 20)


def test_what_a_site_has_discarded_does_not_become_its_momentum_after_a_kill(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    norms: dict[OuterOptimizer, list[float]] = {}
    step = OuterOptimizer.step

    def watched(outer: OuterOptimizer, *arguments: object, **options: float) -> object:
        norms.setdefault(outer, []).append(float(outer.velocity().norm()))
        return step(outer, *arguments, **options)

    monkeypatch.setattr(OuterOptimizer, "step", watched)
    monkeypatch.setattr(labs, "CHECKPOINT_STEPS", 90)
    times_s = {"black-hole": 0.0, "join": 1.5, "heal": 12.0, "kill": 15.0, "restart": 15.1}
    faults = [{"kind": kind, "sites": ("c",), "at_s": at_s} for kind, at_s in times_s.items()]
    labs.train(
        names="ac",
        batch_rows={"a": 32},
        faults=faults,
        num_tokens=7000,
        wait_s=1.0,
        outer_optimizer="nesterov",
    )

    _, first_launch, second_launch = norms.values()
    assert first_launch[-1] > 0 and second_launch[0] == 0


@pytest.mark.parametrize("density", [None, 0.1])
@pytest.mark.parametrize("back_s", [12.5, 18.0])
def test_nothing_is_undone_if_a_site_goes_offline_just_as_a_newcomer_takes_its_model(
    monkeypatch: pytest.MonkeyPatch, density: float | None, back_s: float
) -> None:
    nums_met = []
    meet = Partitions.meet

    def watched(partitions: Partitions, own: Contribution, name: str, *rest: Any) -> Contribution | None:
        if (after := meet(partitions, own, name, *rest)) is not None:
            nums_met.append(after.metadata.history.apart[name].num_met)
        return after

    monkeypatch.setattr(Partitions, "meet", watched)
    events = [("join", "c", 9.0), ("kill", "a", 9.6), ("restart", "a", back_s)]
    faults = [{"kind": kind, "sites": (site,), "at_s": at_s} for kind, site, at_s in events]
    run = labs.train(late_steps=2, faults=faults, num_tokens=labs.BUDGET, wait_s=1.0, density=density)

    assert set(nums_met) == {0}, "a site has scaled back"
    assert run.of(WorkerWarned, "c") == [], "the newcomer has given way"
    assert run.differ() == []
