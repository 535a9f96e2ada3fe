"""Set-ups that would yield a wrong model in silence are refused, and their harmless relatives are not."""

from __future__ import annotations

import contextlib
import copy
import os
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.ranks import fork_ranks, run_ranks
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.config import ExchangeSpec
from p2pcodistill.assembly.joining import capacity_of, make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.group import host_memory
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig


def join(model: nn.Module, *, is_global: bool = True, **options: Any) -> Codistiller:
    return make_codistiller(
        model,
        CodistillationConfig(),
        exchange=MemoryBoard().exchange("berlin", ["berlin", "tokyo"]),
        teachers=[{"tokyo": 1.0}],
        site="berlin",
        global_model=GlobalModelConfig(wait_s=0.0) if is_global else None,
        weight=10,
        **options,
    )


def train(model: nn.Module, codistiller: Codistiller, rates: tuple[float, ...] = (0.01,) * 3) -> None:
    codistiller.wait()
    for rate in rates:
        model(torch.randn(8, 3)).square().mean().backward()
        with torch.no_grad():
            for weight in model.parameters():
                weight -= rate * weight.grad
                weight.grad = None
        codistiller.step()


def test_an_optimizer_of_copies_is_refused_where_other_sites_change_the_weights() -> None:
    model = nn.Linear(3, 4)
    optimizer = torch.optim.SGD([weight.detach().clone() for weight in model.parameters()])
    with pytest.raises(ConfigError, match="master copies"):
        join(model, optimizer=optimizer)
    join(model, optimizer=optimizer, is_global=False)


def test_an_optimizer_may_leave_weights_to_another_and_have_some_of_the_loss() -> None:
    model = nn.Linear(3, 4)
    train(model, join(model, optimizer=torch.optim.SGD([model.weight, nn.Parameter(torch.ones(1))])))


@pytest.mark.parametrize("is_master", [True, False])
def test_a_master_copy_in_the_state_of_an_optimizer_is_found_after_the_first_update(is_master: bool) -> None:
    model = nn.Linear(3, 4).bfloat16()
    optimizer = torch.optim.SGD(model.parameters())
    codistiller = join(model, optimizer=optimizer)
    optimizer.state[model.weight]["kept"] = model.weight.detach().float() * (1 + 1e-5 if is_master else 1)
    if is_master:
        with pytest.raises(ConfigError, match="master copies"):
            codistiller.step()
    else:  # the start, as some optimizers keep it
        codistiller.step()


@pytest.mark.parametrize("kind", ["copies", "one flat copy", "another model", "the model"])
def test_an_optimizer_that_join_was_not_given_is_judged_at_its_first_step(kind: str) -> None:
    model = nn.Linear(8, 8).bfloat16()
    own = [*model.parameters()]
    copies = [weight.detach().float() for weight in reversed(own)]
    updated = {
        "copies": copies,
        "one flat copy": [torch.cat([each.view(-1) for each in copies])],  # as ZeRO keeps them
        "another model": [*nn.Linear(8, 8).parameters()],
        "the model": own,
    }[kind]
    torch.optim.SGD(copies).step()  # before the model joins, so it does not count
    optimizer, codistiller = torch.optim.SGD(updated), join(model)
    codistiller.wait()
    optimizer.step()
    with pytest.raises(ConfigError, match="master copies") if "cop" in kind else contextlib.nullcontext():
        codistiller.step()


def test_small_moments_of_a_weight_that_is_still_zero_are_no_master_copy() -> None:
    model = nn.Linear(3, 4).half()
    nn.init.zeros_(model.bias)
    optimizer = torch.optim.SGD(model.parameters())
    codistiller = join(model, optimizer=optimizer)
    optimizer.state[model.bias]["exp_avg_sq"] = torch.full((4,), 1e-9)
    codistiller.step()
    assert codistiller.num_steps == 1


def test_a_second_model_with_the_same_start_and_an_optimizer_of_its_own_is_no_master_copy() -> None:
    model = nn.Linear(8, 8)
    optimizers = torch.optim.SGD([model.bias]), torch.optim.SGD(copy.deepcopy(model).parameters())
    codistiller = join(model)
    codistiller.wait()
    for optimizer in optimizers:
        optimizer.step()
    codistiller.step()
    assert codistiller.num_steps == 1


def rank_main(rank: int, folder: Path) -> None:
    torch.distributed.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    torch.manual_seed(rank)
    with pytest.raises(ConfigError, match="different parameters"):
        join(nn.Linear(3, 4 + rank))
    split = nn.Linear(3, 4)
    split.weight.tensor_model_parallel = True
    with pytest.raises(ConfigError, match="different parts of 'weight'"):
        join(split)
    DistributedDataParallel(split)  # each rank has the whole layer now
    join(split)
    for is_global in (True, False):
        model = nn.Linear(3, 4)  # as a layer of Megatron; the warm-up hides the difference for a while
        # A global model has given all ranks the same weights, so only their movement tells.
        with pytest.raises(ConfigError, match=f"different {'values' if is_global else 'parts'} of 'weight'"):
            train(model, join(model, is_global=is_global), (*[0.0] * 12, 1e-3) if is_global else (0.0,))
        model = nn.Linear(3, 4)
        codistiller = join(model, is_global=is_global)
        train(DistributedDataParallel(model), codistiller)
    for is_wrapped in (False, True):  # as the ranks of a split layer, both see the same batches
        torch.manual_seed(rank)
        codistiller = join(model := nn.Linear(3, 4))
        codistiller.wait()
        torch.manual_seed(0)
        with (
            contextlib.nullcontext() if is_wrapped else pytest.raises(ConfigError, match="parts of 'weight'")
        ):
            train(DistributedDataParallel(model) if is_wrapped else model, codistiller)
    torch.manual_seed(rank)
    model = nn.Linear(3, 4)  # the script shares its gradients by itself, and one weight has none
    model.unused = nn.Parameter(torch.randn(2))
    codistiller = join(model)
    codistiller.wait()
    model(torch.randn(8, 3)).sum().backward()
    torch.distributed.all_reduce(model.weight.grad)
    torch.optim.SGD([model.weight]).step()
    codistiller.step()
    codistiller = join(model := nn.Linear(3, 4))
    codistiller.wait()
    (torch.inf * model(torch.randn(8, 3)).sum()).backward()  # a `GradScaler` skips such an update
    codistiller.step()

    spec = ExchangeSpec(
        site="berlin",
        teachers=({"tokyo": 1.0},),
        num_students=1,
        codistillation=CodistillationConfig(),
        frames=FramesConfig(),
    )
    pytest.MonkeyPatch().setattr(host_memory, "_cgroup_limits", lambda: [100] if rank == 1 else [])
    with pytest.raises(ConfigError, match=r"at rank 1, .* host memory"):
        part = ModelPart.of(model)
        capacity_of(part.read(), spec).require_memory(part, Ranks(torch.distributed.group.WORLD))
    torch.distributed.barrier()
    os._exit(0)


def test_all_ranks_refuse_different_tensors_and_a_lack_of_memory_at_any(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
