"""Keeps a scheduler's SIGTERM from ending the fork server of `multiprocessing`, without which a loader's workers exit.

`preemption.listen` has that server import this module. In other processes, the import does nothing.
"""

from __future__ import annotations

import os
import signal
import sys


def _outlast_sigterm() -> None:
    """The server still ends with its rank. Its children get the signal back, also one that comes right after the fork."""
    server_pid, former = os.getpid(), signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def in_child() -> None:
        if os.getppid() == server_pid:
            signal.signal(signal.SIGTERM, former)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    os.register_at_fork(after_in_child=in_child)


if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    _outlast_sigterm()
