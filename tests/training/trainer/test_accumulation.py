"""Accumulated batches give the gradient of one large batch, for one all-reduce."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.privacy.rules import privacy_spec_of
from p2pcodistill.training.trainer.accumulation import accumulate_gradient


def test_the_gradient_is_that_of_all_rows_and_is_reduced_once() -> None:
    torch.manual_seed(0)
    model, rows_BF = nn.Linear(3, 2), torch.randn(12, 3)
    twin, batches, reduced = copy.deepcopy(model), iter(rows_BF.split(4)), []

    def count(_, bucket):
        reduced.append(bucket.index())
        done: torch.futures.Future[Tensor] = torch.futures.Future()
        done.set_result(bucket.buffer())
        return done

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        student = DistributedDataParallel(model)
        student.register_comm_hook(None, count)
        accumulate_gradient(student, 3, lambda: student(next(batches)).square().mean())
    finally:
        dist.destroy_process_group()
    twin(rows_BF).square().mean().backward()
    torch.testing.assert_close(model.weight.grad, twin.weight.grad)
    assert reduced == [0]


def test_privacy_accounts_for_all_accumulated_batches(tmp_path) -> None:
    def site(batch_size: int) -> NodeConfig:
        table = {
            "name": "oslo",
            "group": {"script": "train.py"},
            "global_model": {},
            "privacy": {"epsilon": 4.0, "num_units": 100, "unit": "row"},
            "training": {"batch_size": batch_size, "gradient_accumulation_steps": 4},
        }
        return parse_model(NodeConfig, table, source="oslo.toml")

    assert privacy_spec_of(site(5), tmp_path / "oslo.key").plan.batch_size == 20
    with pytest.raises(ConfigError, match=r"training\.batch_size"):
        site(30)
