"""Two ranks of a trainer save the model that the node reports, also when they are started again from their last step."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

import pytest
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from transformers.trainer_utils import get_last_checkpoint

from tests.transformers.test_saved_model import Sites, integration, loss_of

WAYS = [("average", False), ("average", True), ("codistil", True)]


def rank_main(rank: int, folder: Path) -> None:
    patch, cases = pytest.MonkeyPatch(), list(itertools.product(["lightning", "transformers"], WAYS))
    (own := folder / f"rank-{rank}").mkdir()
    of_cases = [Sites(way, own, patch) for _, (way, _) in cases]
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", OMP_NUM_THREADS="1")
    dist.init_process_group("gloo", init_method=f"file://{folder}/ranks", rank=rank, world_size=2)
    patch.setattr(integration, "choose_checkpoint", lambda output, *_: get_last_checkpoint(output))
    for sites, (loop, (way, stops_early)) in zip(of_cases, cases, strict=True):
        sites.folder = folder / f"{loop}-{way}-{stops_early}"
        sites.folder.mkdir(exist_ok=True)
        for module in ("transformers.trainer", "lightning.callback"):
            patch.setattr(f"p2pcodistill.{module}.join", sites.join)
        for is_restart in [False] if stops_early else [False, True]:
            os.environ["WORLD_SIZE"] = "2"  # Lightning removes it
            saved = getattr(sites, loop)(stops_early=stops_early)
            assert sites.codistiller.ending.has_changed == (way == "average" and not is_restart)
            assert sites.afterwards == [pytest.approx(loss_of(saved))]
            if rank == 0:
                sites.check(saved)
    dist.destroy_process_group()


def test_two_ranks_save_the_reported_model(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
