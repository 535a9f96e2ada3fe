"""Keeps a node running after its training has finished: to serve its last checkpoint, and to notify its teachers that it
has finished."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Collection, Hashable
from typing import Protocol

TELL_TIMEOUT_S = 30.0
"""How long to try to notify teachers. One that is not notified serves for its whole `linger_s`; one that is gone never
answers."""
LOOK_INTERVAL_S = 1.0
"""Look for newly delivered chunks no more often than this, although everything that gossip does wakes a lingering site."""


class Neighbours(Protocol):
    """The gossip protocol's state of the neighbours."""

    @property
    def students_finished(self) -> bool:
        """Whether every student has finished training."""

    @property
    def teachers_notified(self) -> bool:
        """Whether every teacher that is still training knows that this site has finished."""


async def linger(
    neighbours: Neighbours,
    moved: asyncio.Event,
    *,
    linger_s: float,
    delivered: Callable[[], Collection[Hashable]],
) -> None:
    """Return when every student has finished and every teacher has been notified, or when time is up.

    Students have `linger_s` from the last time a new chunk was `delivered`, so that a transfer is not cut off halfway.
    Teachers have the rest of that time, but at most TELL_TIMEOUT_S. `moved` is set whenever something may have changed.
    """
    progress = _Progress(delivered, linger_s)
    await wait_until(lambda: neighbours.students_finished, moved, progress.deadline_s)
    deadline_s = min(progress.deadline_s(), time.monotonic() + TELL_TIMEOUT_S)
    await wait_until(lambda: neighbours.teachers_notified, moved, lambda: deadline_s)


async def wait_until_delivered(
    is_delivered: Callable[[], bool],
    moved: asyncio.Event,
    *,
    linger_s: float,
    delivered: Callable[[], Collection[Hashable]],
) -> None:
    """Return when the peers have what they need of the site's services, or when nothing new has been `delivered` for a
    while. They need not be students."""
    await wait_until(is_delivered, moved, _Progress(delivered, min(linger_s, TELL_TIMEOUT_S)).deadline_s)


class _Progress:
    """When to stop waiting for students. Each chunk counts once: requesting the same one again and again buys no time."""

    def __init__(self, delivered: Callable[[], Collection[Hashable]], linger_s: float) -> None:
        self._delivered, self._linger_s = delivered, linger_s
        self._seen = set(delivered())
        self._looked_s = time.monotonic()
        self._deadline_s = self._looked_s + linger_s

    def deadline_s(self) -> float:
        now_s = time.monotonic()
        if now_s >= min(self._looked_s + LOOK_INTERVAL_S, self._deadline_s):
            self._looked_s = now_s
            if not self._seen.issuperset(new := self._delivered()):
                self._seen.update(new)
                self._deadline_s = now_s + self._linger_s
        return self._deadline_s


async def wait_until(
    condition: Callable[[], bool], moved: asyncio.Event, deadline_s: Callable[[], float] = lambda: math.inf
) -> None:
    """Return when the `condition` holds, or at the deadline, if there is one."""
    while not condition():
        left_s = deadline_s() - time.monotonic()
        if left_s <= 0:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(left_s):
                await moved.wait()
        moved.clear()
