"""Under DDP and FSDP2, teachers get the loop's change, and all ranks stop together if they cannot.

Run as a script, this file forks the ranks.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from helpers.echo import EchoExchange, take_echo
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import ConfigError

FOLDERS = itertools.count()


def train(folder: Path, way: str, loop: Callable[[Tensor, Tensor], Tensor], num_steps: int) -> float:
    """Returns how far the teacher's logits were from what the loop makes of its outputs, at the most."""
    (folder := folder / str(next(FOLDERS))).mkdir(exist_ok=True)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.1), nn.Linear(16, 4))
    nn.init.zeros_(model[2].weight)  # so that the first updates multiply the logits
    call: Any = model
    if way == "ddp":
        call = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    else:
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        fully_shard(model, mp_policy=MixedPrecisionPolicy(torch.bfloat16, output_dtype=torch.float32))
    exchange = EchoExchange(folder, dist.get_rank(), student=ModelPart.of(model))
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1)
    codistiller = Codistiller(model, config, exchange=exchange, teachers=[{"echo": 1.0}], outputs="classes")
    optimizer, gate, gaps = torch.optim.Adam(model.parameters(), 0.01), codistiller.context.gate, []
    torch.manual_seed(dist.get_rank())
    for step in range(num_steps):
        inputs, seen = torch.randn(32, 4), dict[str, Tensor]()
        targets = inputs.argmax(1)

        def watch(logits: Tensor, theirs: dict[str, Tensor], *others: Any, seen: Any = seen) -> Any:
            seen |= theirs
            return type(gate).watch(gate, logits, theirs, *others)

        logits = loop(call(inputs), targets)
        with mock.patch.object(gate, "watch", watch):
            (functional.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)).backward()
        if seen and step > 1:
            expected = loop(codistiller.teacher_models["echo"](inputs), targets)
            gaps.append(float((seen["echo"].softmax(1) - expected.softmax(1)).abs().max()))
        optimizer.step()
        optimizer.zero_grad()
        codistiller.step()
        take_echo(codistiller, exchange)
    return max(gaps)


def with_margin_and_mask(outputs: Tensor, targets: Tensor) -> Tensor:
    logits = 8 * (outputs - 0.2 * functional.one_hot(targets, 4))
    # Only one rank has impossible classes.
    return logits - 1e9 * functional.one_hot((targets + 1) % 4, 4) if dist.get_rank() else logits


class Gathering(nn.Linear):
    """Counts the passes in which `SyncBatchNorm` would need the other ranks."""

    num_passes = 0

    def __init__(self) -> None:
        super().__init__(4, 4)
        self.register_buffer("running_mean", torch.zeros(4))

    def forward(self, inputs: Tensor) -> Tensor:
        Gathering.num_passes += self.training
        return super().forward(inputs)


def count_passes(folder: Path, unmasked_step: int | None) -> list[int]:
    """Up to each update. The loop leaves the logits alone if there is nothing to mask, as once on rank 0."""
    (folder := folder / str(next(FOLDERS))).mkdir(exist_ok=True)
    model, counts = nn.parallel.DistributedDataParallel(Gathering()), []
    exchange = EchoExchange(folder, dist.get_rank(), student=ModelPart.of(model))
    config = CodistillationConfig(burn_in_steps=0)
    codistiller = Codistiller(model, config, exchange=exchange, teachers=[{"echo": 1.0}], outputs="classes")
    for step in range(4):
        inputs = torch.randn(32, 4)
        logits, targets = model(inputs), inputs.argmax(1)
        if dist.get_rank() or step != unmasked_step:
            logits = logits - 1e9 * functional.one_hot((targets + 1) % 4, 4)
        (functional.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)).backward()
        codistiller.step()
        counts.append(Gathering.num_passes)
    return counts


def rank_main(rank: int, folder: Path) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/ranks", rank=rank, world_size=2)
    for unmasked_step in (None, 0, 1):
        counts = [None, None]
        dist.all_gather_object(counts, count_passes(folder, unmasked_step))
        assert counts[0] == counts[1], counts
    for way in ("ddp", "fsdp"):
        assert train(folder, way, with_margin_and_mask, 12) < 1e-4
        assert train(folder, way, lambda outputs, _: outputs.softmax(1).log(), 12) < 1e-4
        with pytest.raises(ConfigError, match="forward="):
            train(folder, way, lambda outputs, _: (8 * outputs).softmax(1).log(), 12)
    dist.barrier()
    os._exit(0)


def test_replicas_and_shards(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
