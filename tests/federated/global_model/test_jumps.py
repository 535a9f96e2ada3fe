"""A script that goes back to earlier weights takes back nobody's training."""

import copy
import os
import pickle
from pathlib import Path

import pytest
import schedulefree
import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch import nn

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.scenario.faults import FaultConfig

NAMES, NUM_STEPS, INTERVAL = ("a", "b"), 65, 10


def load(model, state):
    model.load_state_dict(state)


def overwrite(model, state):
    for name, weight in model.named_parameters():
        weight.data.copy_(state[name])


class Site:
    """Only a site's own updates raise its mark. After each of them, b follows its `habit`."""

    def __init__(self, name, join, habit, disk):
        self.number, self.habit, self.disk = NAMES.index(name), habit if name == "b" else None, disk
        self.model = nn.ParameterDict({"marks": torch.zeros(2), "noise": torch.zeros(40)})
        self.generator, self.states = torch.Generator().manual_seed(self.number), {}
        self.codistiller = join(self.model, outputs="none", weight=1, num_steps=NUM_STEPS)
        if saved := disk.get(name):
            self.model.load_state_dict(saved[0])
            self.codistiller.load_state_dict(saved[1])

    def update(self):
        if (step := self.codistiller.skip_published_steps() + 1) <= NUM_STEPS:
            self.model["marks"].data[self.number] += 1
            self.model["noise"].data += 0.1 * torch.randn(40, generator=self.generator)
            self.codistiller.step()
            self.states[step] = copy.deepcopy(self.model.state_dict())
            if self.habit:
                self.habit(self, step)
        if step >= NUM_STEPS:
            self.codistiller.finish()
        return step < NUM_STEPS


def train(habit=None, faults=(), **table):
    """The marks of the global model, and the warnings."""
    events, disk = [], {}
    copies = Copies(
        build_topology("full", NAMES),
        lambda name, join: Site(name, join, habit, disk),
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL),
        global_model=GlobalModelConfig(**table),
        on_event=lambda _s, _site, event: events.append(event),
        faults=faults,
    )
    copies.run()
    first, second = (copies.students[name].model["marks"].tolist() for name in NAMES)
    assert first == second
    return first, [each.why for each in events if isinstance(each, WorkerWarned) and "best epoch" in each.why]


def goes_back(how, at, to=12):
    return lambda site, step: step == at and how(site.model, site.states[to])


@pytest.mark.parametrize("table", [{}, {"outer_optimizer": "orthogonal"}])
def test_a_best_epoch_that_is_loaded_before_finish_changes_nothing(table):
    assert train(goes_back(load, NUM_STEPS), **table) == train(**table)


@pytest.mark.parametrize(("how", "at"), [(overwrite, NUM_STEPS), (overwrite, 34), (load, 39), (load, 40)])
def test_any_other_jump_costs_the_site_one_interval_at_most(how, at):
    (of_a, of_b), _ = train()
    marks, warnings = train(goes_back(how, at))
    assert marks[0] == pytest.approx(of_a, rel=0.01) and of_b - INTERVAL <= marks[1] < of_b
    assert len(warnings) == 1


def test_going_back_within_an_interval_only_undoes_the_own_updates():
    (of_a, of_b), _ = train()
    marks, warnings = train(goes_back(load, 38, to=33))
    assert marks[0] == pytest.approx(of_a, rel=0.01) and of_b - 6 < marks[1] < of_b and not warnings


@pytest.mark.parametrize("swap_in", [load, overwrite])
@pytest.mark.parametrize("swap_out", [load, overwrite])
def test_an_average_may_be_swapped_in_and_out(swap_in, swap_out):
    def habit(site, step):
        swap_in(site.model, site.states[max(1, step - 20)])
        swap_out(site.model, site.states[step])

    assert train(habit) == train()


def test_a_training_checkpoint_with_earlier_weights_holds_no_training():
    saved = []

    def habit(site, step):
        if step == 43 and not site.disk:
            load(site.model, site.states[12])
            site.disk["b"] = copy.deepcopy((site.model.state_dict(), site.codistiller.state_dict()))
            load(site.model, site.states[step])
            saved.append(step)

    faults = [
        FaultConfig(kind=kind, sites=("b",), at_s=at_s) for kind, at_s in (("kill", 4.95), ("restart", 5.5))
    ]
    marks, _ = train(habit, faults)
    assert saved and marks[0] >= 0.99 * train()[0][0]


class Regression:
    """The sites' optima differ, so each interval takes a site along nearly the same path."""

    def __init__(self, name, join, make_optimizer, num_steps, num_rows, before_finish):
        number = NAMES.index(name)
        self.generator, self.num_rows = torch.Generator().manual_seed(number), num_rows
        self.inputs = torch.randn(512, 10, generator=self.generator)
        self.targets = (
            self.inputs @ torch.linspace(-1, 1, 10)
            + (2 * number - 1) * (0.5 + 0.3 * self.inputs[:, 0])
            + 0.3 * torch.randn(512, generator=self.generator)
        )
        torch.manual_seed(0)
        self.model, self.num_steps, self.before_finish = nn.Linear(10, 1), num_steps, before_finish
        self.start = copy.deepcopy(self.model.state_dict())
        self.optimizer = make_optimizer(self.model.parameters())
        self.codistiller = join(
            self.model, outputs="none", weight=1, num_steps=num_steps, optimizer=self.optimizer
        )

    def update(self):
        rows = torch.randperm(512, generator=self.generator)[: self.num_rows]

        def closure():
            self.optimizer.zero_grad()
            (
                loss := nn.functional.mse_loss(self.model(self.inputs[rows])[:, 0], self.targets[rows])
            ).backward()
            return loss

        self.optimizer.step(closure)
        self.codistiller.step()
        if self.codistiller.num_steps < self.num_steps:
            return True
        self.before_finish(self)
        self.codistiller.finish()
        return False


def has_alarm(make_optimizer, num_steps, num_rows, before_finish=lambda _: None):
    events = []
    Copies(
        build_topology("full", NAMES),
        lambda name, join: Regression(name, join, make_optimizer, num_steps, num_rows, before_finish),
        codistillation=CodistillationConfig(),
        global_model=GlobalModelConfig(),
        on_event=lambda _s, _site, event: events.append(event),
    ).run()
    return any(isinstance(each, WorkerWarned) and "best epoch" in each.why for each in events)


def test_the_large_update_after_an_outer_step_is_no_jump():
    assert not has_alarm(lambda weights: torch.optim.SGD(weights, lr=0.1), 250, 512)


def test_a_solver_that_returns_to_the_sites_optimum_in_one_update_does_not_jump():
    assert not has_alarm(torch.optim.LBFGS, 300, 512)


@pytest.mark.parametrize(
    ("before_finish", "is_jump"),
    [
        (lambda _: None, False),
        (lambda site: site.optimizer.eval(), False),
        (lambda site: (site.optimizer.eval(), load(site.model, site.start)), True),
    ],
)
def test_the_average_of_a_schedule_free_optimizer_is_no_jump(before_finish, is_jump):
    def make_optimizer(weights):
        (optimizer := schedulefree.AdamWScheduleFree(weights, lr=0.02)).train()
        return optimizer

    assert has_alarm(make_optimizer, 320, 64, before_finish) == is_jump


def test_a_pickle_of_the_model_needs_no_p2pcodistill():
    found = []
    train(lambda site, step: step == 5 and found.append(pickle.dumps(site.model)))
    assert b"p2pcodistill" not in found[0]
    model = pickle.loads(found[0])  # noqa: S301
    model.load_state_dict(model.state_dict())


def rank_main(rank: int, folder: Path) -> None:
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    mesh = dist.device_mesh.init_device_mesh("cpu", (2,))
    for how, at, total in ((load, 25, 25), (overwrite, 25, 20), (load, 23, 20)):
        nn.init.zeros_((model := nn.Linear(4, 4, bias=False)).weight)
        codistiller = make_codistiller(
            fully_shard(model, mesh=mesh),
            CodistillationConfig(exchange_interval_steps=INTERVAL),
            exchange=MemoryBoard().exchange("a", "a"),
            teachers=[],
            site="a",
            global_model=GlobalModelConfig(wait_s=0),
            outputs="none",
            weight=1,
            num_steps=25,
        )
        for step in codistiller.updates():
            model.weight.data += 1
            codistiller.step()
            if step == 3:
                best = copy.deepcopy(model.state_dict())
            if step + 1 == at:
                how(model, best)
        codistiller.publish(has_changed=True)
        codistiller.finish()
        assert (model.weight.full_tensor() == total).all(), (how, at, model.weight)
        codistiller.close()
        dist.barrier()
    os._exit(0)


def test_a_sharded_model_does_not_go_back_either(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
