"""The node service that transfers a checkpoint of the sum of sparse steps to a member whose logs have gaps.

While the ranks request one, the node queries its neighbours. Those with `serves_checkpoints` reply with the steps that
theirs covers. The node downloads one, frame by frame, into its store, beside the site's own. The ranks check its content
before they store it.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgpack

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.checkpoint.fragments import MAX_FRAGMENTS
from p2pcodistill.core.checkpoint.log import CHECKPOINT, FETCHED, LogCoverage
from p2pcodistill.core.checkpoint.manifest import (
    FramePart,
    Manifest,
    SignedManifest,
    codec_words,
    digest_chunk,
)
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES, PieceRequests
from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece
from p2pcodistill.core.gossip.serving import READER_IDLE_S
from p2pcodistill.core.group.link_messages import CheckpointWanted, RankMessage
from p2pcodistill.core.node.compaction import in_checkpoint
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.runfolder import FULL_DISK, is_full_disk
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import PeerDisconnected, Refused, SumFetched, SumServed
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.errors import ChecksumError, MalformedError, NoRoomError, OversizedError, RefusedError
from p2pcodistill.federated.global_model.config import GlobalModelConfig

MARK = b"sum-of-all-steps"
"""Messages begin with this. The id of a body is this, followed by half the id of a frame."""
PATIENCE_S = 10.0
"""After so long, a checkpoint will do that only closes some gaps. Without any, the user is notified."""
SILENCE_S = 120.0
"""Another peer is tried if a connected one is silent for so long. A peer whose checkpoint is refused rests as long."""
MAX_QUESTIONS_PER_S = 5.0
"""Of one peer, beyond those for one checkpoint. The answers are larger, and do not wait for the caps on uploads."""
_TURN_S = 2.0
"""A peer whose checkpoint is gone rests for so long, which gives the others a turn."""
_MAX_FRAMES = MAX_FRAGMENTS + 2
_BODY_ID = re.compile(MARK.hex() + "[0-9a-f]{32}")
_MAX_PIECES = 1 << 20


@dataclass(slots=True)
class _Upload:
    """The `frames` of a checkpoint by the ids of their bodies, which have the steps of these `origins`."""

    frames: dict[str, SignedManifest]
    origins: Collection[str]
    read_s: float


@dataclass(slots=True)
class _Download:
    """The `bodies` of a checkpoint of `peer`, which gets this `number` here."""

    peer: str
    bodies: list[str]
    number: int
    begun_s: float
    heard_s: float
    asked_s: float = -math.inf  # for the manifest
    position: int = 0
    signed: SignedManifest | None = None
    missing: dict[int, None] = field(default_factory=dict)
    num_bytes: int = 0

    @property
    def body_id(self) -> str:
        return self.bodies[self.position]


class SparseSumService(Service[NodeConfig, SiteState]):
    """A site that `serves` sends its checkpoint to any member that requests it, and that is allowed to have all steps in
    it."""

    def __init__(self, *, serves: bool) -> None:
        self._serves = serves
        self._uploads: dict[str, _Upload] = {}
        self._questions = defaultdict[str, TokenBucket](lambda: TokenBucket(MAX_QUESTIONS_PER_S, _MAX_FRAMES))
        self._needed: LogCoverage | None = None
        self._wanted_s = -math.inf
        self._waiting_s = 0.0
        self._has_warned = False
        self._download: _Download | None = None
        self._requests = PieceRequests()
        self._silence_s = SILENCE_S
        self._rests_until_s: dict[str, float] = {}
        self._source: str | None = None  # of the last checkpoint
        self._source_number = 0

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> SparseSumService | None:
        """See `ServiceFactory`."""
        return cls.of_table(config.global_model) if config.trains else None

    @classmethod
    def of_table(cls, table: GlobalModelConfig | None) -> SparseSumService | None:
        """The service of a member with this `table`, if it needs one."""
        return None if table is None or table.density is None else cls(serves=table.serves_checkpoints)

    async def on_peer_message(
        self, peer: str, message: ServiceMessage | ServicePiece
    ) -> list[gossip.ProtocolEvent] | None:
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
            return [gossip.TransportRefused(peer, error.reason)] if isinstance(error, MalformedError) else []
        except OSError as error:
            await self._fail(peer, NoRoomError(FULL_DISK if is_full_disk(error) else str(error)))
        return []

    async def _hear(self, peer: str, data: bytes) -> None:
        try:
            message = msgpack.unpackb(data, max_array_len=_MAX_FRAMES + 2, max_map_len=0, max_ext_len=0)
        except ValueError, msgpack.UnpackException:
            message = None
        match message:
            case ["ask" | "describe", *_] if not self._questions[peer].take(self.site.world.clock()):
                pass
            case ["ask"]:
                if (upload := self._newest_for(peer)) and (reach := self.site.compaction.index):
                    await self._send(peer, "have", reach.encode(), *upload.frames)
            case ["describe", body_id] if _is_body_id(body_id):
                signed = await self._grant(peer, body_id)
                await self._send(peer, "manifest", body_id, b"" if signed is None else signed.body)
            case ["want", body_id, index] if (
                _is_body_id(body_id) and type(index) is int and 0 <= index < _MAX_PIECES
            ):
                read = self._read_piece if await self._grant(peer, body_id) else _read_nothing
                self.site.uploads.serve(peer, body_id, index, read)
            case ["done"]:
                self._release(peer)
            case ["have", bytes(index), *bodies] if bodies and all(map(_is_body_id, bodies)):
                await self._consider(peer, LogCoverage.decode(index), bodies)
            case ["manifest", str(body_id), bytes(manifest)]:
                await self._begin_frame(peer, body_id, manifest)
            case _:
                raise MalformedError("its message cannot be read")

    async def _send(self, peer: str, *fields: object) -> None:
        await self.site.perform(send(peer, ServiceMessage(MARK + msgpack.packb(fields))))

    # --- serving -----------------------------------------------------------------------------------------------------

    def _newest_for(self, peer: str) -> _Upload | None:
        index = self.site.compaction.index
        if index is None or not self._may_have(peer, index.steps):
            return None
        world = self.site.world
        frames = {_body_id(each.signed.frame_id): each.signed for each in world.store.chain(CHECKPOINT)}
        return _Upload(frames, index.steps, world.clock())

    def _may_have(self, peer: str, origins: Collection[str]) -> bool:
        return self._serves and all(self.site.gossip.may_pass_on(origin, peer) for origin in origins)

    async def _grant(self, peer: str, body_id: str) -> SignedManifest | None:
        """The frame, if the peer gets it. Its first request is recorded, and pins the checkpoint, which may take longer to
        travel than newer ones take to come."""
        upload = self._uploads.get(peer)
        if upload is None or body_id not in upload.frames:
            upload = self._newest_for(peer)
            if upload is None or body_id not in upload.frames:
                return None
            self._uploads[peer] = upload
            await self.site.report(SumServed(peer, sum(each.num_bytes for each in upload.frames.values())))
            self._release(peer)
        if peer not in self.site.compaction.pinned:
            self.site.compaction.pinned[peer] = [each.frame_id for each in upload.frames.values()]
        upload.read_s = self.site.world.clock()
        return upload.frames[body_id] if self._may_have(peer, upload.origins) else None

    def _release(self, peer: str) -> None:
        self.site.compaction.pinned.pop(peer, None)

    def _read_piece(self, body_id: str, index: int) -> bytes:
        for upload in self._uploads.values():
            with contextlib.suppress(KeyError, OSError):
                frame_id = upload.frames[body_id].frame_id
                return self.site.world.store.read_chunk(frame_id, index, verify=True) or b""
        return b""

    # --- fetching ----------------------------------------------------------------------------------------------------

    async def on_rank_message(self, message: RankMessage) -> None:
        """Ask the neighbours whose steps are sparse, unless a checkpoint is on its way."""
        if not isinstance(message, CheckpointWanted):
            return
        site = self.site
        now_s = site.world.clock()
        if now_s - self._wanted_s > PATIENCE_S or self._is_arriving(now_s):
            self._waiting_s = now_s
            self._has_warned = False
        self._wanted_s = now_s
        with contextlib.suppress(MalformedError):
            self._needed = LogCoverage.decode(message.index)
        if not site.compaction.offers_all:  # the logs may do, once the ranks see all of them
            site.compaction.offers_all = True
            await site.offer_checkpoint(FETCHED)
            return
        if self._source is not None and site.compaction.index_of(FETCHED) is None:
            if site.compaction.number < self._source_number:  # the ranks have refused it
                self._rests_until_s[self._source] = now_s + SILENCE_S
            self._source = None
        for peer in () if self._is_arriving(now_s) else site.gossip.peers_ready:
            if any(each.log_length for each in site.world.store.chain(peer)[-1:]):
                await self._send(peer, "ask")
        if now_s - self._waiting_s > 2 * PATIENCE_S and not self._has_warned:
            self._has_warned = True
            away = sorted(
                {*(self._needed.steps if self._needed else ())} - {site.role.name, *site.gossip.peers_ready}
            )
            advice = (
                "ask a neighbour that has them to run its node, with global_model.serves_checkpoints = true"
            )
            if away:
                advice = (
                    f"{', '.join(away)} has to come back or be `retired`, unless a neighbour serves its steps"
                )
            warning = f"this site lacks steps that have been pruned, and waits for a checkpoint that has them: {advice}"
            await site.report(WorkerWarned(warning))

    def _is_arriving(self, now_s: float) -> bool:
        """Whether a download is worth waiting for. Another peer's checkpoint would begin from nothing, so an outage may last
        as long as the download has taken."""
        if (download := self._download) is None:
            return False
        least_s = self._silence_s if download.peer in self.site.gossip.peers_ready else PATIENCE_S
        return now_s - download.heard_s <= max(least_s, download.heard_s - download.begun_s)

    async def _consider(self, peer: str, index: LogCoverage, bodies: list[str]) -> None:
        now_s = self.site.world.clock()
        if self._needed is None or self._is_arriving(now_s) or now_s - self._wanted_s > PATIENCE_S:
            return
        stalled = self._download
        if now_s < self._rests_until_s.get(peer, -math.inf) or (stalled and stalled.peer == peer):
            return
        num_met = index.num_met(self._needed)
        held = self.site.compaction.index_of(FETCHED)
        if num_met <= (0 if held is None else held.num_met(self._needed)):
            return
        if num_met == len(self._needed.steps) or now_s - self._waiting_s > PATIENCE_S:
            if stalled is not None:
                self._silence_s *= 2  # this site's own link may be the slow one
                await self._abandon(stalled)
            self._download = _Download(peer, bodies, self.site.compaction.next_number(), now_s, now_s)
            await self._ask(self._download)

    async def _ask(self, download: _Download) -> None:
        now_s = self.site.world.clock()
        if download.signed is None:
            if now_s - download.asked_s >= PATIENCE_S:
                download.asked_s = now_s
                await self._send(download.peer, "describe", download.body_id)
            return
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
        part = FramePart.RECORD if download.position + 1 == len(download.bodies) else FramePart.FRAGMENT
        manifest = replace(
            manifest, run=role.run, codec=codec_words(CHECKPOINT, part), chunk_bytes=PIECE_BYTES
        )
        download.signed = world.sign(
            in_checkpoint(manifest, download.number, download.position, FETCHED), role.identity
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
        # A checkpoint that the ranks have stored meanwhile has a higher number, and so supersedes this one.
        if not piece.data or download.number < self.site.compaction.number:
            await self._abandon(download)
            return
        expected = signed.manifest.chunk_range(piece.index)[1], signed.manifest.chunk_digests[piece.index]
        if (len(piece.data), digest_chunk(piece.data)) != expected:
            raise ChecksumError("a piece of it does not match its hash")
        world.store.put_chunk(signed.frame_id, piece.index, piece.data)
        del download.missing[piece.index]
        download.heard_s = world.clock()
        download.num_bytes += len(piece.data)
        if not download.missing:
            await world.aside(world.store.complete, signed.frame_id)
            download.signed = None
            download.asked_s = -math.inf
            download.position += 1
        if download.position < len(download.bodies):
            await self._ask(download)
            return
        self._download = None
        self._needed = None
        self._source = peer
        self._source_number = download.number
        self._silence_s = SILENCE_S
        await self._send(peer, "done")
        await self.site.report(SumFetched(peer, download.num_bytes))
        await self.site.offer_checkpoint(FETCHED)

    async def observe(self, event: Event) -> None:
        """Requests end with their session. The download goes on when the peer is back."""
        if isinstance(event, PeerDisconnected):
            self._requests.cancel(event.peer)

    async def tick(self) -> None:
        """Ask again for what has stalled, and forget the peers that no longer read."""
        now_s = self.site.world.clock()
        for peer in [peer for peer, each in self._uploads.items() if now_s - each.read_s > READER_IDLE_S]:
            del self._uploads[peer]
            self._release(peer)
        if (download := self._download) is None:
            return
        self._requests.cancel_stalled(now_s)
        if download.number < self.site.compaction.number:
            await self._abandon(download)
        elif download.peer in self.site.gossip.peers_ready:
            await self._ask(download)

    async def _fail(self, peer: str, error: RefusedError) -> None:
        await self.site.report(
            Refused(peer, error.reason, f"no checkpoint can be taken from {peer}: {error}")
        )
        if self._download is not None and self._download.peer == peer:
            await self._abandon(self._download)
        self._rests_until_s[peer] = self.site.world.clock() + SILENCE_S

    async def _abandon(self, download: _Download) -> None:
        world = self.site.world
        self._download = None
        self._requests.cancel(download.peer)
        self._rests_until_s[download.peer] = world.clock() + _TURN_S
        if download.signed is not None:
            await world.aside(world.store.abandon, download.signed.frame_id)
        self.site.compaction.discard(download.number)
        if download.peer in self.site.gossip.peers_ready:
            await self._send(download.peer, "done")


def _read_nothing(_body: str, _index: int) -> bytes:
    return b""


def _is_body_id(value: object) -> bool:
    return isinstance(value, str) and _BODY_ID.fullmatch(value) is not None


def _body_id(frame_id: str) -> str:
    return MARK.hex() + frame_id[: 2 * len(MARK)]
