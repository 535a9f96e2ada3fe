"""Notices that asyncio has cancelled what waits for a blocking call. asyncio itself tells that call nothing."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from typing import Any


def watch_blocked_loop() -> Callable[[], bool]:
    """For a call that blocks an event loop: whether a task has been cancelled since.

    Only a signal's handler can do that meanwhile. That of `asyncio.run` does so at Ctrl-C, and raises nothing.
    """
    try:
        before = {task: task.cancelling() for task in asyncio.all_tasks()}
    except RuntimeError:  # no loop runs in this thread
        return lambda: False
    if getattr(
        asyncio.current_task(), "_must_cancel", False
    ):  # it came after the last `await`, as while rows were written
        return lambda: True
    return lambda: any(task.cancelling() > count for task, count in before.items())


def watch_awaiting() -> Callable[[], bool]:
    """For a call under `asyncio.to_thread` or `run_in_executor`: whether the wait for it has been cancelled.

    No public interface leads from a thread to that wait. The executor's work item on this stack has a future, and a
    callback of that future holds the one of asyncio.
    """
    frame, futures = inspect.currentframe(), []
    while frame is not None:
        if frame.f_globals.get("__name__") == "concurrent.futures.thread":
            futures.append(getattr(frame.f_locals.get("self"), "future", None))
        frame = frame.f_back
    return lambda: any(each.cancelled() for future in filter(None, futures) for each in _chained_to(future))


def _chained_to(future: Future[Any]) -> Iterator[asyncio.Future[Any]]:
    for callback in [*getattr(future, "_done_callbacks", ())]:
        for cell in getattr(callback, "__closure__", None) or ():
            with suppress(ValueError):  # an empty cell
                if isinstance(cell.cell_contents, asyncio.Future):
                    yield cell.cell_contents
