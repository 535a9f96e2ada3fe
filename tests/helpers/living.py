"""Which processes still run. Any of them may end between two looks."""

import contextlib
from multiprocessing import forkserver, resource_tracker

import psutil
from helpers.patience import GENEROUS_S


def is_alive(process: psutil.Process) -> bool:
    """A zombie is not."""
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def living_descendants(mark: str = "") -> list[psutil.Process]:
    """Those of this process with `mark` in their command line. It may have adopted zombies in other tests, and the
    helpers that `multiprocessing` has started for it stay until it ends."""
    found, helpers = [], (resource_tracker._resource_tracker._pid, forkserver._forkserver._forkserver_pid)
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.pid not in helpers and is_alive(process) and mark in " ".join(process.cmdline()):
                found.append(process)
    return found


def survivors(pids: list[int]) -> list[psutil.Process]:
    """Wait for these processes to end. Returns those that do not."""
    found = []
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            found.append(psutil.Process(pid))
    return [*filter(is_alive, psutil.wait_procs(found, timeout=GENEROUS_S)[1])]
