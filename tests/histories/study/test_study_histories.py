"""Seeded faults in studies, and that the checks notice decisions which are wrong."""

from collections import Counter

import pytest
from histories.study.playing import HARMLESS, KINDS, Play

from p2pcodistill.consortium.members import MemberList
from p2pcodistill.consortium.study import decisions
from p2pcodistill.consortium.study.documents import Mark

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 500), marks=pytest.mark.soak)])
def test_a_study_keeps_its_promises_under_faults(seeds):
    fired, states = Counter(), Counter()
    for seed in seeds:
        print("seed", seed)
        play = Play(seed)
        states.update(play.run().values())
        fired += play.fired
    assert fired.keys() == {*KINDS} and states.keys() == {*decisions.OVER}


@pytest.mark.parametrize("seed", range(3))
def test_late_starts_and_old_queues_cost_no_run(seed):
    assert {*Play(seed, ("old queue",)).run().values()} == {"complete"}


def test_those_who_do_not_train_cost_no_run_and_no_launch():
    for seed in range(8):
        play = Play(seed, HARMLESS)
        assert {*play.run().values()} == {"complete"}, seed
        assert {play.sites[name].num_launches for name in play.trainers} == {4}, seed


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "kind", "broken"),
    [
        (decisions, "short_digest", lambda _: "0" * 32, "kill", "counts on a dead site"),
        (decisions, "_objection", lambda *_: None, "illegal", "no consent"),
        (decisions, "_objection", lambda *_: None, "too many", "too many runs"),
        (decisions.Board, "failing", lambda _: {}, "broken import", "does not pause"),
        (MemberList, "testing_names", (), "tester dies", "stuck|not shown so"),
        (Mark, "is_final", True, "kill", "runs ahead|stuck"),
    ],
)
def test_the_checks_can_fail(monkeypatch, owner, name, wrong, kind, broken):
    monkeypatch.setattr(owner, name, wrong)
    with pytest.raises(AssertionError, match=broken):
        for seed in range(30):
            Play(seed, (kind,)).run()
