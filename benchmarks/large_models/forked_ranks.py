"""The gloo ranks of a site as forked processes, whose memory is read from outside; and the model that they exchange."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from benchmarks.large_models.echo_exchange import anonymous_bytes
from p2pcodistill.federated.global_model.vectors import trim_heap

WIDTH, NUM_RANKS = 2000, 4
_SAMPLE_S = 0.02


def make_layers(num_layers: int, *, is_sharded: bool) -> nn.Module:
    """Square matrices of `WIDTH`, the same at every call."""
    torch.manual_seed(0)
    layers = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(num_layers))
    return nn.Sequential(*(fully_shard(layer) if is_sharded else layer for layer in layers))


def count_memory_from_now(folder: Path) -> None:
    """At a rank: what it holds now is not the exchange's."""
    trim_heap()  # sharding leaves holes, which would hide up to 3 bytes a weight at each rank
    (folder / f"before-{os.getpid()}").write_text(str(anonymous_bytes(os.getpid())))


def run_ranks(folder: Path, num_ranks: int, rank_main: Callable[[int], None]) -> tuple[int, int]:
    """Call `rank_main` with each rank. Returns the most anonymous memory at one rank and at all ranks together, in bytes
    beyond that at `count_memory_from_now`. Raises RuntimeError if a rank fails."""
    store = folder / f"ranks-{uuid.uuid4()}"

    def launch(rank: int) -> None:
        torch.set_num_threads(1)
        # Gloo's network thread spins while another thread holds a connection, so it must not preempt that thread.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        if num_ranks > 1:
            dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=num_ranks)
        rank_main(rank)
        os._exit(0)

    ranks = [
        multiprocessing.get_context("fork").Process(target=launch, args=[rank]) for rank in range(num_ranks)
    ]
    for rank in ranks:
        rank.start()
    before: dict[int, int] = {}
    fullest = together = 0
    try:
        while any(rank.is_alive() for rank in ranks) and not any(rank.exitcode for rank in ranks):
            time.sleep(_SAMPLE_S)
            for pid in {rank.pid or 0 for rank in ranks} - before.keys():
                with contextlib.suppress(OSError, ValueError):
                    before[pid] = int((folder / f"before-{pid}").read_text())
            used = [max(0, anonymous_bytes(pid) - num_bytes) for pid, num_bytes in before.items()]
            fullest, together = max([fullest, *used]), max(together, sum(used))
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()
    if any(rank.exitcode for rank in ranks):
        raise RuntimeError("a rank has failed")
    return fullest, together
