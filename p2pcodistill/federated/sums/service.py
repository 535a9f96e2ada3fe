"""The service for masked sums: it calls a `Party`, and carries out what the party decides."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.config.site import run_folder_of
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip.codec import encode_message, lane_of
from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece
from p2pcodistill.core.group.link_messages import RankMessage, ServiceAnswer, ServiceRequest
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import PeerConnected, PeerDisconnected, Refused
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.sums.asking import Joiner, SumAnswered, SumAsked, read_fields, sliced
from p2pcodistill.federated.sums.party import Action, Blame, Party, Send, Serve
from p2pcodistill.federated.sums.records import MAX_NUMBER, is_text
from p2pcodistill.federated.sums.rules import Rules
from p2pcodistill.federated.sums.store import FolderSumStore, SumStore


class SumService(Service[NodeConfig, SiteState]):
    """Takes part in sums by these `rules`, and keeps them in `store`. The party runs aside, since it masks and adds."""

    party: Party

    def __init__(self, rules: Rules, store: SumStore) -> None:
        self._rules, self._store = rules, store
        self._joiner: Joiner[SumAsked] = Joiner()

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> SumService | None:
        """See `ServiceFactory`. A site needs `[sums]` for the service, and must train."""
        if config.sums is None or not config.trains:
            return None
        rules = Rules.of(config.sums, config.global_model, config.training_members, config.roster.withdrawals)
        return cls(rules, FolderSumStore(RunPaths(run_folder_of(config, base_folder)).store / "sums"))

    def attach(self, site: SiteRuntime) -> None:
        """Make the party."""
        super().attach(site)
        role = site.role
        self.party = Party(role.name, role.run, role.identity, role.members, self._rules, self._store)

    def _read_piece(self, body_id: str, index: int) -> bytes:
        return self.party.piece(bytes.fromhex(body_id), index)

    def is_delivered(self) -> bool:
        """Whether the peers have the total of the site's last sum."""
        return self.party.is_told()

    async def begin_launch(self) -> None:
        """The last ranks may have ended in the middle of a question."""
        self._joiner = Joiner()
        self.party.begin_launch()

    async def on_rank_message(self, message: RankMessage) -> None:
        """Take a question for a sum, or a slice of one."""
        if not isinstance(message, ServiceRequest):
            return
        try:
            piece = read_fields(SumAsked, message.fields)
            if not (is_text(piece.name) and is_text(piece.form) and 0 <= piece.number <= MAX_NUMBER):
                raise MalformedError("the name, number or form of a sum is not valid")
            asked = self._joiner.add(piece)
        except MalformedError as error:
            await self.site.report(Refused(None, error.reason, f"from the ranks: {error}"))
            return
        if asked is not None:
            await self._run(lambda now_s: self.party.ask(asked, now_s))

    async def on_peer_message(
        self, peer: str, message: ServiceMessage | ServicePiece
    ) -> list[gossip.ProtocolEvent]:
        """Take a message of a ready peer."""
        if not self.party.may_talk_to(peer):
            return [gossip.TransportRefused(peer, MalformedError.reason)]
        if isinstance(message, ServiceMessage):
            return await self._run(lambda now_s: self.party.hear(peer, message.data, now_s))
        piece = bytes.fromhex(message.body_id), message.index, message.data
        return await self._run(lambda now_s: self.party.receive(peer, *piece, now_s))

    async def observe(self, event: Event) -> None:
        """Take what gossip reports of sessions."""
        match event:
            case PeerConnected(peer=peer) if self.party.may_talk_to(peer):
                await self._run(lambda _now_s: self.party.open(peer))
            case PeerDisconnected(peer=peer):
                await self._run(lambda _now_s: self.party.close(peer))

    async def change_status(self, member: str, status: MemberStatus) -> None:
        """A member whose key is not listed yet is expected all the same."""
        if status is not MemberStatus.KEYLESS:
            await self._run(lambda _now_s: self.party.trust(member, status is MemberStatus.ACTIVE))

    async def tick(self) -> None:
        """Let time pass."""
        await self._run(self.party.tick)

    async def _run(self, happen: Callable[[float], None]) -> list[gossip.ProtocolEvent]:
        """Tell the party what has happened. Returns the events that gossip has to hear of."""
        world, events = self.site.world, list[gossip.ProtocolEvent]()

        def decide(now_s: float) -> list[Action]:
            happen(now_s)
            return self.party.drain(now_s)

        for action in await world.aside(decide, world.clock()):
            match action:
                case Send(peer, data):
                    news = ServiceMessage(data)
                    world.transport.send(peer, lane_of(news), encode_message(news))
                case Serve(peer, body_id, index):
                    self.site.uploads.serve(peer, body_id.hex(), index, self._read_piece)
                case Blame(peer, reason):
                    events.append(gossip.TransportRefused(peer, reason))
                case SumAnswered():
                    for values in sliced(action):
                        await world.ranks.send(ServiceAnswer(values))
                case _:
                    await self.site.report(action)
        return events
