"""Two ranks end their burn-in at the same step, although only one of them logs."""

from __future__ import annotations

from pathlib import Path

import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Codistiller

LOSSES = {2: 2.0, 4: 1.5, 7: 1.6}


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/ranks", rank=rank, world_size=2)
    board = MemoryBoard()
    site = Codistiller(
        nn.Linear(3, 2), CodistillationConfig(), exchange=board.exchange("a", "b"), teachers=[{"b": 1.0}]
    )
    for step in range(1, 21):
        site.step()
        if rank == 0 and step in LOSSES:
            site.log(val_loss=LOSSES[step])
    assert site.context.burn_in_steps(20) == 12  # the round of step 10 ends a step later
    assert rank or board.newest["a"].step == 12
    site.close()
    dist.destroy_process_group()


def test_a_loss_that_rises_at_rank_zero_ends_the_burn_in_of_all(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
