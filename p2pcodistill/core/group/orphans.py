"""Ensures that no child process outlives the process that has started it.

On Linux, this uses two calls of `prctl`. With PR_SET_PDEATHSIG, a child is killed when its parent dies. With
PR_SET_CHILD_SUBREAPER, an ancestor adopts orphans, so that it can still kill the whole process tree. Elsewhere (macOS,
best effort), both calls do nothing, and only the cleanup in `reaper` remains.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
import time

from p2pcodistill.errors import MachineError

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
UNDYING_S = 60.0


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0)


def die_with_parent(expected_parent_pid: int | None = None, signum: int = signal.SIGKILL) -> None:
    """Have the kernel send this process `signum` as soon as its parent dies. Exits immediately if the parent is
    already dead.

    Every rank calls this before anything else. `expected_parent_pid` closes the race with a parent that dies before the
    call.
    """
    parent_pid = os.getppid() if expected_parent_pid is None else expected_parent_pid
    _prctl(_PR_SET_PDEATHSIG, signum)
    if os.getppid() != parent_pid:
        os._exit(1)


def adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent dies, instead of init."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def kill_descendants() -> None:
    """Send SIGKILL to every descendant of this process and collect the dead.

    This is only complete after `adopt_orphans`; otherwise, a grandchild may have escaped to init. Nothing else in this
    process may be waiting for one of its children. Raises MachineError if some are still there after `UNDYING_S`, as
    processes stuck in a driver are.
    """
    import psutil  # imported late, as the node only needs it when something has gone wrong

    me = psutil.Process()

    def is_alive(process: psutil.Process) -> bool:
        try:
            return process.status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    deadline_s = time.monotonic() + UNDYING_S
    while living := [process for process in me.children(recursive=True) if is_alive(process)]:
        if time.monotonic() > deadline_s:
            raise MachineError(
                "the workers cannot be killed, probably because a GPU's driver hangs: reboot this machine"
            )
        for process in living:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(living, timeout=1.0)
    with contextlib.suppress(ChildProcessError):
        while me.children():
            os.waitpid(-1, 0)
