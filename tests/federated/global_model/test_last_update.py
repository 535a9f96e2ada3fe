"""Rank 0 may publish alone, while another owning rank has yet to make the last update."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch import nn

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.federated.global_model.config import GlobalModelConfig

NUM_STEPS = 12
"""More than those in which the ranks check their set-up together."""


@in_fragments(10)
def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    model = nn.ParameterList(torch.ones(10) for _ in range(2))
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=100, agreement_interval_steps=100),
        exchange=MemoryBoard().exchange("a", "a"),
        teachers=[],
        site="a",
        global_model=GlobalModelConfig(wait_s=0),
        outputs="none",
        weight=1,
        num_steps=NUM_STEPS,
    )
    codistiller.wait()
    for step in range(1, NUM_STEPS + 1):
        if rank == 1 and step == NUM_STEPS:
            time.sleep(1)
        for weight in model:
            weight.data += 0.125
        codistiller.step()
    if rank == 0:
        codistiller.publish()
    codistiller.finish()
    assert torch.cat([*model]).tolist() == [1 + NUM_STEPS / 8] * 20
    dist.barrier()
    os._exit(0)


def test_the_last_update_of_a_slow_rank_counts(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
