"""How lists of members reach a running node, and leave a lead whose node is not running."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Collection
from dataclasses import replace

from p2pcodistill.config.site import NodeConfig
from p2pcodistill.consortium.members import TOPIC, MemberList
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.standing import Standing
from p2pcodistill.errors import HelloMismatchError, ReplayedError, UnknownPeerError, UserError
from p2pcodistill.gossip import events as gossip
from p2pcodistill.gossip.protocol import Gossip
from p2pcodistill.gossip.role import Remembered, Role
from p2pcodistill.node.plan import SitePlan
from p2pcodistill.node.site import Site
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.node_events import Refused
from p2pcodistill.transport.base import Closed, Opened, Received
from p2pcodistill.transport.lanes import CHECK_RUN
from p2pcodistill.transport.zeromq import PeerEndpoint, ZeroMQTransport

LOOK_INTERVAL_S = 0.25
DISAGREEMENT_S = 5.0
"""Sites disagree for a moment whenever a list travels. That is only reported if it lasts this long."""
DELIVERY_TIMEOUT_S = 8.0
"""How long to wait for a first member. One that only dials out tries at least every five seconds."""
DELIVERY_GRACE_S = 1.0
"""How long to wait for the others after that. Whoever has the list passes it on anyway."""


def is_key_unknown(reason: str, why: str) -> bool:
    """Whether a refusal of the transport says that a peer was reached, and has turned down this site's key."""
    return reason == UnknownPeerError.reason and "does not know our key" in why


class MemberWatch:
    """Looks for newer lists than that of `standing`: from peers, and in the site's copy of the run's file."""

    def __init__(self, standing: Standing, report: Callable[[Event], None]) -> None:
        self.standing, self._report = standing, report
        self._seen: tuple[int, int] | None = None
        self._disagreements: dict[str, tuple[float, Refused]] = {}  # by peer, with when they began

    def report(self, event: Event) -> None:
        """Report an event of the site. Where peers are listed by hand, an unknown key is a mistake; here it passes."""
        if isinstance(event, Refused):
            if event.reason == UnknownPeerError.reason and self.standing.awaited:
                return  # that is what the site waits for
            if (
                event.peer
                and event.reason == HelloMismatchError.reason
                and event.why.startswith(f"{event.peer} has another list")
            ):
                self._disagreements.setdefault(event.peer, (time.monotonic(), event))
                return
            if event.reason == UnknownPeerError.reason and event.peer is None:
                event = replace(event, why=f"{event.why}. It may be a site that waits to be admitted")
            if is_key_unknown(event.reason, event.why):
                why = f"{event.peer} does not know our key: it has not got the newest list of members, or this site has not"
                event = replace(event, why=why)
        self._report(event)

    async def next_list(self, site: Site) -> MemberList:
        """Wait until the site holds a newer list, and let that count. Returns the one before it."""
        standing = self.standing
        standing.save_list()  # the last node may have been stopped just as it came
        await site.feed(gossip.StatementFound(standing.statement))
        while True:
            await self._look_at_file(site)
            newest = site.gossip.statements.newest(TOPIC).get(standing.statement.signer)
            if newest is not None and newest.serial > standing.statement.serial:
                former = standing.listed
                standing.adopt(newest)
                return former
            self._report_disagreements(site)
            await asyncio.sleep(LOOK_INTERVAL_S)

    def _report_disagreements(self, site: Site) -> None:
        for peer, (since_s, refused) in list(self._disagreements.items()):
            is_over = peer in site.gossip.peers_ready or not site.gossip.statements.is_open(peer)
            if is_over or time.monotonic() - since_s >= DISAGREEMENT_S:
                del self._disagreements[peer]
                if not is_over:
                    self._report(refused)

    async def _look_at_file(self, site: Site) -> None:
        standing = self.standing
        try:
            status = standing.path.stat()
        except OSError:  # it is being replaced, or its disk is away: the list in force stays
            return
        seen, self._seen = self._seen, (status.st_mtime_ns, status.st_size)
        if seen == self._seen:
            return
        try:
            statement = (await asyncio.to_thread(RunFile.read, standing.path)).statement
        except UserError as error:
            self._report(Refused(None, "configuration", f"not reloaded: {error}"))
            return
        if seen is not None and statement.serial < standing.statement.serial:
            why = f"{standing.path} now has list {statement.serial}, but this site has number {standing.statement.serial}"
            self._report(Refused(None, ReplayedError.reason, why))
        await site.feed(gossip.StatementFound(statement))


async def deliver(
    standing: Standing, config: NodeConfig, plan: SitePlan, wanted: Collection[str]
) -> list[str]:
    """Send the list of `standing` to the members that can be reached now, and return those of the `wanted` that were sent
    it, or had it. No session begins, so they train on undisturbed. Raises AddressError if the site cannot listen."""
    statement = standing.statement
    role = Role(
        config.name,
        config.run,
        plan.identity,
        plan.keys,
        teachers=(),
        students=(),
        students_of={},
        topology_digest=bytes(32),  # that of no site
        max_frame_bytes=0,
    )
    protocol = Gossip(role, Remembered(statements=[statement]), topics={TOPIC: standing.topic})
    endpoints = {peer.name: PeerEndpoint(plan.keys[peer.name], peer.address) for peer in config.peers}
    transport = ZeroMQTransport(
        plan.identity, config.listen, endpoints, denied=config.distrusted, run=CHECK_RUN, proxy=plan.proxy
    )
    told: set[str] = set()
    await transport.open()
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DELIVERY_TIMEOUT_S) as timeout:
                while not told.issuperset(wanted):
                    await _take_turn(transport, protocol)
                    told.update(name for name in wanted if protocol.statements.is_held_by(name, statement))
                    if told:
                        soon_s = asyncio.get_running_loop().time() + DELIVERY_GRACE_S
                        timeout.reschedule(min(timeout.when() or math.inf, soon_s))
    finally:
        await transport.close()
    return [name for name in wanted if name in told]


async def _take_turn(transport: ZeroMQTransport, protocol: Gossip) -> None:
    event: gossip.Event
    match await transport.receive():
        case Opened(peer):
            event = gossip.PeerOpened(peer)
        case Received(peer, _, payload):
            event = gossip.PayloadReceived(peer, payload)
        case Closed(peer, why):
            event = gossip.PeerClosed(peer, why)
        case _:
            return
    for action in protocol.handle(event, time.monotonic()):
        if isinstance(action, gossip.SendPayload):
            transport.send(action.peer, action.lane, action.payload)
