"""With DDP and FSDP2, a `Trainer` that is stopped and started again ends like one that was left alone.

Run as a script, this file forks two ranks.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import torch
from accelerate import Accelerator
from helpers.ranks import fork_ranks, run_ranks
from transformers import Trainer

from tests.transformers.test_resuming import FIRST_IS_BEST, assert_resumes, plain
from tests.transformers.test_sharded_trainer import turn_on_fsdp2
from tests.transformers.test_trainer import llama, varied


def replicated(folder: Path) -> Trainer:
    return plain(folder, varied(llama, seed=2), per_device_train_batch_size=1, **FIRST_IS_BEST)


def sharded(folder: Path) -> Trainer:
    turn_on_fsdp2(trainer := plain(folder, varied(llama, seed=2), per_device_train_batch_size=1))
    return trainer


def rank_main(rank: int, folder: Path) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    assert_resumes(replicated, folder / "ddp")
    pytest.MonkeyPatch().setattr(Accelerator, "is_fsdp2", True)  # on CPUs, it forgets that before it saves
    assert_resumes(sharded, folder / "fsdp")
    torch.distributed.barrier()
    os._exit(0)


def test_a_stop_changes_nothing_on_two_ranks(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
