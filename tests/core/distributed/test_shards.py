"""Numbers of a sharded tensor are read without gathering it."""

import os
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks

from p2pcodistill.core.distributed import shards


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=4)
    row, grid = init_device_mesh("cpu", (4,)), init_device_mesh("cpu", (2, 2))
    tensor, places = torch.arange(105.0).view(3, 5, 7).bfloat16(), torch.tensor([104, 0, 36, 36, 69, 70, 3])
    for mesh, placements in [
        (row, [Shard(0)]),  # the last rank holds nothing
        (row, [Shard(2)]),
        (row, [Replicate()]),
        (grid, [Replicate(), Shard(0)]),
        (grid, [Shard(0), Shard(1)]),
    ]:
        sharded = torch.nn.Parameter(distribute_tensor(tensor, mesh, placements))
        with mock.patch.object(shards, "full_tensor", side_effect=AssertionError):
            assert torch.equal(shards.values_at(sharded, places), places.float()), placements
    dist.barrier()
    os._exit(0)


def test_all_ranks_get_the_same_numbers_however_a_tensor_is_sharded(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor

    fork_ranks(rank_main, 4)
