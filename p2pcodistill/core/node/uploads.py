"""Uploads chunks of checkpoints: reads them from the store and passes them to the transport one by one, within the upload
caps, fairly between peers, and as fast as each peer reads.

A peer's request only queues entries, which cost almost nothing. A chunk is read when it is next and the transport has
buffer space for it. So memory is bounded whatever peers request, and a peer that does not read blocks no other. Control
messages never wait, because they do not pass through here.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping
from typing import TypeAlias

from p2pcodistill.core.files import limits as open_files
from p2pcodistill.core.gossip.codec import encode_message, lane_of
from p2pcodistill.core.gossip.messages import Chunk, Gone, ServicePiece
from p2pcodistill.core.node.world import World
from p2pcodistill.core.transport.bandwidth import Goodput
from p2pcodistill.core.transport.refusals import RefusalLog
from p2pcodistill.core.transport.shaper import Shaper, UploadCaps
from p2pcodistill.errors import OversizedError

MAX_REQUESTS = 4096
"""The cap on the waiting requests of one peer: twice a whole window of the smallest chunks."""
RETRY_S = 0.02
"""When to retry a peer after the transport had no room for it, or this process no open files left for its frame."""
MAX_BURST_BYTES = 1 << 20
"""How much to serve before other tasks get a turn."""
CHARGE_INTERVAL_S = 0.1
"""How often control messages are counted towards the caps, at most."""

ReadPiece: TypeAlias = Callable[[str, int], bytes]
"""Gives the data for the id of a service's body, and the index of a piece."""
_Request: TypeAlias = tuple[str, int, ReadPiece | None]


class SentChunks:
    """The chunks that each peer was sent in its current session, and which of them are still in flight.

    `num_bytes_under_way` returns how many bytes of chunk messages a peer has been sent and has not received yet.
    """

    def __init__(self, num_bytes_under_way: Callable[[str], int]) -> None:
        self._num_bytes_under_way = num_bytes_under_way
        self._num_bytes_sent: dict[str, int] = {}
        # By peer, for each of the last chunks: the bytes that were sent up to its end.
        self._sent: dict[str, dict[_Request, int]] = {}

    def add(self, peer: str, request: _Request, num_bytes: int, *, is_empty: bool) -> None:
        """Note that a chunk was just sent, in a message of `num_bytes`. A piece that `is_empty` delivers nothing."""
        self._num_bytes_sent[peer] = self._num_bytes_sent.get(peer, 0) + num_bytes
        sent = self._sent.setdefault(peer, {})
        sent.pop(request, None)
        if not is_empty:
            sent[request] = self._num_bytes_sent[peer]
        if len(sent) > MAX_REQUESTS:
            del sent[next(iter(sent))]

    def was_sent(self, peer: str, request: _Request) -> bool:
        """Whether `peer` was sent this chunk, received or not."""
        return request in self._sent.get(peer, ())

    def is_under_way(self, peer: str, request: _Request) -> bool:
        """Whether `peer` was sent this chunk and has not received it yet."""
        return self.was_sent(peer, request) and self._sent[peer][request] > self._num_bytes_received(peer)

    def received(self) -> Iterator[tuple[str, _Request]]:
        """The chunks that have arrived, as (peer, request)."""
        for peer, sent in self._sent.items():
            num_bytes_received = self._num_bytes_received(peer)
            yield from ((peer, request) for request, end in sent.items() if end <= num_bytes_received)

    def forget(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._num_bytes_sent.pop(peer, None)
        self._sent.pop(peer, None)

    def _num_bytes_received(self, peer: str) -> int:
        return self._num_bytes_sent[peer] - self._num_bytes_under_way(peer)


class Uploads:
    """The chunks that peers have requested and not received yet. All bytes count towards `caps`, but only chunks are
    delayed by them. `through` has the relay of each peer that is reached through one; the caller updates it."""

    def __init__(
        self, world: World, caps: UploadCaps, refusals: RefusalLog, through: Mapping[str, str] | None = None
    ) -> None:
        self._store, self._transport, self._clock = world.store, world.transport, world.clock
        self._bytes_scale, self._refusals = world.bytes_scale, refusals
        self._shaper: Shaper[_Request] = Shaper(caps, max_requests=MAX_REQUESTS, through=through)
        self.asked = asyncio.Event()
        """Set when a peer has asked for something since the last `serve_due`."""
        self._blocked_until_s: dict[str, float] = {}
        self._charged_s = -math.inf
        self._num_bytes_charged: dict[str, int] = {}
        self._last_chunk_bytes: dict[str, int] = {}
        self._waiting_since_s: dict[str, float] = {}
        self._served: dict[str, Goodput] = {}
        self._sent = SentChunks(world.transport.num_bytes_under_way)

    def serve(self, peer: str, frame_id: str, index: int, read: ReadPiece | None = None) -> None:
        """Queue a chunk for `peer`, unless it is queued or on its way already: an impatient peer does not get it twice.

        With `read`, it is a piece of the service's body that has this id. Pieces take turns with chunks."""
        request = (frame_id, index, read)
        if self._sent.is_under_way(peer, request):
            return
        if not self._shaper.num_waiting(peer):
            self._waiting_since_s[peer] = self._clock()
        if not self._shaper.add(peer, request):
            why = f"{peer} asked for more than {MAX_REQUESTS} chunks at once"
            self._refusals.note(peer, OversizedError.reason, why, self._clock())
        self.asked.set()

    def forget(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._shaper.drop(peer)
        self._blocked_until_s.pop(peer, None)
        self._sent.forget(peer)

    def is_asked(self) -> bool:
        """Whether any chunk waits for its turn."""
        return not self._shaper.is_idle

    def num_waiting_bytes(self, peer: str) -> int:
        """About how much `peer` is waiting for, estimated from the size of its last chunk."""
        return self._shaper.num_waiting(peer) * self._last_chunk_bytes.get(peer, 0)

    def served_bytes_per_s(self, peer: str) -> float | None:
        """How fast the chunks for `peer` have recently left, with their wait for caps and other peers; None: none has."""
        return self._served[peer].bytes_per_s if peer in self._served else None

    def delivered(self, origin: str) -> list[tuple[str, str, int]]:
        """The last pieces, and chunks of `origin`, that connected peers have received: (peer, frame id, chunk index)."""
        frame_ids = {stored.signed.frame_id for stored in self._store.frames(origin)}
        return [
            (peer, frame_id, index)
            for peer, (frame_id, index, read) in self._sent.received()
            if read or frame_id in frame_ids
        ]

    def serve_due(self) -> tuple[list[str], float | None]:
        """Send the chunks whose turn it is, up to a burst. Raises OSError if this site's own store cannot be read.

        Returns the frames that turned out to be missing, and the seconds until there may be more to send; None: not before
        somebody asks.
        """
        self.asked.clear()
        now_s, shaper = self._clock(), self._shaper
        self.charge(now_s)
        blocked = self._blocked_until_s = {p: s for p, s in self._blocked_until_s.items() if s > now_s}
        lost: list[str] = []
        num_burst_bytes = 0
        while found := shaper.next(now_s, blocked=blocked):
            num_bytes = self._serve(*found, now_s, lost)
            num_burst_bytes += num_bytes
            if not num_bytes or num_burst_bytes >= MAX_BURST_BYTES:
                return lost, 0.0  # there may be many
        waits_s = [until_s - now_s for until_s in blocked.values()]
        if (wait_s := shaper.wait_s(now_s, blocked=blocked)) is not None:
            waits_s.append(wait_s)
        return lost, min(waits_s) if waits_s else None

    def charge(self, now_s: float) -> None:
        """Count what has been sent besides chunks towards the caps. Call it now and then while no chunks are served."""
        if not self._shaper.is_capped or now_s - self._charged_s < CHARGE_INTERVAL_S:
            return
        self._charged_s = now_s
        for peer, traffic in self._transport.traffic().items():
            if (num_new_bytes := traffic.num_bytes_sent - self._num_bytes_charged.get(peer, 0)) > 0:
                self._spend(peer, num_new_bytes, now_s)

    def _serve(self, peer: str, request: _Request, now_s: float, lost: list[str]) -> int:
        """Serve one request if there is room for it, and return the size of the chunk that was sent."""
        frame_id, index, read = request
        # A peer that asks again may have found the chunk damaged: the disk may have changed it.
        was_sent = self._sent.was_sent(peer, request)
        piece = None if read is None else ServicePiece(frame_id, index, read(frame_id, index))
        try:
            data = piece.data if piece else self._store.read_chunk(frame_id, index, verify=was_sent)
        except OSError as error:
            if not open_files.are_used_up(error.errno):
                raise
            self._blocked_until_s[peer] = now_s + RETRY_S
            return 0
        message = piece or (Gone(frame_id) if data is None else Chunk(frame_id, index, data))
        payload = encode_message(message)
        is_sent = self._transport.send(peer, lane_of(message), payload)
        if data is None:
            self._shaper.finish(peer, request)
            lost.append(frame_id)
            return 0
        if not is_sent:
            self._blocked_until_s[peer] = now_s + RETRY_S
            return 0
        self._shaper.finish(peer, request)
        self._last_chunk_bytes[peer] = len(data) * self._bytes_scale
        num_bytes = len(payload[0]) + self._last_chunk_bytes[peer]
        self._sent.add(peer, request, num_bytes, is_empty=not data)
        self._spend(peer, num_bytes, now_s)
        self._served.setdefault(peer, Goodput()).add(num_bytes, now_s - self._waiting_since_s[peer], now_s)
        self._waiting_since_s[peer] = now_s
        return len(data)

    def _spend(self, peer: str, num_bytes: int, now_s: float) -> None:
        self._num_bytes_charged[peer] = self._num_bytes_charged.get(peer, 0) + num_bytes
        self._shaper.spend(peer, num_bytes, now_s)
