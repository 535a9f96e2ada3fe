"""In the simulator: how long a fork may train on between two meetings, each of which costs a process switch and cold caches.

What a fork sends keeps its exact time. It only hears of its node later, so it meets after each update while a checkpoint is
on its way to it or from it, and otherwise six times or more in an exchange interval. All of this goes by virtual time.
"""

from __future__ import annotations

import math

from p2pcodistill.core.group.link_messages import FrameOffered, LinksKnown, NodeOrder, VersionKnown

MAX_STEPS = 8
MAX_STEPS_WITHOUT_PEERS = 16
_MEETINGS_PER_INTERVAL = 6
_NUM_WATCHFUL_STEPS = 2
"""After the site has published: its neighbours do so at about the same time."""


class RunAhead:
    """Follows the messages of one launch."""

    def __init__(self, *, has_peers: bool) -> None:
        self._has_peers = has_peers
        self._published_step = 0
        self._interval_steps: int | None = None
        self._announced: dict[str, tuple[int, int]] = {}  # versions that have not been offered yet
        self._are_links_busy = False

    def note_frame(self, step: int) -> None:
        """The rank has handed over a frame after this many updates."""
        if step > self._published_step:
            self._interval_steps, self._published_step = step - self._published_step, step

    def note_order(self, order: NodeOrder) -> None:
        """The node sends this to the rank."""
        match order:
            case VersionKnown(origin, incarnation, step):
                self._announced[origin] = incarnation, step
            case FrameOffered(offer) if self._announced.get(offer.teacher, (0, 0)) <= offer.version:
                self._announced.pop(offer.teacher, None)
            case LinksKnown():
                self._are_links_busy = bool(order.lacking or order.fetching)

    def until_s(self, now_s: float, step: int, step_time_s: float) -> float:
        """After `step` updates: the time from which the end of an update is a meeting again.

        These times lie on a grid that sites share. They are then resumed together, and so compute side by side."""
        num_steps = self._num_steps(step)
        grid_s = num_steps * step_time_s
        return (math.floor(now_s / grid_s) + 1) * grid_s if num_steps > 1 else now_s

    def _num_steps(self, step: int) -> int:
        if not self._has_peers:
            return MAX_STEPS_WITHOUT_PEERS
        quiet_steps = step - self._published_step
        if self._announced or self._are_links_busy or quiet_steps < _NUM_WATCHFUL_STEPS:
            return 1
        allowed = min(MAX_STEPS, (self._interval_steps or quiet_steps) // _MEETINGS_PER_INTERVAL)
        return 1 << max(0, allowed.bit_length() - 1)  # so that the grids of unlike sites coincide
