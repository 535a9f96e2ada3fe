"""The node's part in sums: it calls its `Party`, and carries out what that decides."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from p2pcodistill.config.roster import Status
from p2pcodistill.errors import MalformedError
from p2pcodistill.gossip import events as gossip
from p2pcodistill.gossip.codec import encode_message, lane_of
from p2pcodistill.gossip.messages import SumNews, SumPiece
from p2pcodistill.node.uploads import Uploads
from p2pcodistill.node.world import World
from p2pcodistill.sums.asking import Joiner, SumAnswered, SumAsked, sliced
from p2pcodistill.sums.party import Action, Blame, Party, Send, Serve
from p2pcodistill.sums.records import MAX_NUMBER, is_text
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.node_events import PeerConnected, PeerDisconnected, Refused

_PIECE_MARK = "sum:"
"""Among the requests for chunks of frames, those for pieces begin with this."""


class SumKeeper:
    """Runs `party` in `world`, aside, since it masks and adds. Only one of its coroutines may run at a time."""

    def __init__(
        self, party: Party, world: World, uploads: Uploads, report: Callable[[Event], Awaitable[None]]
    ) -> None:
        self.party, self._world, self._uploads, self._report = party, world, uploads, report
        self._joiner: Joiner[SumAsked] = Joiner()
        uploads.read_other = self._read

    def begin_launch(self) -> None:
        """The last ranks may have ended in the middle of a question."""
        self._joiner = Joiner()
        self.party.begin_launch()

    async def ask(self, message: SumAsked) -> None:
        """Take a message of rank 0."""
        try:
            if not (is_text(message.name) and is_text(message.form) and 0 <= message.number <= MAX_NUMBER):
                raise MalformedError("the name, number or form of a sum is not valid")
            asked = self._joiner.add(message)
        except MalformedError as error:
            await self._report(Refused(None, error.reason, f"from the ranks: {error}"))
            return
        if asked is not None:
            await self._run(lambda now_s: self.party.ask(asked, now_s))

    async def hear(self, peer: str, message: SumNews | SumPiece) -> list[gossip.Event]:
        """Take a message of a ready peer."""
        if not self.party.may_talk_to(peer):
            return [gossip.TransportRefused(peer, MalformedError.reason)]
        if isinstance(message, SumNews):
            return await self._run(lambda now_s: self.party.hear(peer, message.data, now_s))
        piece = bytes.fromhex(message.body_id), message.index, message.data
        return await self._run(lambda now_s: self.party.receive(peer, *piece, now_s))

    async def note(self, event: Event) -> None:
        """Take what gossip reports of sessions."""
        match event:
            case PeerConnected(peer=peer) if self.party.may_talk_to(peer):
                await self._run(lambda _now_s: self.party.open(peer))
            case PeerDisconnected(peer=peer):
                await self._run(lambda _now_s: self.party.close(peer))

    async def change_status(self, member: str, status: Status) -> None:
        """A member whose key is not listed yet is expected all the same."""
        if status is not Status.KEYLESS:
            await self._run(lambda _now_s: self.party.trust(member, status is Status.ACTIVE))

    async def tick(self) -> None:
        """Let time pass."""
        await self._run(self.party.tick)

    async def _run(self, happen: Callable[[float], None]) -> list[gossip.Event]:
        """Tell the party what has happened. Returns the events that gossip has to hear of."""
        world, events = self._world, list[gossip.Event]()

        def decide(now_s: float) -> list[Action]:
            happen(now_s)
            return self.party.drain(now_s)

        for action in await world.aside(decide, world.clock()):
            match action:
                case Send(peer, data):
                    news = SumNews(data)
                    world.transport.send(peer, lane_of(news), encode_message(news))
                case Serve(peer, body_id, index):
                    self._uploads.serve(peer, _PIECE_MARK + body_id.hex(), index)
                case Blame(peer, reason):
                    events.append(gossip.TransportRefused(peer, reason))
                case SumAnswered():
                    for message in sliced(action):
                        await world.lead.send(message)
                case _:
                    await self._report(action)
        return events

    def _read(self, name: str, index: int) -> SumPiece | None:
        if not name.startswith(_PIECE_MARK):
            return None
        body_id = name.removeprefix(_PIECE_MARK)
        return SumPiece(body_id, index, self.party.piece(bytes.fromhex(body_id), index))
