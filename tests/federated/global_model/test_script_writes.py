"""What a script writes into its model takes back nobody's training, and only updates that have happened count."""

import copy
import functools
import itertools
import os
import pickle
from pathlib import Path

import pytest
import schedulefree
import torch
import torch.distributed as dist
from helpers.marked_sites import INTERVAL, NAMES, NUM_STEPS, Run, Script, goes_back, load, overwrite
from helpers.ranks import fork_ranks, run_ranks
from torch import nn

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.training import trained_weights
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.scenario.faults import FaultConfig

LOOPS = ("optimizer", "hand", "closure")


def train(script, faults=(), **table):
    run = Run(script, global_model=GlobalModelConfig(**table), faults=faults)
    assert run.a.marks() == run.b.marks()
    return run


@functools.cache
def plain_marks(**options):
    return train(Script(**options)).a.marks()


@pytest.mark.parametrize("table", [{}, {"outer_optimizer": "orthogonal"}])
def test_a_best_epoch_that_is_loaded_before_finish_changes_nothing(table):
    run = train(Script(goes_back(load, NUM_STEPS)), **table)
    assert run.a.marks() == train(Script(), **table).a.marks() and not run.warnings


@pytest.mark.each_value_once
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    ("how", "is_declared", "is_large"),
    [(overwrite, False, False), (overwrite, True, True), (load, False, True)],
)
def test_the_last_trained_weights_are_contributed(monkeypatch, loop, how, is_declared, is_large):
    monkeypatch.setattr(trained_weights, "MAX_SMALL_BYTES", 0 if is_large else 1 << 20)
    run = train(Script(goes_back(how, NUM_STEPS), loop=loop, is_declared=is_declared))
    assert run.a.marks() == plain_marks(is_declared=is_declared) and not run.warnings


def test_without_room_for_a_copy_the_last_step_contributes_them(monkeypatch):
    monkeypatch.setattr(trained_weights, "MAX_SMALL_BYTES", 0)
    monkeypatch.setattr(trained_weights, "spare_bytes", lambda: 0)
    assert train(Script(goes_back(overwrite, NUM_STEPS))).a.marks() == pytest.approx(plain_marks(), rel=0.01)


def test_a_large_model_of_unknown_length_loses_its_last_interval_at_most(monkeypatch):
    monkeypatch.setattr(trained_weights, "MAX_SMALL_BYTES", 0)
    run = train(Script(goes_back(overwrite, NUM_STEPS), is_declared=False))
    assert run.a.marks() == pytest.approx([32.5, 30], rel=0.01) and len(run.warnings) == 1


def test_before_any_exchange_its_average_counts_instead(monkeypatch):
    monkeypatch.setattr(trained_weights, "MAX_SMALL_BYTES", 0)
    run = train(Script(goes_back(overwrite, 8, to=6), num_steps=8, is_declared=False))
    assert run.a.marks() == pytest.approx([4, 3], rel=0.01)


def test_a_site_that_has_trained_does_not_finish_with_its_start(monkeypatch):
    monkeypatch.setattr(trained_weights, "MAX_SMALL_BYTES", 0)
    start = copy.deepcopy((model := nn.Linear(4, 4)).state_dict())
    codistiller = alone(model)
    for _ in range(5):
        model.weight.data += torch.rand(4, 4)
        codistiller.step()
    overwrite(model, start)
    with pytest.raises(ConfigError, match="still has its initial weights"):
        codistiller.finish()
    codistiller.close()


@pytest.mark.each_value_once
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(("how", "at"), [(overwrite, 32), (load, 39), (overwrite, 40)])
def test_a_rollback_takes_back_nothing_but_the_sites_open_interval(loop, when, how, at):
    run = train(Script(**{when: goes_back(how, at)}, loop=loop))
    (of_a, of_b), num_lost = plain_marks(), (at % INTERVAL or INTERVAL * (when == "before")) + 1
    assert run.a.marks()[0] == pytest.approx(of_a, rel=0.01)
    assert of_b - num_lost / 2 - 0.1 <= run.a.marks()[1] < of_b
    assert len(run.warnings) == 1


@pytest.mark.each_value_once
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(("how", "at"), [(load, 37), (overwrite, NUM_STEPS - 1)])
def test_a_rollback_of_one_layer_costs_the_others_nothing(loop, how, at):
    run = train(Script(goes_back(how, at, layer="head"), loop=loop))
    assert run.a.marks("body") == pytest.approx(plain_marks(), rel=0.01)
    assert run.a.marks()[0] == pytest.approx(plain_marks()[0], rel=0.01) and len(run.warnings) == 1


def test_a_layer_that_is_restored_in_every_step_holds_no_exchange_up():
    def habit(site, step):
        if step > 3:
            overwrite(site.model["head"], site.states[3], "head.")

    run = train(Script(habit))
    assert run.a.marks("body") == pytest.approx(plain_marks(), rel=0.01) and len(run.published("b")) >= 7
    assert run.a.marks()[0] == pytest.approx(plain_marks()[0], rel=0.01)


def test_a_rollback_that_follows_a_reverted_one_is_not_forgotten():
    run = train(Script(goes_back(load, 35, layer="head"), before=goes_back(load, 36)))
    assert run.a.marks("body")[0] == pytest.approx(plain_marks()[0], rel=0.01)


@pytest.mark.parametrize("is_before_step", [False, True])
def test_rows_that_are_kept_frozen_by_restoring_them_cost_the_others_nothing(is_before_step):
    torch.manual_seed(0)
    original = (model := nn.Embedding(1000, 8)).weight.detach().clone()
    optimizer, codistiller = torch.optim.AdamW(model.parameters(), lr=0.01), alone(model, 35)
    for _ in codistiller.updates():
        optimizer.zero_grad()
        model.weight[-1].sum().backward()
        optimizer.step()
        if not is_before_step:
            codistiller.step()
        model.weight.data[:-1] = original[:-1]
        if is_before_step:
            codistiller.step()
    codistiller.finish()
    codistiller.close()
    assert (original - model.weight)[-1].mean().item() == pytest.approx(0.35, abs=0.01)


def test_going_back_within_an_interval_only_undoes_the_own_updates():
    run = train(Script(goes_back(load, 38, to=33)))
    assert run.a.marks() == pytest.approx([32.5, 30], rel=0.01) and not run.warnings


@pytest.mark.parametrize("swap_in", [load, overwrite])
@pytest.mark.parametrize("swap_out", [load, overwrite])
def test_an_average_may_be_swapped_in_and_out(swap_in, swap_out):
    def habit(site, step):
        swap_in(site.model, site.states[max(1, step - 20)])
        swap_out(site.model, site.states[step])

    run = train(Script(habit))
    assert run.a.marks() == plain_marks() and not run.warnings


def test_a_training_checkpoint_with_earlier_weights_holds_no_training():
    saved = []

    def habit(site, step):
        if step == 43 and not site.disk:
            load(site.model, site.states[12])
            site.disk["b"] = copy.deepcopy((site.model.state_dict(), site.codistiller.state_dict()))
            load(site.model, site.states[step])
            saved.append(step)

    run = train(Script(habit), restart(4.95))
    assert saved and run.a.marks()[0] >= 0.99 * plain_marks()[0]


def restart(at_s):
    return [
        FaultConfig(kind=kind, sites=("b",), at_s=at)
        for kind, at in (("kill", at_s), ("restart", at_s + 0.5))
    ]


@pytest.mark.parametrize("loop", LOOPS)
def test_a_contribution_waits_for_four_updates_that_have_happened(loop):
    run = train(Script(loop=loop, skipped=(*range(1, 9), *range(21, 31))))
    assert [step for step in run.published("b") if step][:3] == [12, 20, 30]


def test_skipped_steps_do_not_count_after_a_restart_either():
    def habit(site, step):
        if step == 16 and not site.disk:
            site.disk["b"] = copy.deepcopy((site.model.state_dict(), site.codistiller.state_dict()))

    run = train(Script(habit, skipped=(*range(11, 16), *range(17, 20))), restart(1.85))
    assert run.b.disk and not {*run.published("b")} & {*range(12, 22)} and 22 in run.published("b")


@pytest.mark.parametrize(("num_steps", "last_two"), [(61, [50, 61]), (63, [50, 63]), (64, [60, 64])])
def test_the_last_contribution_has_four_updates(num_steps, last_two):
    assert [step for step in train(Script(num_steps=num_steps)).published("b") if step <= num_steps][
        -2:
    ] == last_two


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


def regress(make_optimizer, num_steps, num_rows, before_finish=lambda _: None):
    """The global model's weights, unless a site has warned of a rollback."""
    events = []
    copies = Copies(
        build_topology("full", NAMES),
        lambda name, join: Regression(name, join, make_optimizer, num_steps, num_rows, before_finish),
        codistillation=CodistillationConfig(),
        global_model=GlobalModelConfig(),
        on_event=lambda _s, _site, event: events.append(event),
    )
    copies.run()
    has_warned = any(isinstance(each, WorkerWarned) and "best epoch" in each.why for each in events)
    return None if has_warned else copies.students["a"].model.weight[0].tolist()


def test_the_large_update_after_an_outer_step_is_no_rollback():
    assert regress(lambda weights: torch.optim.SGD(weights, lr=0.1), 250, 512)


def test_a_solver_that_returns_to_the_sites_optimum_in_one_update_is_no_rollback():
    assert regress(torch.optim.LBFGS, 300, 512)


def test_a_schedule_free_optimizer_contributes_its_average_whatever_the_script_does_before_finish(
    monkeypatch,
):
    def make_optimizer(weights):
        (optimizer := schedulefree.AdamWScheduleFree(weights, lr=0.02)).train()
        return optimizer

    average = pytest.approx(regress(make_optimizer, 70, 64), abs=1e-3)
    for before_finish in (
        lambda site: site.optimizer.eval(),
        lambda site: (site.optimizer.eval(), site.codistiller.publish()),
        lambda site: (site.optimizer.eval(), load(site.model, site.start)),
        lambda site: overwrite(site.model, site.start),
    ):
        assert regress(make_optimizer, 70, 64, before_finish) == average
    monkeypatch.setattr(schedulefree.AdamWScheduleFree, "eval", lambda _: None)
    assert regress(make_optimizer, 70, 64) != average


def test_a_pickle_of_the_model_needs_no_p2pcodistill():
    found = []
    train(Script(lambda site, step: step == 5 and found.append(pickle.dumps(site.model))))
    assert b"p2pcodistill" not in found[0]
    model = pickle.loads(found[0])  # noqa: S301
    model.load_state_dict(model.state_dict())


def alone(model, num_steps=None):
    return make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=INTERVAL),
        exchange=MemoryBoard().exchange("a", "a"),
        teachers=[],
        site="a",
        global_model=GlobalModelConfig(wait_s=0),
        outputs="none",
        weight=1,
        num_steps=num_steps,
    )


def rank_main(rank: int, folder: Path) -> None:
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    mesh = dist.device_mesh.init_device_mesh("cpu", (2,))
    wrappers = functools.partial(fully_shard, mesh=mesh), nn.parallel.DistributedDataParallel
    habits = (load, 25, 25), (overwrite, 25, 25), (load, 21, 24), (overwrite, 13, 21)
    for wrap, is_by_hand, (how, at, total) in itertools.product(wrappers, (False, True), habits):
        trained_weights.MAX_SMALL_BYTES = 0 if is_by_hand else 1 << 20
        nn.init.zeros_((model := nn.Linear(4, 4, bias=False)).weight)
        wrapped = wrap(model)
        optimizer, codistiller = torch.optim.SGD(model.parameters(), lr=1.0), alone(wrapped, 25)
        for step in codistiller.updates():
            optimizer.zero_grad()
            wrapped(-torch.ones(4)).sum().backward()
            if is_by_hand:
                model.weight.data -= model.weight.grad
            else:
                optimizer.step()
            codistiller.step()
            if step == 3:
                best = copy.deepcopy(model.state_dict())
            if step + 1 == at:
                how(model, best)
        codistiller.publish(has_changed=True)
        codistiller.finish()
        found = full_tensor(model.weight).unique().tolist()
        # Several ranks only hear of a rollback at their next agreement.
        assert len(found) == 1 and total - 8 * (at < 25) <= found[0] <= total, (
            wrap,
            is_by_hand,
            how,
            at,
            found,
        )
        assert found[0] >= 20 - 10 * (at < 20)
        codistiller.close()
        dist.barrier()
    os._exit(0)


def test_ddp_and_fsdp2_do_not_go_back_either(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
