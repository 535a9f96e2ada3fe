"""The service that takes a node's members from the lead's list, and follows newer lists. `deliver` sends a list from a
lead whose node is not running."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards.service import CardService
from p2pcodistill.consortium.members import MemberList
from p2pcodistill.consortium.membership import MembershipState
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.gossip.protocol import Gossip
from p2pcodistill.core.gossip.role import Role, StoredState
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.node.membership.reload import compare
from p2pcodistill.core.node.membership.trust import Trust
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.telemetry.node_events import MembersChanged, Refused
from p2pcodistill.core.transport.base import Closed, Opened, Received, RefusalCause, Rejected, UnknownKey
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.lanes import CHECK_RUN
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.errors import NotAgreedError, ReplayedError, UnknownPeerError, UserError

LOOK_INTERVAL_S = 0.25
DISAGREEMENT_S = 5.0
"""Sites disagree for a moment whenever a list travels. That is only reported if it lasts this long."""
DELIVERY_TIMEOUT_S = 8.0
"""How long to wait for a first member. One that only dials out tries at least every five seconds."""
DELIVERY_GRACE_S = 1.0
"""How long to wait for the others after that. Whoever has the list passes it on anyway."""


class MemberListService(Service[NodeConfig, SiteState]):
    """Looks for newer lists than that of `membership`: from peers, and in the site's copy of the run's file."""

    def __init__(self, membership: MembershipState) -> None:
        self.membership = membership
        self._seen: tuple[int, int] | None = None
        self._seen_beside: Statement | None = None
        self._judged: set[Statement] = set()
        self._disagreements: dict[str, tuple[float, Rejected]] = {}  # by peer, with when they began

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> MemberListService | None:
        """See `ServiceFactory`."""
        return None if config.consortium is None else cls(MembershipState(config, base_folder))

    @property
    def topics(self) -> Mapping[str, Topic]:
        """The topics on which lists travel."""
        return self.membership.topics

    @property
    def awaited(self) -> str | None:
        """The site waits until the lead has admitted it, and enough other members."""
        return self.membership.awaited

    def configure(self, config: NodeConfig) -> NodeConfig:
        """`config` with the members of the list. Raises ConfigError if the lead has revoked this site."""
        return self.membership.among_members(config)

    def explain(self, rejected: Rejected) -> Rejected | None:
        """Where peers are listed by hand, an unknown key or other members are a mistake. With a lead, they may pass."""
        if rejected.reason == UnknownPeerError.reason and self.awaited:
            return None  # the site is waiting to become known
        match rejected:
            case Rejected(peer=str(peer), cause=RefusalCause.DIGESTS_DIFFER):
                self._disagreements.setdefault(peer, (time.monotonic(), rejected))
                return None
            case Rejected(peer=peer, cause=RefusalCause.OWN_KEY_UNKNOWN):
                why = f"{peer} does not know our key: it has not got the newest list of members, or this site has not"
                return replace(rejected, why=why)
            case Rejected(cause=UnknownKey() as stranger):
                return replace(rejected, why=self._describe(stranger))
        return rejected

    def _describe(self, stranger: UnknownKey) -> str:
        """Why `stranger` was refused, with whose key it has. The transport only knows the keys of today's peers."""
        listed = self.membership.listed
        for member in (*listed.revoked, *listed.retired):
            if member.identity.curve_key == stranger.curve_key:
                return stranger.in_words(f"the key of {member.name}, which {listed.lead_name} has revoked")
        return f"{stranger.in_words()}. It may be a site that waits to be admitted"

    async def run(self, node: Node[NodeConfig, SiteState]) -> None:
        """Follow the lead's list until cancelled. Revocations also count while the workers stop for a restart."""
        while True:
            await self.apply_list(await self._next_list(), node.trust)

    async def apply_list(self, former: MemberList, trust: Trust[NodeConfig]) -> None:
        """Replace the `former` list: addresses and revocations count at once, and all else after a restart."""
        membership = self.membership
        listed, found = membership.listed, None
        is_same = (listed.digest, listed.revoked, listed.start) == (
            former.digest,
            former.revoked,
            former.start,
        )
        if is_same and not membership.is_revoked:
            found = compare(trust.config, membership.among_members(trust.config))
        restarts = found is None or bool(found.needs_restart) or found.restarts
        revoked = listed.revocations_since(former)
        trust.report(MembersChanged(membership.newest.number, listed.without(former), [*revoked], restarts))
        for name, is_kept in revoked.items():
            if name not in trust.plan.endpoints:
                continue
            if is_kept:
                await trust.distrust(name, MemberStatus.RETIRED)
            else:
                await trust.distrust(name, MemberStatus.REVOKED, f"{listed.lead_name} has revoked it")
        if found is None or restarts:
            trust.restart_node()
        else:
            await trust.adopt(found)

    async def _next_list(self) -> MemberList:
        """Wait until the site holds a newer list, and let that list count. Returns the list before it."""
        membership, site = self.membership, self.site
        membership.save_list()  # the last node may have been stopped just as it came
        await site.feed(gossip.StatementFound(membership.statement))
        if membership.objection is not None:
            self.site.world.report(Refused(None, NotAgreedError.reason, membership.objection))
        former = membership.listed
        while True:
            await self._look_at_file()
            await self._look_beside_file()
            held = {
                one for topic in membership.topics for one in site.gossip.statements.newest(topic).values()
            }
            news, self._judged = held - self._judged, held
            if [statement for statement in news if membership.adopt(statement)]:
                return former
            self._report_disagreements()
            await asyncio.sleep(LOOK_INTERVAL_S)

    def _report_disagreements(self) -> None:
        site = self.site
        for peer, (since_s, rejected) in list(self._disagreements.items()):
            is_over = peer in site.gossip.peers_ready or not site.gossip.statements.is_open(peer)
            if is_over or time.monotonic() - since_s >= DISAGREEMENT_S:
                del self._disagreements[peer]
                if not is_over:
                    self.site.world.report(Refused(peer, rejected.reason, rejected.why, rejected.num_times))

    async def _look_beside_file(self) -> None:
        """Beside the run's file, `accept` leaves a list of which a pinned site only takes the revocations."""
        with contextlib.suppress(OSError):
            seen, self._seen_beside = self._seen_beside, self.membership.remembered()
            if self._seen_beside is not None and self._seen_beside != seen:
                await self.site.feed(gossip.StatementFound(self._seen_beside))

    async def _look_at_file(self) -> None:
        membership = self.membership
        try:
            status = membership.path.stat()
        except OSError:  # it is being replaced, or its disk is away: the list in force stays
            return
        seen, self._seen = self._seen, (status.st_mtime_ns, status.st_size)
        if seen == self._seen:
            return
        try:
            signed = (await asyncio.to_thread(RunFile.read, membership.path)).signed
        except UserError as error:
            self.site.world.report(Refused(None, "configuration", f"not reloaded: {error}"))
            return
        if seen is not None and signed.rank < membership.newest.rank and signed != membership.run_file.signed:
            why = f"{membership.path} now has list {signed.number}, but this site has number {membership.newest.number}"
            self.site.world.report(Refused(None, ReplayedError.reason, why))
        await self.site.feed(gossip.StatementFound(signed.statement))


async def deliver(
    membership: MembershipState, config: NodeConfig, plan: SitePlan, wanted: Collection[str]
) -> list[str]:
    """Send the list of `membership` to the members that can be reached now, and return those of the `wanted` that were sent
    it, or had it. No session begins, so they train on undisturbed. Raises AddressError if the site cannot listen."""
    statement = membership.statement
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
        mismatch_advice=plan.mismatch_advice,
    )
    protocol = Gossip(role, StoredState(statements=[statement]), topics=membership.topics)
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
    event: gossip.ProtocolEvent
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


def cards_with_lead(config: NodeConfig, base_folder: Path) -> CardService | None:
    """A `ServiceFactory` for the cards of a run with a lead."""
    if config.consortium is None:
        return None
    return CardService(config, MembershipState(config, base_folder).listed.lead_name)
