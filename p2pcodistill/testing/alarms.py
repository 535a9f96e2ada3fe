"""Notices the timeouts of pytest-timeout.

That plugin raises its failure in a handler of SIGALRM, which usually interrupts the event loop and not the test's coroutine.
So no `finally` of the test runs, and on a loop that several tests share, the coroutine even goes on.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import FrameType

_listeners: list[Callable[[BaseException], None]] = []


@dataclass(frozen=True)
class _Wrapper:
    handler: Callable[[int, FrameType | None], object]

    def __call__(self, number: int, frame: FrameType | None) -> None:
        __tracebackhide__ = True
        try:
            self.handler(number, frame)
        except BaseException as error:
            for listener in [*_listeners]:
                listener(error)
            raise


@contextlib.contextmanager
def listening(listener: Callable[[BaseException], None]) -> Iterator[None]:
    """Call `listener` with the error that a handler of SIGALRM is about to raise."""
    _listeners.append(listener)
    wrap_handler()
    try:
        yield
    finally:
        _listeners.remove(listener)
        if (
            not _listeners
            and _is_main_thread()
            and isinstance(ours := signal.getsignal(signal.SIGALRM), _Wrapper)
        ):
            signal.signal(signal.SIGALRM, ours.handler)


def wrap_handler() -> None:
    """Each test gets a new handler, so the waits for a fixture's sites call this again."""
    handler = signal.getsignal(signal.SIGALRM)
    if _listeners and _is_main_thread() and callable(handler) and not isinstance(handler, _Wrapper):
        signal.signal(signal.SIGALRM, _Wrapper(handler))


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
