"""Random histories of what happens to a consortium. No site ends well with a wrong model, and all end with a good one."""

import contextlib
import random

import pytest
import torch
from federated.global_model.audit import audited
from federated.global_model.consortia import NUM_STEPS, Consortium, SparseConsortium, Student
from helpers.seeds import seeds
from helpers.wording import Naming

from benchmarks.sites.as_if_large import as_if_large, in_fragments
from p2pcodistill.core.telemetry.node_events import SumFetched

MAX_LOSS = 1.15
"""Fresh runs of any two or more of the sites have less than 1.08, and the start has 15."""


class History:
    """Up to four events at random moments, during the run and after it."""

    def __init__(self, seed: int, consortium: Consortium) -> None:
        self._draw = random.Random(seed)
        self.consortium = consortium
        self.members, self.dead, self.revoked, self.told = [*consortium.sizes], [], [], []

    def play(self) -> None:
        consortium, draw = self.consortium, self._draw
        self.restart()
        events = [self.revoke, self.retire, self.die, self.wipe, self.crash, self.diverge, self.lie, self.cut]
        for _ in range(draw.randint(1, 4)):
            if draw.random() < 0.3:
                consortium.settle()
                self.check()
            else:
                consortium.wait(draw.uniform(0, 25))
            event, name = draw.choice([*events, self.go_on, self.restart]), draw.choice(self.members)
            self.told.append(f"{consortium.copies.now_s:.0f} s: {event.__name__} {name}")
            event(name)
        consortium.settle()
        self.check()

    def check(self) -> None:
        """No site that ends well has a bad model, and if all do, they have the same."""
        outcomes = [self.consortium.outcomes[name] for name in self.members]
        assert all(each.loss < MAX_LOSS for each in outcomes if each.is_well), self.told
        if all(each.is_well for each in outcomes):
            assert len({each.finished.digest for each in outcomes}) == 1, self.told

    def _leaves(self, name: str) -> bool:
        if len(self.members) > 2:
            self.members.remove(name)
        return name not in self.members

    def revoke(self, name: str) -> None:
        if self._leaves(name):
            self.revoked.append(name)
            self.consortium.copies.revoke(name)

    def retire(self, name: str) -> None:
        if self._leaves(name):
            self.consortium.copies.revoke(name, keeps_contribution=True)

    def die(self, name: str) -> None:
        if self._leaves(name):
            self.dead.append(name)
            self.consortium.kill(name)

    def wipe(self, name: str) -> None:
        self.consortium.wipe(name)
        self.consortium.wait(self._draw.uniform(0, 20))
        self.consortium.start(name)

    def crash(self, name: str) -> None:
        self.consortium.kill(name)
        self.consortium.wait(self._draw.uniform(0, 20))
        self.consortium.start(name)

    def diverge(self, name: str) -> None:
        def once(site: str, student: Student) -> None:
            if site == name and student.codistiller.num_steps > 16:
                student.model.weight.data.mul_(self._draw.choice([torch.nan, 1e4]))
                self.consortium.after_step = lambda _site, _student: None

        self.consortium.after_step = once

    def lie(self, name: str) -> None:
        """It publishes noise until somebody notices, and is revoked."""
        if len(self.members) > 2:
            self.consortium.nodes[name].ranks.corrupt()
            self.consortium.wait(self._draw.uniform(0, 8))
            self.revoke(name)

    def cut(self, name: str) -> None:
        self.consortium.cut(name)
        self.consortium.wait(self._draw.uniform(0, 60))
        self.consortium.heal(name)

    def go_on(self, name: str) -> None:
        self.consortium.sizes[name] *= 3
        self.consortium.copies.go_on()
        self.consortium.outcomes.clear()
        self.restart()

    def restart(self, _name: str = "") -> None:
        for name in self._draw.sample(self.members, len(self.members)):
            self.consortium.start(name)
            self.consortium.wait(self._draw.choice([0, 1, 5, 15]))


@pytest.mark.in_ci("160", "174")
@pytest.mark.parametrize("seed", seeds(200, in_ci=[0, 160, 174]))
def test_after_any_history_all_hold_one_good_model(seed: int) -> None:
    ends_well(History(seed, Consortium()))


class SparseHistory(History):
    def lie(self, name: str) -> None:
        """Instead, two against two, for about as long as logs reach."""
        side = name + self._draw.choice([other for other in self.members if other != name])
        self.consortium.cut(side)
        self.consortium.wait(self._draw.uniform(2, 14))
        self.consortium.heal(side)


@pytest.mark.parametrize("seed", seeds(34, in_ci=[13]))
def test_the_same_with_sparse_steps_that_are_pruned(seed: int) -> None:
    budget = 4 * NUM_STEPS if seed % 2 else None
    with contextlib.ExitStack() as stack:
        passed = stack.enter_context(audited())
        if seed % 5 == 4:
            stack.enter_context(as_if_large(1))
            stack.enter_context(in_fragments(4))
        history = SparseHistory(seed, SparseConsortium("abcd", num_tokens=budget, late_s=0.05 * (seed % 3)))
        ends_well(history)
    assert {*passed} >= {*history.members}


def ends_well(history: History) -> None:
    history.play()
    consortium, members = history.consortium, "".join(history.members)
    if not all(consortium.outcomes[name].is_well for name in members):  # then do as the nodes advise
        for name in history.dead:
            consortium.copies.revoke(name, keeps_contribution=True)
        consortium.settle()
        num_events = len(consortium.events)
        consortium.run(members)
        if any(
            consortium.outcomes[name].said == Naming("training on", "p2pcodistill continue")
            for name in members
        ):
            history.go_on(members[0])
            consortium.settle()
            consortium.run(members)
        ends = [consortium.outcomes[name].finished for name in members]
        if all(ends) and len({end.digest for end in ends}) == 1 and any(end.differing for end in ends):
            # With sparse steps and the seed 26, a site needs more than the two seconds of wait_s to fetch the others' sum.
            fetched = {
                name for name, event in consortium.events[num_events:] if isinstance(event, SumFetched)
            }
            assert fetched.issuperset(name for end in ends for name in end.differing), history.told
            consortium.run(members)
    outcome = consortium.agreed(members)
    assert outcome.loss < MAX_LOSS, history.told
    assert not outcome.finished.steps.keys() & history.revoked, history.told
