"""The two interfaces between a node and its training ranks (*workers*)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from p2pcodistill.core.group.link_messages import (
    ChainBroken,
    CheckpointWanted,
    EventHappened,
    Finishing,
    FrameReady,
    Left,
    PaceTold,
    ReferenceReady,
    ServiceRequest,
    Welcome,
)
from p2pcodistill.core.node.world import RankZero
from p2pcodistill.core.telemetry.records import CORE_EVENTS, EventTypes

RankNews: TypeAlias = (
    EventHappened
    | FrameReady
    | ReferenceReady
    | ChainBroken
    | ServiceRequest
    | CheckpointWanted
    | PaceTold
    | Finishing
    | Left
)
"""The messages of rank 0 that concern the node."""


class Workers(RankZero, Protocol):
    """The methods that a node calls on its workers."""

    async def run(self) -> bool:
        """Train, in as many launches as it takes. Returns True if training has finished, and False if the node's switch has
        stopped it; by then, the node has received all messages of the ranks. Raises UserError and OSError; after a
        LateFailureError, training has finished, too."""


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """The callbacks from the workers into their node."""

    begin_launch: Callable[[], Awaitable[None]]
    """Awaited before each launch is welcomed. It may repeat steps of the last one, and begins a new chain."""
    welcome: Callable[[], Welcome]
    """What ranks that join now have to know."""
    hear: Callable[[RankNews], Awaitable[None]]
    """Awaited for each message, in order."""
    event_types: EventTypes = CORE_EVENTS
    """The events that the ranks may report."""
