"""What a pre-training script brings: its kind of model, several optimizers, a schedule, and evaluations during the run.

Run as a script, this file forks two ranks.
"""

from __future__ import annotations

import copy
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.optim import lr_scheduler

import p2pcodistill
from benchmarks.board import MemoryBoard
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.training.frozen_teacher import FrozenTeacher
from tests.core.teachers.test_teachers_under_faults import EACH_STEP, Teachers
from tests.federated.global_model.language_sites import (
    INTERVAL_STEPS,
    WINDOW,
    Model,
    Script,
    Site,
    adam,
    trained_together,
)

NAMES = ["berlin", "tokyo"]
OUTER = {"outer_optimizer": "orthogonal"}
TOKENS_BT = torch.arange(2 * WINDOW).view(2, WINDOW)


def weights_of(model: nn.Module) -> Tensor:
    state = model.state_dict()
    return torch.cat([full_tensor(state[name]).flatten() for name in sorted(state)])


def after_berlin(script: Script, num_steps: int = 2 * INTERVAL_STEPS, **table: Any) -> Site:
    """Tokyo, which begins when Berlin has made so many steps and finished."""
    board = MemoryBoard()
    berlin = Site("berlin", NAMES, board, Script(1), **table)
    for _ in range(num_steps):
        berlin.update()
    berlin.codistiller.finish()
    return Site("tokyo", NAMES, board, script, **table)


# --- models and optimizers -------------------------------------------------------------------------------------------


def test_a_model_that_needs_its_targets_for_all_logits_is_run_as_a_teacher() -> None:
    tokyo = after_berlin(Script(2))
    logits_BTV, _ = tokyo.model(TOKENS_BT, TOKENS_BT)
    tokyo.codistiller.loss(logits_BTV, TOKENS_BT, TOKENS_BT)
    entropy = torch.distributions.Categorical(logits=logits_BTV).entropy().mean()
    assert tokyo.codistiller.last_distillation_loss == pytest.approx(entropy.item(), rel=1e-4)

    student = Codistiller(tokyo.model, EACH_STEP, exchange=Teachers(), teachers=[{"a": 1.0}])
    assert student.loss(logits_BTV, TOKENS_BT, TOKENS_BT) == 0, "the trial of a teacher has passed"
    with pytest.raises(ConfigError, match=r"\[global_model\]"):
        student.loss(None, TOKENS_BT, TOKENS_BT)


def test_a_site_that_shows_no_logits_keeps_no_teacher(monkeypatch: pytest.MonkeyPatch) -> None:
    tokyo = after_berlin(Script(2, counts_tokens=False), tells_batch_size=True)
    for _ in range(2 * INTERVAL_STEPS):
        assert tokyo.codistiller.loss(None, TOKENS_BT, TOKENS_BT) == 0
        tokyo.update()
        monkeypatch.setattr(FrozenTeacher, "load", pytest.fail)
    assert tokyo.codistiller.num_running_teachers == 0
    assert tokyo.metadata.work.first.batch_tokens == TOKENS_BT.numel(), "the targets were counted"


def test_each_of_several_optimizers_tells_the_importance_of_its_weights() -> None:
    def halves(model: Model) -> list[torch.optim.Optimizer]:
        weights = [*model.parameters()]
        return [torch.optim.Adam(part, lr=0.003) for part in (weights[:2], weights[2:])]

    one, several = (
        weights_of(trained_together(Script(1), Script(2, make_optimizers=make))[0].model)
        for make in (adam, halves)
    )
    assert torch.equal(one, several)
    with pytest.raises(ConfigError, match="optimizer="):
        p2pcodistill.join(model := Model(), [*model.parameters()])


# --- the global model during a run -----------------------------------------------------------------------------------


def test_the_global_weights_lack_the_sites_own_progress_and_leave_no_trace() -> None:
    undisturbed, _ = trained_together(Script(1), Script(2), num_steps=3 * INTERVAL_STEPS, **OUTER)
    sites = trained_together(Script(1), Script(2), num_steps=0, **OUTER)
    seen = {}
    for step in range(1, 3 * INTERVAL_STEPS + 1):
        for site in sites:
            site.update()
        for index, site in enumerate(sites):
            with site.codistiller.global_weights():
                seen[step, index] = weights_of(site.model)
    assert torch.equal(weights_of(sites[0].model), weights_of(undisturbed.model))
    start, first, later = weights_of(Model()), INTERVAL_STEPS + 2, 2 * INTERVAL_STEPS - 1
    assert torch.equal(seen[3, 0], start) and torch.equal(seen[first, 0], seen[later, 0])
    assert (seen[later, 0] - seen[later, 1]).norm() < 0.6 * (seen[later, 0] - start).norm(), "but for coding"


@pytest.mark.parametrize("method", ["step", "state_dict", "finish"])
def test_nothing_is_built_on_the_global_weights(method: str) -> None:
    berlin, _ = trained_together(Script(1), Script(2), num_steps=2)
    own = weights_of(berlin.model)
    with pytest.raises(ConfigError, match="global_weights"), berlin.codistiller.global_weights():
        getattr(berlin.codistiller, method)()
    assert torch.equal(weights_of(berlin.model), own)


# --- the loop over updates -------------------------------------------------------------------------------------------


def rates_of(codistiller: Codistiller, optimizer: Any, *given: Any, **options: Any) -> list[float]:
    """Of each update of a loop with ten tokens in each."""
    rates = []
    for _ in codistiller.updates(*given, **options):
        rates.append(float(optimizer.param_groups[0]["lr"]))
        codistiller.step(num_tokens=10)
    return rates


SCHEDULERS: list[Callable[[torch.optim.Optimizer], Any]] = [
    lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=12),
    lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 8)], [4]
    ),
    lambda optimizer: lr_scheduler.ChainedScheduler(
        [lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)]
    ),
]


@pytest.mark.parametrize("make", SCHEDULERS)
@pytest.mark.parametrize("num_updates", [4, 12, 24])
def test_a_scheduler_is_spread_over_the_budget(make: Callable[[Any], Any], num_updates: int) -> None:
    model = nn.Linear(1, 1)
    plain, optimizer = (torch.optim.SGD(model.parameters(), lr=1.0) for _ in range(2))
    scheduler, expected = make(plain), []
    for _ in range(12):
        expected.append(plain.param_groups[0]["lr"])
        plain.step()
        scheduler.step()
    codistiller = p2pcodistill.join(model, num_tokens=10 * num_updates)
    rates = rates_of(codistiller, optimizer, [make(optimizer)], schedule_steps=12)
    assert rates == [expected[12 * step // num_updates] for step in range(num_updates)]


def test_a_function_scales_the_initial_rates_also_after_a_restart() -> None:
    model = nn.Linear(1, 1)

    def launch() -> tuple[Codistiller, torch.optim.Optimizer]:
        optimizer = torch.optim.SGD(model.parameters(), lr=torch.tensor(2.0))
        return p2pcodistill.join(model, optimizer, num_steps=4), optimizer

    first, second = launch(), launch()
    for _ in itertools.islice(first[0].updates(lambda progress: 1 - progress), 2):
        first[0].step()
    for saved, part in zip(first, second, strict=True):
        part.load_state_dict(copy.deepcopy(saved.state_dict()))
    assert rates_of(*second, lambda progress: 1 - progress) == [1.0, 0.5]


def test_a_late_site_begins_at_the_present_rate_and_ends_with_the_budget() -> None:
    step_tokens = 8 * WINDOW
    tokyo = after_berlin(Script(2), 30, **OUTER, num_tokens=40 * step_tokens)
    rates = []
    for _ in tokyo.codistiller.updates(lambda progress: 1 - progress):
        rates.append(tokyo.optimizers[0].param_groups[0]["lr"])
        tokyo.update()
    assert rates == pytest.approx([0.003 * left / 40 for left in range(10, 0, -1)])


@pytest.mark.parametrize(
    ("length", "make", "advice"),
    [
        ({}, lambda _: None, "num_steps="),
        ({"num_tokens": 10}, lambda optimizer: lr_scheduler.StepLR(optimizer, 1), "schedule_steps="),
        ({"num_steps": 10}, lr_scheduler.ReduceLROnPlateau, "ReduceLROnPlateau"),
        ({"num_steps": 10}, lambda _: lambda progress: progress - 1, "factor"),
        ({"num_steps": 10, "optimizer": None}, lambda _: float, "optimizer="),
    ],
)
def test_a_schedule_that_cannot_be_followed_is_refused(
    length: dict[str, Any], make: Any, advice: str
) -> None:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(ConfigError, match=advice):
        next(p2pcodistill.join(model, **{"optimizer": optimizer} | length).updates(make(optimizer)))


# --- two ranks -------------------------------------------------------------------------------------------------------


def of_ranks(value: Any) -> list[Any]:
    values = [None, None]
    torch.distributed.all_gather_object(values, value)
    return values


def train_ranks(rank: int, *, is_sharded: bool) -> list[Tensor]:
    """The global weights after each update, as a forward pass leaves them."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from p2pcodistill.assembly.joining import make_codistiller
    from p2pcodistill.federated.global_model.config import GlobalModelConfig

    model = Model()
    wrapped = (
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
        if is_sharded
        else nn.parallel.DistributedDataParallel(model)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    codistiller = make_codistiller(
        wrapped,
        CodistillationConfig(exchange_interval_steps=5),
        exchange=MemoryBoard().exchange("berlin", NAMES),
        teachers=[{"tokyo": 1.0}],
        site="berlin",
        global_model=GlobalModelConfig(wait_s=0.0, outer_optimizer="nesterov", num_tokens=12 * 64),
        optimizer=optimizer,
    )
    seen = []
    for step in codistiller.updates(lambda progress: 1 - progress):
        wrapped(TOKENS_BT + rank, TOKENS_BT + step)[1].backward()
        optimizer.step()
        optimizer.zero_grad()
        codistiller.step(num_tokens=64)
        with codistiller.global_weights(), torch.no_grad():
            seen.append(torch.cat([weights_of(model), model(TOKENS_BT)[0].flatten()]))
    assert len(seen) == 12 and torch.equal(seen[5], seen[8]) and not torch.equal(seen[3], seen[5])
    assert torch.equal(*of_ranks(seen[-1]))
    return seen


def rank_main(rank: int, folder: Path) -> None:
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    found = [train_ranks(rank, is_sharded=is_sharded) for is_sharded in (False, True)]
    torch.testing.assert_close(*found, rtol=0, atol=2e-3)

    alone = p2pcodistill.join(Model(), num_tokens=40)
    for _ in alone.updates():  # with unlike batches
        alone.loss(None, None, torch.zeros(1 + 8 * rank))
        alone.step()
    assert of_ranks(alone.num_steps) == [4, 4]
    os._exit(0)


def test_all_ranks_see_the_same_progress_and_global_weights_with_ddp_and_fsdp2(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
