"""How lists of members reach a running node, and leave a lead whose node is not running; and how a node tells the others
whom it has revoked itself."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Collection
from dataclasses import replace

from p2pcodistill.config.site import NodeConfig
from p2pcodistill.consortium.members import MemberList
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.standing import Standing
from p2pcodistill.errors import HelloMismatchError, NotAgreedError, ReplayedError, UnknownPeerError, UserError
from p2pcodistill.gossip import events as gossip
from p2pcodistill.gossip import withholding
from p2pcodistill.gossip.messages import Statement
from p2pcodistill.gossip.protocol import Gossip
from p2pcodistill.gossip.role import Remembered, Role
from p2pcodistill.gossip.statements import sign_statement
from p2pcodistill.node.plan import SitePlan
from p2pcodistill.node.site import Site
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.node_events import Refused
from p2pcodistill.transport.base import Closed, Opened, Received
from p2pcodistill.transport.lanes import CHECK_RUN, unlisted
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
        self._seen_beside: Statement | None = None
        self._judged: set[Statement] = set()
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
                event = replace(event, why=self._with_owner(event.why))
            if is_key_unknown(event.reason, event.why):
                why = f"{event.peer} does not know our key: it has not got the newest list of members, or this site has not"
                event = replace(event, why=why)
        self._report(event)

    def _with_owner(self, why: str) -> str:
        """Why an unknown key was refused, with whose it is. The transport only knows the keys of today's peers."""
        listed = self.standing.listed
        for member in (*listed.revoked, *listed.retired):
            if (key := unlisted(member.identity.curve_key)) in why:
                return why.replace(key, f"the key of {member.name}, which {listed.lead_name} has revoked")
        return f"{why}. It may be a site that waits to be admitted"

    async def next_list(self, site: Site) -> MemberList:
        """Wait until the site holds a newer list, and let that count. Returns the one before it."""
        standing = self.standing
        standing.save_list()  # the last node may have been stopped just as it came
        await site.feed(gossip.StatementFound(standing.statement))
        if standing.objection is not None:
            self._report(Refused(None, NotAgreedError.reason, standing.objection))
        former = standing.listed
        while True:
            await self._look_at_file(site)
            await self._look_beside_file(site)
            held = {one for topic in standing.topics for one in site.gossip.statements.newest(topic).values()}
            news, self._judged = held - self._judged, held
            if [statement for statement in news if standing.adopt(statement)]:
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

    async def _look_beside_file(self, site: Site) -> None:
        """That is where `accept` leaves a list of which a pinned site only takes the revocations."""
        with contextlib.suppress(OSError):
            seen, self._seen_beside = self._seen_beside, self.standing.remembered()
            if self._seen_beside is not None and self._seen_beside != seen:
                await site.feed(gossip.StatementFound(self._seen_beside))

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
            signed = (await asyncio.to_thread(RunFile.read, standing.path)).signed
        except UserError as error:
            self._report(Refused(None, "configuration", f"not reloaded: {error}"))
            return
        if seen is not None and signed.rank < standing.newest.rank and signed != standing.run_file.signed:
            why = f"{standing.path} now has list {signed.number}, but this site has number {standing.newest.number}"
            self._report(Refused(None, ReplayedError.reason, why))
        await site.feed(gossip.StatementFound(signed.statement))


async def declare_revoked(site: Site, config: NodeConfig, plan: SitePlan) -> None:
    """Have all members keep this site's frames from the students that its own file revokes.

    With a lead, the next list can make any member that trains a student, and others may hear of that before this site does.

    In a global model that would not be enough, since each contribution answers the others. There, only sites that have
    revoked the same members agree in their hellos.
    """
    students = plan.students if config.consortium is None else plan.training_members
    names = [name for name in config.revoked if name in students and config.global_model is None]
    body = withholding.encode_names(names)
    held = site.gossip.statements.newest(withholding.TOPIC_NAME).get(config.name)
    if body != (held.body if held else b""):
        serial = max(
            int(time.time()), held.serial + 1 if held else 1
        )  # also higher than one that was lost with a disk
        statement = sign_statement(
            plan.identity.sign, config.run, withholding.TOPIC_NAME, config.name, serial, body
        )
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
    protocol = Gossip(role, Remembered(statements=[statement]), topics=standing.topics)
    endpoints = {peer.name: PeerEndpoint(plan.keys[peer.name], peer.address) for peer in config.peers}
    transport = ZeroMQTransport(
        plan.identity, config.listen, endpoints, denied=plan.roster.refused, run=CHECK_RUN, proxy=plan.proxy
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
