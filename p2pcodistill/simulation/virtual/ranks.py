"""The interface between a site and its group of workers in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.group.link_messages import NodeOrder


class VirtualRanks(Protocol):
    """The group of a site. It hands its frames to `VirtualNode.take`."""

    @property
    def num_steps(self) -> int:
        """Completed updates."""

    def launch(self, offers: Sequence[CheckpointOffer]) -> None:
        """The node is up, with these teachers: start training, or resume from the last training checkpoint."""

    def kill(self) -> None:
        """The node was killed, and the group with it."""

    def leave(self, done: Callable[[], None]) -> None:
        """The node was asked to stop: save what a later launch needs, stop after a step, then call `done`."""

    def obey(self, order: NodeOrder) -> None:
        """Take a message of the node."""

    def slow_down(self, factor: float) -> None:
        """From now on, take `factor` times the normal duration for each update."""

    def forget(self) -> None:
        """The disk was emptied while the node is down: the next launch starts from nothing."""

    def corrupt(self) -> None:
        """From now on, publish ruined weights."""
