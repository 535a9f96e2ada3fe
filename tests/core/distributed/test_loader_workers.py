"""A scheduler's SIGTERM spares a loader's workers, whenever and however they were started, and they end with their rank."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from helpers.living import survivors
from helpers.patience import GENEROUS_S

from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE, NODE_VARIABLE

RANK = """
import multiprocessing, signal, subprocess, sys
if sys.argv[1] == "import first":
    import p2pcodistill
import torch
from torch.utils.data import DataLoader

class Rows:
    def __len__(self):
        return 30
    def __getitem__(self, index):
        if index == 20:  # as a reader of videos does
            with subprocess.Popen(["sleep", "1000"]) as program:
                program.terminate()
        return torch.tensor(index)

def begin(method):
    return iter(DataLoader(Rows(), num_workers=1, persistent_workers=True, multiprocessing_context=method))

if __name__ == "__main__":
    early = [begin(method) for method in ("fork", "forkserver")]
    for batches in early:
        next(batches)
    from p2pcodistill.core.distributed import preemption
    preemption.listen()
    for batches in early:
        for _ in range(4):  # two of these are made after `listen`
            next(batches)
    torch.multiprocessing.set_sharing_strategy("file_system")
    late = [begin(method) for method in sys.argv[2:]]  # the signal finds them still starting
    print("ready", flush=True)
    sys.stdin.readline()
    assert [len([*batches]) for batches in early + late] == [25] * len(early) + [30] * len(late)
    assert preemption.is_signalled() and all(batches._workers[0].is_alive() for batches in early + late)
    (other := multiprocessing.get_context("forkserver").Process(target=signal.pause)).start()
    other.terminate()
    other.join()
    assert other.exitcode == -signal.SIGTERM
    print("saved", flush=True)
    sys.stdin.readline()
"""


@contextlib.contextmanager
def signalled_rank(folder: Path, variable: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """A rank that has saved after SIGTERM to all of its processes. None of these may outlive it."""
    (folder / "rank.py").write_text(RANK)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command, environment = [sys.executable, "rank.py", *arguments], os.environ | {variable: "set"}
    with subprocess.Popen(command, cwd=folder, env=environment, text=True, process_group=0, **pipes) as rank:
        try:
            assert rank.stdout.readline() == "ready\n"
            helpers = [each.pid for each in psutil.Process(rank.pid).children(recursive=True)]
            os.killpg(rank.pid, signal.SIGTERM)
            print(file=rank.stdin, flush=True)
            assert rank.stdout.readline() == "saved\n", rank.stderr.readlines(500)
            yield rank
            assert len(helpers) > 3 and survivors(helpers) == []
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)


def test_the_workers_of_a_nodes_rank_outlast_the_signal_and_end_quietly(tmp_path: Path) -> None:
    with signalled_rank(tmp_path, GROUP_SPEC_VARIABLE, "import first", "fork", "forkserver", "spawn") as rank:
        _, errors = rank.communicate(timeout=GENEROUS_S)
        assert rank.returncode == 0 and "Error" not in errors


@pytest.mark.parametrize("when", ["import first", "import late"])
def test_the_workers_of_a_jobs_rank_outlast_the_signal_but_not_the_rank(tmp_path: Path, when: str) -> None:
    with signalled_rank(tmp_path, NODE_VARIABLE, when, "forkserver") as rank:
        rank.kill()
