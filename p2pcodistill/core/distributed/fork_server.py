"""Keeps a cluster scheduler's SIGTERM from ending the fork server of `multiprocessing`, without which the workers of a
`DataLoader` exit.

`loader_workers` has that server import this module. In a server or a worker that was started earlier, it runs this file.
In other processes, the import does nothing.
"""

from __future__ import annotations

import multiprocessing.util
import signal
import sys

from p2pcodistill.core.distributed.loader_workers import WorkerLoop, protect_this_worker


def _outlast_sigterm() -> None:
    """The server still ends with its rank. Children that are no workers get the signal back, also one that has come since
    the fork."""
    former = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def in_child(_: object) -> None:
        is_worker = isinstance(getattr(multiprocessing.current_process(), "_target", None), WorkerLoop)
        if not is_worker and signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, ()):
            signal.signal(signal.SIGTERM, former)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    multiprocessing.util.register_after_fork(multiprocessing.util, in_child)


if multiprocessing.parent_process() is not None:
    if "__spec__" not in globals():  # it is run, and not imported
        protect_this_worker()
elif any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    _outlast_sigterm()
