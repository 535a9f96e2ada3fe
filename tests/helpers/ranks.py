"""Ranks of a group as processes, which import PyTorch once for all of them."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from helpers import forking
from helpers.patience import GENEROUS_S

from p2pcodistill.core.group.orphans import die_with_parent


def ranks_environment() -> dict[str, str]:
    """Return an environment in which a rank imports what tests import, and meets the others on loopback."""
    tests = Path(__file__).parents[1]
    path = os.pathsep.join([os.environ["PYTHONPATH"], str(tests), str(tests.parent)])
    return os.environ | {"PYTHONPATH": path, "GLOO_SOCKET_IFNAME": "lo"}


def run_ranks(script: str | Path, folder: Path, *arguments: str) -> None:
    """Run a script that calls `fork_ranks`. Fails unless all its ranks end well; one script may hold many cases."""
    command = [sys.executable, script, folder, *arguments]
    subprocess.run(
        command, env=forking.environment() | ranks_environment(), timeout=3 * GENEROUS_S, check=True
    )


def fork_ranks(rank_main: Callable[[int, Path], None], num_ranks: int = 2) -> NoReturn:
    """Call `rank_main` with each rank and the folder, each in a process of its own. One that fails ends the others."""
    pids = set()
    for rank in range(num_ranks):
        if not (pid := os.fork()):
            die_with_parent()
            if torch := sys.modules.get("torch"):
                # PyTorch renews its thread pool after a fork without a lock, so two new threads must not be first.
                torch.set_num_threads(torch.get_num_threads())
            rank_main(rank, Path(sys.argv[1]))
            sys.exit(0)
        pids.add(pid)
    while pids:
        pid, status = os.wait()  # a fork of the server also adopts what its ranks leave behind
        if pid in pids and status:
            sys.exit(1)
        pids.discard(pid)
    sys.exit(0)
