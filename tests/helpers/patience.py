"""How long a test waits for something that must happen.

`GENEROUS_S` is enough for anything small. Real sites can take longer on a crowded machine, so a wait for them goes by
progress: it ends once the test's processes have been idle for `GENEROUS_S`, or after `LIMIT_S` if they keep working.
Both are below pytest's own time limit for a test, whose message could not say what was missing.
"""

import asyncio
import contextlib
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import psutil
from helpers.forking import server_pids, working_pid

GENEROUS_S = 150.0
LIMIT_S = 8 * GENEROUS_S
_LOOK_INTERVAL_S = 10.0
_BUSY_SHARE = 0.03
"""Of a core. An idle node takes a tenth of that, and a process that shares two cores with forty others gets more."""


def processor_times() -> dict[int, float]:
    """The processor seconds of each process that this one has started, or that works for it as a fork."""
    times = {}
    children = [child.pid for child in psutil.Process().children(recursive=True)]
    for pid in (pids := children + server_pids()):  # before its first fork, the server imports for them
        with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError, ValueError):
            worker = psutil.Process(working_pid(pid))
            if worker.pid != pid:  # the children of torchrun's fork are stand-ins, too
                pids += [child.pid for child in worker.children(recursive=True)]
            times[worker.pid] = sum(worker.cpu_times()[:2])
    return times


class Patience:
    """One wait. Ask `is_over` again and again."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        look: Callable[[], dict[int, float]] = processor_times,
    ) -> None:
        self._clock, self._look = clock, look
        self._start_s = self._looked_s = self._busy_s = clock()
        self._times: dict[int, float] = {}

    def is_over(self) -> bool:
        now_s = self._clock()
        if now_s >= self._looked_s + _LOOK_INTERVAL_S:
            before, self._times = self._times, self._look()
            used_s = sum(seconds - before.get(pid, 0.0) for pid, seconds in self._times.items())
            if used_s > _BUSY_SHARE * (now_s - self._looked_s):
                self._busy_s = now_s
            self._looked_s = now_s
        return now_s > min(self._busy_s + GENEROUS_S, self._start_s + LIMIT_S)


def exit_status(process: subprocess.Popen[Any]) -> int:
    """`process.wait`, with patience."""
    patience = Patience()
    while not patience.is_over():
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.wait(_LOOK_INTERVAL_S)
    return process.wait(0)


@contextlib.asynccontextmanager
async def while_working() -> AsyncIterator[None]:
    """`asyncio.timeout`, with patience."""
    loop, patience = asyncio.get_running_loop(), Patience()

    def check() -> None:
        nonlocal timer
        if patience.is_over():
            timeout.reschedule(loop.time())
        else:
            timer = loop.call_later(_LOOK_INTERVAL_S, check)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(_LOOK_INTERVAL_S, check)
        try:
            yield
        finally:
            timer.cancel()
