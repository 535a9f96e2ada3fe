"""Two ranks of the reference loop, with what torchrun would tell them."""

import os
import runpy
from pathlib import Path

import torch  # noqa: F401
from helpers.ports import free_ports
from helpers.ranks import fork_ranks


def rank_main(rank: int, _folder: Path) -> None:
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    runpy.run_module("p2pcodistill.training.trainer.main", run_name="__main__")


os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(*free_ports(1))}
fork_ranks(rank_main)
