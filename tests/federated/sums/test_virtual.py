"""Sums as a loop calls them, through the nodes' real gossip in virtual time."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

import p2pcodistill
from p2pcodistill.core.codistill.saved_state import unpack
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.transport.shaper import UploadCaps
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.sums.asking import SumAnswered
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.summing import Sums, SumSetup
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

ROWS = {"a": 10, "b": 20, "c": 40, "d": 80, "e": 4}


class Counter:
    """Three sums, each of which builds on the one before."""

    is_preparing = True

    def __init__(self, name, join):
        self.codistiller = join(nn.Linear(1, 1), weight=ROWS[name])
        self.totals, self._steps = [], self._count(ROWS[name])

    def _count(self, num_rows):
        last = torch.ones(70_000, dtype=torch.float64)
        for _ in range(3):
            total = yield from self.codistiller.sums.add("rows", last * num_rows)
            last = total.tensor
            self.totals.append((*last.unique().tolist(), "".join(total.members)))

    def update(self):
        return next(self._steps, False) is None


def run(topology="ring", faults=(), **options):
    options.setdefault("sums", SumsConfig())
    faults = [FaultConfig(kind=kind, sites=(site,), at_s=at_s) for kind, site, at_s in faults]
    copies = Copies(build_topology(topology, list(ROWS)), Counter, faults=faults, **options)
    copies.run()
    return copies


@pytest.mark.parametrize("topology", ["ring", "star", "full"])
def test_all_get_the_total_and_a_site_with_few_rows_adds_nothing(topology):
    for student in run(topology).students.values():
        assert student.totals == [(150.0**power, "abcd") for power in (1, 2, 3)]


def test_sums_survive_faults_on_capped_links():
    faults = [("kill", "b", 1.0), ("partition", "d", 2.0), ("restart", "b", 9.0), ("heal", "d", 20.0)]
    faults += [("replace", "a", 24.0), ("black-hole", "c", 25.0), ("heal", "c", 45.0)]
    caps = dict.fromkeys(ROWS, UploadCaps(4e5))
    copies = run(faults=faults, settings=VirtualSettings(caps=caps))
    for student in copies.students.values():
        assert student.totals == [(150.0**power, "abcd") for power in (1, 2, 3)]
    assert copies.now_s > 45


def test_a_late_member_gets_the_totals_that_it_has_missed():
    copies = run(faults=[("join", "d", 100.0)], global_model=GlobalModelConfig(wait_s=40), step_time_s=1.0)
    for student in copies.students.values():
        assert student.totals == [(70.0**power, "abc") for power in (1, 2, 3)]


def test_nothing_is_summed_without_consent():
    with pytest.raises(ConfigError, match=r"consent.*\[sums\]"):
        run(sums=None)


def test_a_script_without_a_node_gets_its_own_part():
    codistiller = p2pcodistill.join(nn.Linear(1, 1))
    assert codistiller.sum("count", torch.tensor([True, False])).tolist() == [1, 0]
    assert unpack(codistiller.state_dict())["masked_sums"] == {"count": 1}


class Remembering:
    """A node that has a total with other numbers of this site."""

    def ask(self, asked):
        self._asked = asked

    def answer(self, name, number):
        return SumAnswered(name, number, "a", has_own_part=True, has_changed=True, data=self._asked.data)


def test_a_repeated_sum_with_other_numbers_is_refused_unless_lost_updates_are_repeated():
    codistiller = p2pcodistill.join(nn.Linear(1, 1))
    vote = SimpleNamespace(is_carried=False)
    codistiller._sums = Sums(SumSetup(SumsConfig(), Remembering()), codistiller.sums.ranks, vote, None)
    for prepare in (
        lambda: None,
        codistiller.step,
        lambda: codistiller.load_state_dict(codistiller.state_dict()),
    ):
        prepare()
        with pytest.raises(ConfigError, match=r"other numbers.*'count'.*continue"):
            codistiller.sum("count", torch.tensor(3))
    codistiller.step()
    assert codistiller.sum("count", torch.tensor(3)) == 3
