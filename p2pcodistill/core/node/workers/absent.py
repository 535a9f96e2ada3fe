"""The `Workers` of a member that only relays connections: nothing trains, and the node runs while any site may need it."""

from __future__ import annotations

from collections.abc import Callable

from p2pcodistill.core.group.link_messages import NodeOrder
from p2pcodistill.core.node.workers.supervise import StopSwitch, first_of

LOOK_INTERVAL_S = 1.0


class NoWorkers:
    """`Workers` that have finished once the relay `is_needed` no more."""

    is_heard = False

    def __init__(self, stop: StopSwitch, is_needed: Callable[[], bool]) -> None:
        self._stop, self._is_needed = stop, is_needed

    async def send(self, message: NodeOrder) -> None:
        """Drop the message: there is no rank 0."""

    async def run(self) -> bool:
        """See `Workers.run`."""
        while self._is_needed() and not self._stop.requested.is_set():
            await first_of(self._stop.requested, timeout_s=LOOK_INTERVAL_S)
        return not self._stop.requested.is_set()
