"""Plain data reaches all ranks, whether or not it fits into the first collective."""

import os
from pathlib import Path
from unittest import mock

import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks

from p2pcodistill.core.distributed.ranks import Ranks, new_gloo_group
from p2pcodistill.federated.global_model.coordinator import SyncInstructions


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    ranks = Ranks(new_gloo_group())
    for size in (0, *range(498, 506), 100_001):
        value = bytes(index % 251 for index in range(size))
        src = size % 2
        assert ranks.broadcast_object(value if rank == src else None, src) == value
    orders = SyncInstructions(step=2**40, progress=0.1, subtracts=frozenset(range(64)), due=frozenset({3}))
    with mock.patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
        assert (SyncInstructions() if rank else orders).broadcast(ranks) == orders
    assert broadcast.call_count == 1, "orders may follow every update"
    ranks.barrier()
    os._exit(0)


def test_objects_of_any_size_arrive_and_orders_take_one_collective(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
