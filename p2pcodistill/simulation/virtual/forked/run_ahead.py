"""Decides how many updates a fork may make between two barriers, each of which costs a context switch and cold caches.

Skipping barriers does not change the virtual time of a fork's messages, but delays those that it receives from its node. So
there is a barrier after each update while a checkpoint is in transit to or from the site, and otherwise at least six times
per exchange interval. These rules only depend on virtual time.
"""

from __future__ import annotations

import math

from p2pcodistill.core.group.link_messages import FrameOffered, LinksKnown, NodeOrder, VersionKnown

MAX_STEPS = 8
MAX_STEPS_WITHOUT_PEERS = 16
_BARRIERS_PER_INTERVAL = 6
_NUM_STEPS_AFTER_PUBLISHING = 2
"""No barrier is skipped for this many steps after the site has published, since its neighbours publish at about that
time."""


class RunAhead:
    """Tracks the link messages of one launch of a script, and derives the time of its next barrier from them."""

    def __init__(self, *, has_peers: bool) -> None:
        self._has_peers = has_peers
        self._published_step = 0
        self._interval_steps: int | None = None
        self._announced: dict[str, tuple[int, int]] = {}  # versions that have not been offered yet
        self._are_links_busy = False

    def note_frame(self, step: int) -> None:
        """Record that the rank has passed a frame to its node after `step` updates."""
        if step > self._published_step:
            self._interval_steps, self._published_step = step - self._published_step, step

    def note_order(self, order: NodeOrder) -> None:
        """Record that the node sends `order` to the rank."""
        match order:
            case VersionKnown(origin, incarnation, step):
                self._announced[origin] = incarnation, step
            case FrameOffered(offer) if self._announced.get(offer.teacher, (0, 0)) <= offer.version:
                self._announced.pop(offer.teacher, None)
            case LinksKnown():
                self._are_links_busy = bool(order.lacking or order.fetching)

    def until_s(self, now_s: float, step: int, step_time_s: float) -> float:
        """Return the virtual time from which an update ends at a barrier again, for a fork that has made `step` updates.

        These times lie on a grid that the sites share, so that their forks are resumed together and compute in parallel."""
        num_steps = self._num_steps(step)
        grid_s = num_steps * step_time_s
        return (math.floor(now_s / grid_s) + 1) * grid_s if num_steps > 1 else now_s

    def _num_steps(self, step: int) -> int:
        if not self._has_peers:
            return MAX_STEPS_WITHOUT_PEERS
        quiet_steps = step - self._published_step
        if self._announced or self._are_links_busy or quiet_steps < _NUM_STEPS_AFTER_PUBLISHING:
            return 1
        allowed = min(MAX_STEPS, (self._interval_steps or quiet_steps) // _BARRIERS_PER_INTERVAL)
        return 1 << max(0, allowed.bit_length() - 1)  # a power of two, so that the sites' grids align
