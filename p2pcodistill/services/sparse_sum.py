"""The service by which a checkpoint of the sum of sparse steps reaches a member whose logs have gaps.

While the ranks want one, the node asks its neighbours. Those with `serves_checkpoints` say how far theirs reaches. The node
fetches one frame by frame into its store, where it takes the place of the site's own. The ranks check what is inside.
"""

from __future__ import annotations

import contextlib
import math
import re
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgpack

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.checkpoint.fragments import MAX_FRAGMENTS
from p2pcodistill.core.checkpoint.log import CHECKPOINT, Index
from p2pcodistill.core.checkpoint.manifest import Manifest, Part, SignedManifest, codec_words, digest_chunk
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES, PieceRequests
from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece
from p2pcodistill.core.gossip.serving import READER_IDLE_S
from p2pcodistill.core.group.link_messages import CheckpointWanted, RankMessage
from p2pcodistill.core.node.compaction import in_checkpoint
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import PeerDisconnected, Refused, SumFetched, SumServed
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import ChecksumError, MalformedError, NoRoomError, OversizedError, RefusedError
from p2pcodistill.federated.global_model.config import GlobalModelConfig

MARK = b"sum-of-all-steps"
"""Messages begin with this. The id of a body is this, followed by half the id of a frame."""
PATIENCE_S = 10.0
"""After so long, a checkpoint will do that only closes some gaps. Without any, the user is told."""
SILENCE_S = 120.0
"""A download is given up if nothing of it has arrived for so long. A peer whose checkpoint is refused rests as long."""
_BODY_ID = re.compile(MARK.hex() + "[0-9a-f]{32}")
_MAX_PIECES = 1 << 20


@dataclass(slots=True)
class _Download:
    """The `bodies` of a checkpoint of `peer`, which gets this `number` here."""

    peer: str
    bodies: list[str]
    number: int
    heard_s: float
    position: int = 0
    signed: SignedManifest | None = None
    missing: dict[int, None] = field(default_factory=dict)
    num_bytes: int = 0

    @property
    def body_id(self) -> str:
        return self.bodies[self.position]


class SparseSumService(Service[NodeConfig, SiteState]):
    """A site that `serves` hands its checkpoint to any member that asks."""

    def __init__(self, *, serves: bool) -> None:
        self._serves = serves
        self._read_s: dict[str, float] = {}
        self._needed: Index | None = None
        self._wanted_s = -math.inf
        self._waiting_s = 0.0
        self._has_warned = False
        self._download: _Download | None = None
        self._requests = PieceRequests()
        self._failed_s: dict[str, float] = {}
        self._fetched = ""  # the last body of the last checkpoint

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> SparseSumService | None:
        """See `ServiceFactory`."""
        return None if config.only_relays else cls.of_table(config.global_model)

    @classmethod
    def of_table(cls, table: GlobalModelConfig | None) -> SparseSumService | None:
        """The service of a member with this `table`, if it needs one."""
        return None if table is None or table.density is None else cls(serves=table.serves_checkpoints)

    async def hear_peer(self, peer: str, message: ServiceMessage | ServicePiece) -> list[gossip.Event] | None:
        """Take what has the MARK. Revoked and retired members have no session, and so do not get here."""
        marked = bytes.fromhex(message.body_id) if isinstance(message, ServicePiece) else message.data
        if not marked.startswith(MARK):
            return None
        if peer not in self.site.role.students:
            return [gossip.TransportRefused(peer, MalformedError.reason)]
        try:
            if isinstance(message, ServicePiece):
                await self._receive(peer, message)
            else:
                await self._hear(peer, message.data[len(MARK) :])
        except RefusedError as error:
            await self._fail(peer, error)
        except OSError as error:
            await self._fail(peer, NoRoomError(error.strerror or str(error)))
        return []

    async def _hear(self, peer: str, data: bytes) -> None:
        try:
            message = msgpack.unpackb(data, max_array_len=MAX_FRAGMENTS + 4, max_map_len=0, max_ext_len=0)
        except (ValueError, msgpack.UnpackException):
            message = None
        match message:
            case ["ask"]:
                await self._offer(peer)
            case ["describe", str(body_id)]:
                await self._describe(peer, body_id)
            case ["want", str(body_id), int(index)] if (
                _BODY_ID.fullmatch(body_id) and 0 <= index < _MAX_PIECES
            ):
                self._read_s[peer] = self.site.world.clock()
                self.site.uploads.serve(peer, body_id, index, self._read_piece)
            case ["have", bytes(index), *bodies] if bodies and all(type(each) is str for each in bodies):
                await self._consider(peer, Index.decode(index), bodies)
            case ["manifest", str(body_id), bytes(manifest)]:
                await self._begin_frame(peer, body_id, manifest)
            case _:
                raise MalformedError("its message cannot be read")

    async def _send(self, peer: str, *fields: object) -> None:
        await self.site.perform(send(peer, ServiceMessage(MARK + msgpack.packb(fields))))

    # --- serving -----------------------------------------------------------------------------------------------------

    async def _offer(self, peer: str) -> None:
        if self._serves and (index := self.site.compaction.index) is not None:
            frame_ids = [each.signed.frame_id for each in self.site.world.store.chain(CHECKPOINT)]
            await self._send(peer, "have", index.encode(), *map(_body_id, frame_ids))

    async def _describe(self, peer: str, body_id: str) -> None:
        """The peer's first request pins the checkpoint, which may take longer to travel than newer ones take to come."""
        signed = self._find(body_id)
        if signed is not None:
            stored = self.site.world.store.frames(CHECKPOINT)
            frames = [
                each.signed for each in stored if each.version.incarnation == signed.version.incarnation
            ]
            frame_ids = [each.frame_id for each in frames]
            self._read_s[peer] = self.site.world.clock()
            if self.site.compaction.pinned.get(peer) != frame_ids:
                self.site.compaction.pinned[peer] = frame_ids
                await self.site.report(SumServed(peer, sum(each.num_bytes for each in frames)))
        await self._send(peer, "manifest", body_id, b"" if signed is None else signed.body)

    def _find(self, body_id: str) -> SignedManifest | None:
        frames = self.site.world.store.frames(CHECKPOINT) if self._serves else ()
        return next((each.signed for each in frames if _body_id(each.signed.frame_id) == body_id), None)

    def _read_piece(self, body_id: str, index: int) -> bytes:
        signed = self._find(body_id)
        return (signed and self.site.world.store.read_chunk(signed.frame_id, index)) or b""

    # --- fetching ----------------------------------------------------------------------------------------------------

    async def hear_ranks(self, message: RankMessage) -> None:
        """Ask the neighbours whose steps are sparse, unless a checkpoint is on its way."""
        if not isinstance(message, CheckpointWanted):
            return
        site = self.site
        now_s = site.world.clock()
        if now_s - self._wanted_s > PATIENCE_S or self._download is not None:
            self._waiting_s = now_s
            self._has_warned = False
        self._wanted_s = now_s
        with contextlib.suppress(MalformedError):
            self._needed = Index.decode(message.index)
        for peer in site.gossip.peers_ready if self._download is None else ():
            if any(each.log_length for each in site.world.store.chain(peer)[-1:]):
                await self._send(peer, "ask")
        if now_s - self._waiting_s > 2 * PATIENCE_S and not self._has_warned:
            self._has_warned = True
            warning = (
                "this site lacks steps that have been pruned, and waits for a checkpoint that has them: ask a neighbour to "
                "restart its node with global_model.serves_checkpoints = true"
            )
            await site.report(WorkerWarned(warning))

    async def _consider(self, peer: str, index: Index, bodies: list[str]) -> None:
        now_s = self.site.world.clock()
        if self._needed is None or self._download is not None or now_s - self._wanted_s > PATIENCE_S:
            return
        if bodies[-1] == self._fetched or now_s - self._failed_s.get(peer, -math.inf) < SILENCE_S:
            return
        num_met = index.num_met(self._needed)
        held = self.site.compaction.index
        if num_met <= (0 if held is None else held.num_met(self._needed)):
            return
        if num_met == len(self._needed.steps) or now_s - self._waiting_s > PATIENCE_S:
            self._download = _Download(peer, bodies, self.site.compaction.next_number(), now_s)
            await self._ask(self._download)

    async def _ask(self, download: _Download) -> None:
        if download.signed is None:
            await self._send(download.peer, "describe", download.body_id)
            return
        now_s = self.site.world.clock()
        for index in self._requests.ask(
            download.peer, download.body_id, download.signed.num_bytes, download.missing, now_s
        ):
            await self._send(download.peer, "want", download.body_id, index)

    async def _begin_frame(self, peer: str, body_id: str, data: bytes) -> None:
        download = self._download
        if download is None or (peer, body_id, None) != (download.peer, download.body_id, download.signed):
            return
        if not data:  # a newer checkpoint has replaced it
            await self._abandon(download)
            return
        role = self.site.role
        world = self.site.world
        manifest = Manifest.from_bytes(data)
        if manifest.num_bytes > role.max_frame_bytes:
            raise OversizedError(
                f"it has a frame of {manifest.num_bytes} bytes: raise max_frame_bytes to that"
            )
        part = Part.RECORD if download.position + 1 == len(download.bodies) else Part.FRAGMENT
        manifest = replace(
            manifest, run=role.run, codec=codec_words(CHECKPOINT, part), chunk_bytes=PIECE_BYTES
        )
        download.signed = world.sign(
            in_checkpoint(manifest, download.number, download.position), role.identity
        )
        await world.aside(world.store.begin, download.signed)
        download.missing = dict.fromkeys(range(manifest.num_chunks))
        await self._ask(download)

    async def _receive(self, peer: str, piece: ServicePiece) -> None:
        download = self._download
        world = self.site.world
        self._requests.receive(peer, piece.body_id, piece.index, world.clock())
        if download is None or (peer, piece.body_id) != (download.peer, download.body_id):
            return
        if (signed := download.signed) is None or piece.index not in download.missing:
            return
        expected = signed.manifest.chunk_range(piece.index)[1], signed.manifest.chunk_digests[piece.index]
        if (len(piece.data), digest_chunk(piece.data)) != expected:
            raise ChecksumError("a piece of it is gone, or does not match its hash")
        world.store.put_chunk(signed.frame_id, piece.index, piece.data)
        del download.missing[piece.index]
        download.heard_s = world.clock()
        download.num_bytes += len(piece.data)
        if not download.missing:
            await world.aside(world.store.complete, signed.frame_id)
            download.signed = None
            download.position += 1
        if download.position < len(download.bodies):
            await self._ask(download)
            return
        self._download = None
        self._needed = None
        self._fetched = download.bodies[-1]
        await self.site.report(SumFetched(peer, download.num_bytes))
        await self.site.offer_checkpoint()

    async def observe(self, event: Event) -> None:
        """Requests end with their session. The download goes on if the peer is soon back."""
        if isinstance(event, PeerDisconnected):
            self._requests.cancel(event.peer)

    async def tick(self) -> None:
        """Ask again for what has stalled, and forget the peers that no longer read."""
        now_s = self.site.world.clock()
        for peer in [peer for peer, read_s in self._read_s.items() if now_s - read_s > READER_IDLE_S]:
            del self._read_s[peer]
            self.site.compaction.pinned.pop(peer, None)
        if (download := self._download) is None:
            return
        self._requests.cancel_stalled(now_s)
        if now_s - download.heard_s > SILENCE_S:
            await self._abandon(download)
        elif download.peer in self.site.gossip.peers_ready:
            await self._ask(download)

    async def _fail(self, peer: str, error: RefusedError) -> None:
        await self.site.report(
            Refused(peer, error.reason, f"no checkpoint can be taken from {peer}: {error}")
        )
        self._failed_s[peer] = self.site.world.clock()
        if self._download is not None and self._download.peer == peer:
            await self._abandon(self._download)

    async def _abandon(self, download: _Download) -> None:
        store = self.site.world.store
        self._download = None
        self._requests.cancel(download.peer)
        if download.signed is not None:
            await self.site.world.aside(store.abandon, download.signed.frame_id)
        store.remove(
            [
                each.signed.frame_id
                for each in store.frames(CHECKPOINT)
                if each.version.incarnation == download.number
            ]
        )


def _body_id(frame_id: str) -> str:
    return MARK.hex() + frame_id[: 2 * len(MARK)]
