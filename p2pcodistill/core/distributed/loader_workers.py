"""Makes the worker processes of a `DataLoader` survive a cluster scheduler's SIGTERM, and exit with their rank.

A scheduler signals all processes of a job, and a worker that dies raises an error in its rank before that rank has saved
a checkpoint. So workers ignore SIGTERM, and so do the programs that they start. The rank's `terminate` sends them another
signal instead.

This module does not import PyTorch, since it may be needed before a script does.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib
import multiprocessing.connection
import multiprocessing.forkserver
import multiprocessing.popen_fork
import os
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

_END = signal.SIGVTALRM
"""Stands for the rank's own SIGTERM. No scheduler sends it."""
_END_WAIT_S = 5.0
"""A worker that is stuck in native code does not come to handle that signal, and is then killed."""
_HELPER = Path(__file__).with_name("fork_server.py")
_LOOP = "_worker_loop"
"""What the workers of PyTorch and of torchdata run."""
_protected: weakref.WeakSet[multiprocessing.popen_fork.Popen] = weakref.WeakSet()


# --- in the rank -------------------------------------------------------------------------------------------------------


@functools.cache
def protect_workers() -> None:
    """From now on, all loaders of this process get such workers, by whichever method they start them."""
    start, terminate = BaseProcess.start, multiprocessing.popen_fork.Popen.terminate

    @functools.wraps(start)
    def start_protected(process: Any) -> None:
        _preload(f"{__package__}.{_HELPER.stem}")
        if getattr(getattr(process, "_target", None), "__name__", "") != _LOOP:
            return start(process)
        _preload("torch")
        process._target = WorkerLoop(process._target)
        with _sigterm_blocked():  # the worker inherits that, and may take seconds to import its script
            start(process)
        _protected.add(process._popen)

    @functools.wraps(terminate)
    def terminate_protected(popen: Any) -> None:
        if popen not in _protected:
            return terminate(popen)
        popen._send_signal(_END)
        if popen.wait(_END_WAIT_S) is None:
            popen.kill()

    BaseProcess.start = start_protected  # type: ignore[method-assign, assignment]
    multiprocessing.popen_fork.Popen.terminate = terminate_protected  # type: ignore[method-assign, assignment]


def protect_earlier_workers() -> bool:
    """The same for the workers and the fork server that were there before. Returns False if the system does not let this
    process reach them."""
    server: Any = multiprocessing.forkserver._forkserver
    try:
        for popen in _unprotected_workers():
            _run_helper_in(popen.pid)
            _protected.add(popen)
        if server._forkserver_pid and f"{__package__}.{_HELPER.stem}" not in server._preload_modules:
            _run_helper_in(server._forkserver_pid)
    except OSError, RuntimeError, AttributeError:
        return False
    return True


def _unprotected_workers() -> list[Any]:
    children: list[Any] = multiprocessing.active_children()
    if not (unknown := [each for each in children if each.daemon and each._popen not in _protected]):
        return []
    iterators = (each for each in gc.get_objects() if "MultiProcessingDataLoaderIter" in type(each).__name__)
    return [
        each._popen for iterator in iterators for each in getattr(iterator, "_workers", ()) if each in unknown
    ]


def _run_helper_in(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        sys.remote_exec(pid, str(_HELPER))
        os.kill(pid, signal.SIGCHLD)  # wakes a fork server


def _preload(module: str) -> None:
    """Let a fork server that has yet to start import this `module`."""
    server: Any = multiprocessing.forkserver._forkserver
    if module not in server._preload_modules:
        multiprocessing.set_forkserver_preload([*server._preload_modules, module])


@contextlib.contextmanager
def _sigterm_blocked() -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


# --- in a worker -------------------------------------------------------------------------------------------------------


class WorkerLoop:
    """Runs the worker `loop` of a `DataLoader` with SIGTERM ignored."""

    def __init__(self, loop: Callable[..., None]) -> None:
        self._loop = loop

    def __call__(self, *arguments: Any, **keywords: Any) -> None:
        protect_this_worker()
        self._loop(*arguments, **keywords)


def protect_this_worker() -> None:
    """On the main thread of a worker, before its loop or within it."""
    signal_handling: Any = importlib.import_module("torch.utils.data._utils.signal_handling")
    set_handlers = signal_handling._set_worker_signal_handlers

    def set_handlers_but_sigterm() -> None:
        with _sigterm_blocked():
            set_handlers()
            signal.signal(signal.SIGTERM, signal.SIG_IGN)

    signal_handling._set_worker_signal_handlers = set_handlers_but_sigterm
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    signal.signal(_END, lambda *_: os._exit(0))
    # A data set may run programs, such as ffmpeg, and has to be able to end them.
    subprocess.Popen.terminate = subprocess.Popen.kill  # type: ignore[method-assign]
    if (rank := multiprocessing.parent_process()) is not None:  # the system's parent may be a fork server
        threading.Thread(target=_end_with, args=(rank.sentinel,), name="rank", daemon=True).start()


def _end_with(sentinel: int) -> None:
    multiprocessing.connection.wait([sentinel])
    os._exit(0)
