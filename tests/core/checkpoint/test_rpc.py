"""Calls from rank 0 to the other ranks: of any size, and after those have come to their end."""

import random
import threading
from datetime import timedelta
from pathlib import Path

import pytest
import torch.distributed as dist
from patience import GENEROUS_S
from ranks import fork_ranks, run_ranks

from p2pcodistill.core.checkpoint import rpc
from p2pcodistill.core.checkpoint.calls import at_owners


@at_owners
def reverse(data: bytes) -> bytes:
    return data[::-1]


def rank_main(rank: int, folder: Path) -> None:
    store = dist.FileStore(str(folder / "store"), 2)
    store.set_timeout(timedelta(seconds=GENEROUS_S))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    calls = rpc.RankRpc.of_all_ranks()
    if rank:
        pytest.MonkeyPatch().setattr(rpc, "MAX_IDLE_S", 0.01)
        calls.close()
        dist.destroy_process_group()
        # Python calls this when the script has ended, before it waits for any thread.
        threading._register_atexit(store.set, "ended", "")
        return
    store.wait(["ended"])
    for size in [
        0,
        *range(900, 1100),
        100_000,
        2 << 20,
        2_500_000,
    ]:  # around the sizes of a head and of pieces
        data = random.Random(size).randbytes(size)
        assert calls.each(reverse, data) == [data[::-1]] * 2
    calls.close()


def test_a_rank_that_has_closed_and_ended_its_script_answers_until_rank_zero_closes(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
