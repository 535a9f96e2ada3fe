"""The interface to the machine on which a rank runs: a clock, background threads, and files. Simulations have their own
implementation."""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Protocol, cast

from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.distributed.devices import thread_initializer
from p2pcodistill.core.files.atomic import replacing
from p2pcodistill.core.files.writeback import EarlyWriteback


class Thread(Protocol):
    """A background thread, which runs the submitted calls in order."""

    is_closed: bool

    def put(self, call: Callable[[], object]) -> None:
        """Make `call` after those before it, unless the thread is closed. In virtual time, make it at once."""

    def sleep(self, duration_s: float) -> bool:
        """Sleep within a call on this thread. In virtual time, return False without sleeping."""

    def close(self) -> None:
        """Make the calls that are waiting, and end. Safe to call twice."""


def submit[T](thread: Thread, call: Callable[[], T]) -> Future[T]:
    """What `call` returns or raises on `thread`. Raises RuntimeError if that is closed."""
    if thread.is_closed:
        raise RuntimeError("the exchange has been closed")
    future: Future[T] = Future()

    def settle() -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # also the panic of an extension: somebody may be waiting
            future.set_exception(error)

    thread.put(settle)
    return future


class _DaemonThread:
    """A `Thread` that keeps working until an `atexit` handler closes it. An executor would not do, because Python shuts
    executors down before it runs these handlers."""

    def __init__(self, name: str) -> None:
        self.is_closed = False
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, args=[thread_initializer()], name=name, daemon=True)
        self._thread.start()

    def put(self, call: Callable[[], object]) -> None:
        if not self.is_closed:
            self._calls.put(call)

    def sleep(self, duration_s: float) -> bool:
        time.sleep(duration_s)
        return True

    def close(self) -> None:
        self.is_closed = True
        self._calls.put(None)
        self._thread.join()

    def _run(self, initialize: Callable[[], None]) -> None:
        initialize()
        for call in iter(self._calls.get, None):
            try:
                call()
            except BaseException as error:  # without this thread, nobody could learn from this site any more
                note("a checkpoint or event could not be sent to the node", error)
            del call  # it may hold a copy of a whole model


@contextlib.contextmanager
def _create(path: Path) -> Iterator[BinaryIO]:
    with replacing(path, path.with_name(f"{path.name}.part")) as staged, staged.open("wb") as file:
        yield cast(BinaryIO, EarlyWriteback(file))  # the node flushes it before it announces it


@dataclass(frozen=True, slots=True)
class Machine:
    """A rank's clock, threads and files. `create` opens a file in the *outbox*, the folder from which the node takes
    checkpoints. The file gets its final name when it is complete, and is removed if writing fails. `wait` is
    `threading.Event.wait`, for the events that an answer of the node sets."""

    clock: Callable[[], float]
    start_thread: Callable[[str], Thread]
    create: Callable[[Path], contextlib.AbstractContextManager[BinaryIO]]
    wait: Callable[[threading.Event, float], bool] = threading.Event.wait


THIS_MACHINE = Machine(time.monotonic, _DaemonThread, _create)
