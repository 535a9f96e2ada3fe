"""Ranks that hold a neighbour on the host take the same means, to the bit, as ranks that have a copy of its model.

Run as a script, this file forks the ranks. Their neighbour is an echo of their own checkpoints, one step late.
"""

from __future__ import annotations

import itertools
import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from core.teachers.test_teacher_owners import WIDTH, make_model, walk
from helpers.echo import EchoExchange, take_echo
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill import CodistillationConfig, Codistiller, Strategy
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.distributed import barriers, transfers
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.models import device_memory
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging import owners
from p2pcodistill.core.telemetry.training_events import WeightsAveraged
from p2pcodistill.errors import ConfigError

NUM_RANKS = 3
INPUTS = torch.randn(6, WIDTH, generator=torch.Generator().manual_seed(0))
FOLDERS = itertools.count()


class Site:
    def __init__(self, folder: Path, *, is_sharded: bool, **options: Any) -> None:
        (folder := folder / str(next(FOLDERS))).mkdir(exist_ok=True)
        self.model, self.events = make_model(), list[Any]()
        if is_sharded:
            from torch.distributed.fsdp import fully_shard

            for module in (*self.model[:5], self.model):
                fully_shard(module)
        self.exchange = EchoExchange(folder, dist.get_rank(), student=ModelPart.of(self.model))
        self.exchange.report = self.events.append
        self.codistiller = Codistiller(
            self.model,
            CodistillationConfig(averaging_share="auto", exchange_interval_steps=1),
            exchange=self.exchange,
            teachers=[{"echo": 1.0}],
            outputs="classes",
            progress=TrainingProgress(100),
            **options,
        )
        self.teacher = self.codistiller.context.teachers.teachers["echo"]

    def train(self, num_steps: int) -> Site:
        for _ in range(num_steps):
            logits = self.model(INPUTS)
            (logits.sum() + self.codistiller.loss(logits, INPUTS)).backward()
            walk(self.model, self.codistiller.num_steps)
            self.codistiller.step()
            take_echo(self.codistiller, self.exchange)
        return self

    def finish(self) -> Site:
        """Each candidate is better than the last, so the site ends with the neighbour's weights."""
        losses, averaging = itertools.count(100, -1), self.codistiller._strategies[1]
        with mock.patch.object(type(self.codistiller.context.link), "finished", frozenset({"echo"})):
            while (has_changed := averaging.finish(lambda: next(losses), self.codistiller.num_steps)) is None:
                pass
        assert has_changed
        return self


def numbers(model: nn.Module) -> Tensor:
    return torch.cat([full_tensor(each).flatten().float() for each in model.state_dict().values()])


def the_host_serves_like_a_copy(folder: Path, *, is_sharded: bool, is_spread: bool = False) -> None:
    held, copied = (Site(folder, is_sharded=is_sharded, strategies=each) for each in ([], [Strategy()]))
    assert torch.equal(numbers(held.train(4).model), numbers(copied.train(4).model))
    assert sum(isinstance(each, WeightsAveraged) for each in held.events) >= 2
    if is_sharded:  # also the last rank, whose shards are padded
        own, theirs = (ModelPart.of(model).state()["0.weight"] for model in (held.model, held.teacher.module))
        assert own.data_ptr() == theirs.data_ptr()
    assert not held.teacher.is_allocated and copied.teacher.held is None
    assert any(each.is_meta for each in held.teacher.held.tensors.values()) == is_spread
    assert torch.equal(numbers(held.finish().model), numbers(copied.finish().model))
    for _ in range(2):
        models = [site.codistiller.teacher_models["echo"] for site in (held, copied)]
        assert torch.equal(*map(numbers, models))
        with torch.no_grad():
            assert torch.equal(*(model(INPUTS) for model in models))
        assert torch.equal(numbers(held.train(1).model), numbers(copied.train(1).model))
    for site in (held, copied):
        site.codistiller.close()


def all_ranks_teach_or_none(folder: Path, *, is_sharded: bool) -> None:
    for has_room in (True, False):
        site = Site(folder, is_sharded=is_sharded).train(2)
        site.codistiller.context.gate.evaluates_all = dist.get_rank() == 1
        spare_bytes = None if has_room or dist.get_rank() else 0
        with mock.patch.object(device_memory, "spare_bytes", return_value=spare_bytes):
            take_echo(site.codistiller, site.exchange)
            site.codistiller.context.link.sync(2)
        site.codistiller.context.gate.evaluates_all = True
        assert site.teacher.teaches == site.teacher.is_allocated == has_room
        assert bool(site.train(2).codistiller.num_running_teachers) == has_room
        site.codistiller.close()


def one_rank_alone_is_told_to_ask_on_all(folder: Path) -> None:
    site, barriers.PATIENCE_S = Site(folder, is_sharded=False).train(2), 0.0
    if dist.get_rank() == 0:
        with pytest.raises(ConfigError, match=r"every rank.*fitted"):
            site.codistiller.teacher_models["echo"]
    site.train(1).codistiller.close()


def rank_main(rank: int, folder: Path) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/ranks", rank=rank, world_size=NUM_RANKS)
    transfers._PIECE_NUMBERS, barriers.PATIENCE_S = 700, 600.0
    for is_sharded in (False, True):
        the_host_serves_like_a_copy(folder, is_sharded=is_sharded)
        with in_fragments(2000):
            the_host_serves_like_a_copy(folder, is_sharded=is_sharded, is_spread=not is_sharded)
            all_ranks_teach_or_none(folder, is_sharded=is_sharded)
    with in_fragments(2000):
        with mock.patch.object(owners, "_can_broadcast", lambda *_: False):
            the_host_serves_like_a_copy(folder, is_sharded=False)
        one_rank_alone_is_told_to_ask_on_all(folder)
    dist.barrier()
    os._exit(0)


def test_replicas_and_shards_whole_and_in_fragments(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main, NUM_RANKS)
