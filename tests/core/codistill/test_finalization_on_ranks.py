"""Two ranks go through the ending together, although only one of them logs."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from core.codistill.test_finalization import Site
from helpers.ranks import fork_ranks, run_ranks
from torch.distributed.fsdp import fully_shard

from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.simulation.board import MemoryBoard


class Sharded(Site):
    def wrap(self) -> None:
        fully_shard(self.model, reshard_after_forward=True)


@torch.no_grad()
def rank_main(rank: int, folder: Path) -> None:
    Site(finished := MemoryBoard(), "b", "").do("1.5 2 changed")
    dist.init_process_group("gloo", init_method=f"file://{folder}/ranks", rank=rank, world_size=2)
    for kind in (Site, Sharded):
        site = kind(board := MemoryBoard(), "a", "b").do("5 6")
        board.newest |= finished.newest
        site.codistiller.has_stop_request()  # a board only hands out what this rank has seen in its inbox
        if rank == 0:
            site.codistiller.log(val_loss=30.0)
        assert site.do("finish close").loss() == pytest.approx(1, abs=0.06)
        if rank == 0:
            assert site.told(Evaluated)[-1].val_loss == pytest.approx(1, abs=0.06)
            assert board.newest["a"].tensors["weight"].item() == pytest.approx(4, abs=0.06)
    dist.destroy_process_group()


def test_whole_and_sharded_models_take_report_and_publish_the_final_mean(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
