"""What a node does with the messages of its rank 0, at a real site and in a simulation alike."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.group.link_messages import (
    ChainBroken,
    EventHappened,
    Finishing,
    FinishRecorded,
    FrameReady,
    Left,
    ReferenceReady,
)
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.node.workers.base import RankNews
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    OnlyTeaches,
    TeacherSwapped,
    TrainingInterrupted,
)


@dataclass(frozen=True, slots=True)
class Dispatcher:
    """The fields are what differs between a real node and a simulated one."""

    state: CoreState
    log: Callable[[Record], None]
    """Writes an event of the ranks, and updates the `state`."""
    submit: Callable[[FrameReady | ReferenceReady], None]
    """Queues a frame for the site's signer."""
    fix_result: Callable[[], Awaitable[None]]
    """Records durably that the ranks have chosen their result, unless the node is interrupting them."""

    async def dispatch(self, site: SiteRuntime, message: RankNews) -> None:
        """Pass `message` to the part of the `site` that it concerns."""
        match message:
            case EventHappened(record):
                self.log(record)
                if (event := for_gossip(self.state.event_types.from_record(record))) is not None:
                    await site.feed(event)
            case FrameReady() | ReferenceReady():
                self.submit(message)
            case ChainBroken():
                await site.break_chain(message)
            case Finishing():
                try:
                    await self.fix_result()
                finally:
                    await site.world.ranks.send(FinishRecorded())
            case Left():
                await site.feed(gossip.KeyframeUnavailable())
                # Otherwise, the script may still evaluate its model.
                if not (self.state.has_finished or self.state.is_fixed):
                    await site.feed(gossip.RanksStopped())
            case _:
                await site.pass_to_services(message)


def for_gossip(event: Event | None) -> gossip.ProtocolEvent | None:
    """What the protocol has to know of this `event` of the ranks."""
    if isinstance(event, AttemptBegun | OnlyTeaches | TeacherSwapped):
        return gossip.RanksReported(event)
    if isinstance(event, TrainingInterrupted):
        return gossip.RanksStopped(on_purpose=True, is_interrupt=True)
    return None
