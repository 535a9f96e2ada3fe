"""Whose work counts after members have trained apart."""

import itertools
from dataclasses import replace
from typing import Any

import pytest
from federated.global_model import labs
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.federated.global_model import forks
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.forks import ForkResolution, VersionTree, resolve_fork, reverted
from p2pcodistill.federated.global_model.history import ContributionHistory, Revert, SeenVersion
from p2pcodistill.federated.global_model.membership.first_contribution import FirstContribution
from p2pcodistill.federated.global_model.outer import OuterOptimizer
from p2pcodistill.federated.global_model.training_stats import TrainingStats

BUDGET = 1000


def side(names: str, *, is_final: bool = False, **model: int) -> dict[str, ContributionMetadata]:
    """These members hold a `model` with so many steps of each member. A step has ten tokens."""
    history = ContributionHistory(
        heard={name: SeenVersion("x", number) for name, number in model.items()},
        heard_tokens={name: 10 * number for name, number in model.items()},
        recipe=names,
    )
    told = ContributionMetadata(is_final=is_final, digest=names * is_final, history=history)
    work = TrainingStats(budget_tokens=BUDGET, spent_tokens=BUDGET * is_final)
    return {
        name: replace(told, num_exchanges=model[name], work=replace(work, num_tokens=10 * model[name]))
        for name in names
    }


def verdict_on(told: dict[str, ContributionMetadata], **options: Any) -> ForkResolution:
    """It must not depend on the order in which a site has heard of the members."""
    first, *others = (
        resolve_fork(dict(order), num_members=len(told), max_late=2, **options)
        for order in itertools.permutations(told.items())
    )
    assert all((each.winners, each.model) == (first.winners, first.model) for each in others)
    return first


@pytest.mark.parametrize(
    ("told", "losers"),
    [
        (side("a", a=16, b=15, c=3) | side("bc", a=16, b=32, c=17), ""),
        (side("a", a=7, b=5) | side("b", a=5, b=40), ""),
        (side("a", a=8, b=5) | side("b", a=5, b=40), "a"),
        (side("ab", a=9, b=9, c=1) | side("c", a=1, b=1, c=18), "ab"),
        (side("a", a=17, b=1, c=1) | side("bc", a=1, b=9, c=9), "a"),
        (side("a", a=9) | side("b", b=9), "b"),
        (side("a", a=9) | side("b", b=10) | side("c", c=8), "ac"),
        (side("a", a=104, is_final=True) | side("bc", b=50, c=50, is_final=True), "a"),
        (side("a", a=9) | side("b", b=9) | side("c", a=9, b=9, c=1), ""),
    ],
    ids=["queues", "late", "fork", "tokens", "members", "name", "three", "confirmed", "built-on"],
)
def test_who_gives_way(told: dict[str, ContributionMetadata], losers: str) -> None:
    assert verdict_on(told).losers == {*losers}


def test_of_a_member_in_doubt_only_steps_that_it_cannot_discard_count() -> None:
    late = side("b", a=6, b=8)

    assert verdict_on(side("a", a=9, b=6) | late, in_doubt="b").model == {"a": 9, "b": 6}
    assert verdict_on(side("a", a=8, b=6) | late, in_doubt="b").model == {"a": 8, "b": 8}
    assert not verdict_on(side("a", a=9, b=8) | late, in_doubt="b").losers


def test_a_confirmed_model_comes_before_one_with_a_larger_budget() -> None:
    a = side("a", a=150)["a"]
    told = {"a": replace(a, work=replace(a.work, budget_tokens=2 * BUDGET))}

    assert verdict_on(told | side("bc", b=50, c=50, is_final=True)).losers == {"a"}
    assert verdict_on(told | side("bc", b=50, c=50)).losers == {"b", "c"}


def test_a_lead_that_late_frames_could_turn_is_not_clear() -> None:
    assert not verdict_on(side("a", a=22) | side("b", b=20)).is_clear
    assert verdict_on(side("a", a=24) | side("b", b=20)).is_clear


def test_a_model_that_cannot_be_had_comes_last() -> None:
    assert verdict_on(side("a", a=40) | side("b", b=9), unreachable="a").losers == {"a"}


def test_a_revert_ends_the_fork_and_a_mate_that_holds_its_steps_follows() -> None:
    told = side("a", a=40, b=2, c=2) | side("bc", a=2, b=9, c=3)
    told["b"] = reverted("b", told, "a", kept=2, num_tokens=20)

    assert verdict_on(told).losers == {"c"}


@given(st.lists(st.none() | st.integers(0, 30), max_size=30), st.data())
def test_versions_count_steps_like_sets(exchanges: list[int | None], data: st.DataObject) -> None:
    steps: list[set[int]] = [set()]
    reverts = []
    for number, kept in enumerate(exchanges, 1):
        steps.append(steps[-1] | {number} if kept is None else steps[kept % number])
        reverts += [] if kept is None else [Revert(number, kept % number)]
    versions = VersionTree([ContributionMetadata(history=ContributionHistory(reverts={"a": tuple(reverts)}))])
    one, other = (data.draw(st.integers(0, len(exchanges))) for _ in range(2))

    assert versions.num_beyond("a", one, other) == len(steps[one] - steps[other])


def test_stored_histories_open() -> None:
    assert ContributionHistory.decode(b'{"tokens_apart":{"b":[5,20]}}') == ContributionHistory()
    history = ContributionHistory.decode(
        b'{"heard_tokens":{"b":20},"reverts":{"b":[[9,2]]},"followed":{"b":4}}'
    )
    assert (history.heard_tokens, history.reverts, history.followed) == (
        {"b": 20},
        {"b": (Revert(9, 2),)},
        {"b": 4},
    )


def test_a_contribution_that_was_stored_without_its_heard_tokens_goes_on_with_an_estimate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    trained_on, greet = forks.trained_on, FirstContribution.greet
    greetings: list[ContributionMetadata] = []

    def watched(greeting: FirstContribution, *, has_others: bool) -> bool:
        if has_greeted := greet(greeting, has_others=has_others):
            greetings.append(greeting._member.own.metadata)
        return has_greeted

    monkeypatch.setattr(forks, "trained_on", lambda *told: trained_on(*told).with_history(heard_tokens={}))
    monkeypatch.setattr(FirstContribution, "greet", watched)
    faults = [
        {"kind": kind, "sites": ("c",), "at_s": at_s} for kind, at_s in (("kill", 5.0), ("restart", 5.1))
    ]
    run = labs.train(names="ac", faults=faults, num_tokens=3000)

    resumed = greetings[-1]
    assert 0 < resumed.history.heard_tokens["a"] <= resumed.work.num_tokens
    assert run.differ() == []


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
