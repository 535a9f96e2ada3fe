"""Sends and receives on the control and bulk connections (*lanes*) with every peer: greetings, payloads, receipts and
keep-alives.

`channels` decides which pair of connections carries the session, and `wire` defines the headers. This module does the
I/O, on sockets that `zeromq` opens for the listening address, and `dialling` for each outgoing connection.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import hashlib
import os
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import cast

import zmq
import zmq.asyncio
from zmq.utils import z85

from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.transport import tcp, wire
from p2pcodistill.core.transport.bandwidth import Lane, LinkEstimate
from p2pcodistill.core.transport.base import (
    Closed,
    Opened,
    Received,
    RefusalCause,
    Rejected,
    Traffic,
    UnknownKey,
    check_payload,
)
from p2pcodistill.core.transport.bottleneck import LONG_ROUND_TRIP_S
from p2pcodistill.core.transport.channels import Channel, Drop, PeerChannels, Pick, Step
from p2pcodistill.core.transport.inbox import ReceiveQueue
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.core.transport.receipts import RECEIPT_INTERVAL_S
from p2pcodistill.core.transport.refusals import RefusalLog
from p2pcodistill.core.transport.sockets import (
    MAX_QUEUED_SENDS,
    ConnectionHandle,
    cut_connection,
    descriptor_of,
    send_now,
)
from p2pcodistill.core.transport.splicing.cells import Cell, CellHandler, decode_cell, encode_cell
from p2pcodistill.core.transport.streams import MAX_STREAMS, Streams
from p2pcodistill.errors import FloodedError, MalformedError, RefusedError, RevokedError

FRAME_ENVELOPE_BYTES = 42
"""What CURVE and ZMTP add to each part of a message (7 less for one below 256 bytes)."""
MAX_HEADERS_PER_S = 100.0
MAX_BURST_HEADERS = 1000.0
"""Limits on messages that carry nothing. An honest peer only sends receipts, and an occasional sign of life."""
LEAVE_WITHIN_S = 2.0
"""How long a peer may take to read the last message, and to leave, when it is denied or this site closes."""
MAX_BURST = 16
MAX_BURST_BYTES = 1 << 20
"""What is read in one go, in messages and in bytes: other sockets, which may have control messages, need their turn."""
_MIN_VIEW_BYTES = 32 << 10
_MAX_FORMER_ROUTES = 4096
_RUN_TAG_BYTES = 3
CHECK_RUN = "--check peers"
"""The run of a process that only checks the links; no real one can have this name."""


def _tag_of(run: str) -> bytes:
    """How the session ids of the processes of `run` begin."""
    return hashlib.sha256(run.encode()).digest()[:_RUN_TAG_BYTES] if run else b""


class Lanes:
    """The channels with `peers` (name -> keys). Messages for the node go to `inbox`, and refused ones to `refusals`.

    Must be used within one event loop. Messages from `denied` peers are ignored. `run` is the name of the run: a process
    of a peer that belongs to another one does not replace the peer's present one.
    """

    def __init__(
        self,
        identity: Identity,
        peers: Mapping[str, PublicIdentity],
        inbox: ReceiveQueue,
        refusals: RefusalLog,
        *,
        denied: Collection[str],
        run: str = "",
        relays: Collection[str] = (),
    ) -> None:
        """A *circuit* is an encrypted connection with another member through a relay. Its bytes count as traffic with
        that member, and not with the `relays`."""
        self._relays = relays
        self.cell_handler: CellHandler | None = None
        self.max_streams = MAX_STREAMS
        self.wants_streams = {name: asyncio.Event() for name in peers}
        """Set when a channel that this side has dialled may lack streams."""
        self._own_key = identity.public.curve_key
        tag, self._check_tag = _tag_of(run), _tag_of(CHECK_RUN)
        self.peers = {
            name: PeerChannels(name, picks=self._own_key < keys.curve_key, run=tag)
            for name, keys in peers.items()
        }
        self.denied = set(denied)
        self.is_closing = False
        """Once this is set, no channel begins."""
        self._names = {z85.encode(keys.curve_key): name for name, keys in peers.items()}
        self._inbox, self._refusals = inbox, refusals
        self._links = {name: LinkEstimate() for name in peers}
        self._session = tag + os.urandom(wire.ID_BYTES - len(tag))
        self._accepted: dict[bytes, tuple[Channel, int]] = {}
        self._former_routes: deque[bytes] = deque(maxlen=_MAX_FORMER_ROUTES)
        self._turned_away_s: dict[str, float] = {}  # when a key was first heard after it was denied
        self._dialled: dict[Channel, asyncio.Event] = {}
        self._num_sent: Counter[str] = Counter()
        self._num_received: Counter[str] = Counter()
        self._headers = {name: TokenBucket(MAX_HEADERS_PER_S, MAX_BURST_HEADERS) for name in peers}

    def rekey(self, peer: str, public: PublicIdentity) -> None:
        """`peer`, which has no channel, has new keys from now on. Connections made with the old ones are ignored."""
        self._names = {user_id: name for user_id, name in self._names.items() if name != peer}
        self._names[z85.encode(public.curve_key)] = peer
        self.peers[peer].picks = self._own_key < public.curve_key

    def name_of(self, user_id: bytes) -> str | None:
        """The peer with this key, as ZAP and the metadata of frames spell it."""
        return self._names.get(user_id)

    def traffic_of(self, peer: str) -> Traffic:
        """The bytes moved between this site and `peer` so far, without those of its checks of the link."""
        channel, link = self.peers[peer].in_use, self._links[peer]
        streams = channel.streams if channel else Streams(link)
        return Traffic(
            self._num_sent[peer],
            self._num_received[peer],
            streams.num_unconfirmed_bytes,
            link.rate_bytes_per_s,
            link.round_trip_s,
            link.goodput.bytes_per_s,
            len(streams.by_number),
            streams.bottleneck,
        )

    def _is_check(self, session: bytes | None) -> bool:
        return session is not None and session.startswith(self._check_tag)

    def refuse(
        self, peer: str | None, reason: str, why: str, cause: RefusalCause | UnknownKey | None = None
    ) -> None:
        """Report something that was refused."""
        self._refusals.note(peer, reason, why, self._now_s(), cause)

    # --- what arrives ------------------------------------------------------------------------------------------------

    def dial(self, peer: str, channel_id: bytes | None = None) -> tuple[Channel, asyncio.Event]:
        """Begin a channel whose connections this side makes. The event is set once the channel has been dropped."""
        channel = self._make_channel(peer, channel_id or os.urandom(wire.ID_BYTES), dialled=True)
        over = self._dialled[channel] = asyncio.Event()
        self.peers[peer].add(channel)
        return channel, over

    async def read_dialled(self, channel: Channel, number: int, dealer: zmq.asyncio.Socket) -> None:
        """Take what arrives on a connection that this side has made, until cancelled."""
        await _keep_reading(
            dealer,
            self._inbox,
            functools.partial(self._hear_dialled, channel, number, ConnectionHandle(dealer)),
        )

    async def read_accepted(self, router: zmq.asyncio.Socket) -> None:
        """Take what arrives at the address that is listened on, until cancelled."""
        await _keep_reading(
            router,
            self._inbox,
            lambda frames: self._hear_accepted(ConnectionHandle(router, (frames[0].bytes,)), frames[1:]),
        )

    def _hear_dialled(
        self, channel: Channel, number: int, route: ConnectionHandle, frames: list[zmq.Frame]
    ) -> None:
        if not self._is_check(channel.session):
            self._num_received[channel.peer] += _size_bytes(frames) + FRAME_ENVELOPE_BYTES * len(frames)
        if number <= Lane.BULK or number in channel.routes:
            self._on_message(channel, number, frames)
        elif self._decode_header(channel.peer, frames) == wire.StreamJoin(number, channel.id):
            self._add_stream(channel, number, route, frames[0])
        else:
            self._count_header(channel.peer)

    def _hear_accepted(self, route: ConnectionHandle, frames: list[zmq.Frame]) -> None:
        # The key that was admitted identifies the peer, whatever the routing id and the message say.
        user_id = cast(str, frames[0].get("User-Id"))
        peer = self._names.get(user_id.encode())
        if peer is None:  # it was admitted with a key that has since been replaced
            self._turn_away(user_id, route, frames[0])
            return
        routing_id = route.prefix[0]
        known = self._accepted.get(routing_id)
        if known is not None and known[0].peer != peer:  # anybody may take a routing id that is free again
            self.lose(known[0], f"the connection with {known[0].peer} broke")
            known = None
        # Ballast may still arrive when the check has said goodbye on the other lane.
        if not self._is_check(self.peers[peer].session if known is None else known[0].session):
            self._num_received[peer] += _size_bytes(frames) + FRAME_ENVELOPE_BYTES * len(frames)
        if known is not None:
            self._on_message(*known, frames)
            return
        if self.is_closing:
            return
        if peer in self.denied:  # on a connection that was admitted before
            if routing_id not in self._former_routes:
                self.refuse(peer, RevokedError.reason, revoked(peer))
            self._turn_away(user_id, route, frames[0])
            return
        header = self._decode_header(peer, frames)
        if isinstance(header, wire.Greeting):
            self._turned_away_s.pop(user_id, None)
            self._on_new_lane(peer, route, header, frames[0])
        elif isinstance(header, wire.StreamJoin):
            self._on_join(peer, route, header, frames[0])
        elif routing_id in self._former_routes:
            send_now(route, [wire.BYE])
        elif header is not None:
            self.refuse(peer, MalformedError.reason, f"{peer} sent a message before its greeting")
        else:  # perhaps a greeting of another release: let it see which one this is, and expect no other from it
            self._former_routes.append(routing_id)
            send_now(route, [wire.encode_greeting(wire.Greeting(Lane.CONTROL, self._session, self._session))])
            send_now(route, [wire.BYE])

    def _turn_away(self, user_id: str, route: ConnectionHandle, frame: zmq.Frame) -> None:
        """A message came on a connection that was admitted before its key was denied."""
        now_s = self._now_s()
        if now_s - self._turned_away_s.setdefault(user_id, now_s) < LEAVE_WITHIN_S:
            send_now(route, [wire.BYE])
        else:
            cut_connection(frame)

    def _on_new_lane(
        self, peer: str, route: ConnectionHandle, greeting: wire.Greeting, frame: zmq.Frame
    ) -> None:
        """A connection's greeting: it becomes a lane of a new channel, or of the channel that its other lane has begun."""
        channels = self.peers[peer]
        same_dial = (c for c in channels.channels if not c.dialled and c.id == greeting.channel_id)
        channel = next(same_dial, None)
        if channel is None:
            channel = self._make_channel(peer, greeting.channel_id, dialled=False)
            channels.add(channel)
        elif greeting.lane in channel.routes:
            self.refuse(peer, MalformedError.reason, f"{peer} greeted twice on one lane")
            return
        channel.routes[greeting.lane] = route
        self._accepted[route.prefix[0]] = (channel, greeting.lane)
        _note_connection(channel, greeting.lane, frame)
        steps = channels.greet(channel, greeting.lane, greeting.session)
        if channel in channels.channels:
            self.greet(channel, greeting.lane)  # before the steps: they may pick this channel
        self.take(steps)

    def _on_join(self, peer: str, route: ConnectionHandle, join: wire.StreamJoin, frame: zmq.Frame) -> None:
        """A connection's first message: it is a further stream of the channel in use."""
        channel = self.peers[peer].in_use
        if channel is None or channel.dialled or channel.id != join.channel_id:
            self._count_header(peer)  # its channel has ended meanwhile
        elif join.stream in channel.routes or join.stream > (channel.streams.max_streams or 1):
            self.refuse(peer, MalformedError.reason, f"{peer} opened stream {join.stream} out of place")
        else:
            self._accepted[route.prefix[0]] = (channel, join.stream)
            self._add_stream(channel, join.stream, route, frame)
            self.put(channel, join.stream, [wire.encode_join(join)])

    def _add_stream(self, channel: Channel, number: int, route: ConnectionHandle, frame: zmq.Frame) -> None:
        channel.routes[number] = route
        channel.streams.add(number)
        _note_connection(channel, number, frame)

    def _on_message(self, channel: Channel, number: int, frames: list[zmq.Frame]) -> None:
        lane = Lane(min(number, Lane.BULK))
        channels = self.peers[channel.peer]
        channel.heard_s = self._now_s()
        header = self._decode_header(channel.peer, frames)
        if header not in (None, wire.HeaderKind.DATA, wire.HeaderKind.CELL) and not isinstance(
            header, wire.StreamReceipt
        ):
            self._count_header(channel.peer)
        channel.has_heard_goodbye |= header is wire.HeaderKind.BYE
        channel.was_turned_away |= header is wire.HeaderKind.BYE and not channel.greeted
        match header:
            case wire.HeaderKind.DATA:
                if lane is Lane.BULK:
                    channel.streams.by_number[number].receipts.receive(_size_bytes(frames[1:]))
                    self._send_receipt(channel, number)
                self._on_payload(channel, lane, frames[1:])
            case wire.HeaderKind.CELL:
                self._on_cell(channel, lane, frames[1:])
            case wire.HeaderKind.KEEP if len(frames) == len(wire.OFFER) and frames[1].buffer == wire.OFFER[1]:
                if self.cell_handler is not None and channel is channels.in_use:
                    self.cell_handler.on_cell_offer(channel.peer)
            case wire.HeaderKind.KEEP if len(frames) == 2 and (
                counts := wire.decode_streams(frames[1].buffer)
            ):
                self._on_streams(channel, *counts)
            case wire.StreamReceipt():
                self._on_receipt(channel, header)
            case wire.HeaderKind.PICK:
                self.take(channels.follow(channel))
            case wire.HeaderKind.BYE if lane is Lane.CONTROL:
                self.lose(channel, f"{channel.peer} closed the connection")
            case wire.HeaderKind.BYE:  # it may have overtaken last words on the control lane
                channel.broken = channel.broken or f"{channel.peer} closed the connection"
            case wire.Greeting() if channel.dialled and (header.lane, header.channel_id) == (
                number,
                channel.id,
            ):
                _note_connection(channel, lane, frames[0])
                if lane is Lane.CONTROL:
                    channel.streams.greeting_round_trip_s = channel.heard_s - channel.greeted_s
                    self._tell_streams(channel)
                self.take(channels.greet(channel, lane, header.session))
            case wire.Greeting() | wire.StreamJoin():
                self.refuse(channel.peer, MalformedError.reason, f"{channel.peer} greeted out of place")
            case _:
                pass  # a sign of life, or refused already

    def _on_payload(self, channel: Channel, lane: Lane, parts: list[zmq.Frame]) -> None:
        try:
            check_payload(lane, [len(part) for part in parts])
        except RefusedError as error:
            self.refuse(channel.peer, error.reason, f"{channel.peer} sent {error}")
            return
        if channel is self.peers[channel.peer].in_use:  # else it is late: its session is over
            self._inbox.put(Received(channel.peer, lane, tuple(_content_of(lane, part) for part in parts)))

    def _on_cell(self, channel: Channel, lane: Lane, parts: list[zmq.Frame]) -> None:
        peer = channel.peer
        if channel is not self.peers[peer].in_use:
            return
        try:
            if self.cell_handler is None:
                raise MalformedError("a cell, but is no relay here")
            cell = decode_cell(lane, [_content_of(lane, part) for part in parts])
            self._discount(self._num_received, channel, cell)
            if not self.cell_handler.hear(peer, cell) and not cell.data:
                self._count_header(peer)
        except RefusedError as error:
            self.refuse(peer, error.reason, f"{peer} sent {error}")

    def _discount(self, counts: Counter[str], channel: Channel, cell: Cell) -> None:
        if channel.peer in self._relays and not self._is_check(channel.session):
            counts[channel.peer] -= len(cell.data)

    def _on_streams(self, channel: Channel, max_streams: int, num_wanted: int) -> None:
        streams = channel.streams
        if streams.max_streams is None and not channel.dialled:  # this answers our greeting
            streams.greeting_round_trip_s = channel.heard_s - channel.greeted_s
            self._tell_streams(channel)
        streams.max_streams = min(max_streams, self.max_streams)
        streams.want(num_wanted)
        self.wants_streams[channel.peer].set()

    def _on_receipt(self, channel: Channel, receipt: wire.StreamReceipt) -> None:
        try:
            if channel.streams.acknowledge(receipt.stream, receipt.num_bytes, self._now_s()):
                self._observe_streams(channel)
            else:
                self._count_header(channel.peer)
        except MalformedError as error:
            self.refuse(channel.peer, error.reason, f"{channel.peer} sent {error}")

    def _observe_streams(self, channel: Channel) -> None:
        streams = channel.streams
        if self._now_s() - streams.observed_s < RECEIPT_INTERVAL_S:
            return
        num_wanted = streams.num_wanted
        states = [tcp.read_state(each.descriptor) for each in streams.by_number.values() if each.descriptor]
        streams.observe([state for state in states if state is not None], self._now_s())
        if streams.num_wanted > num_wanted:
            self._tell_streams(channel)
            self.wants_streams[channel.peer].set()

    def _count_header(self, peer: str) -> None:
        """`peer` sent a message that carries nothing. Too many are only reported, which leads to the peer's quarantine, as
        libzmq cannot stop reading from a single connection of a ROUTER."""
        if not self._headers[peer].take(self._now_s()):
            why = f"{peer} sends more than {MAX_HEADERS_PER_S:.0f} messages a second that carry nothing"
            self.refuse(peer, FloodedError.reason, why)

    def _decode_header(self, peer: str, frames: list[zmq.Frame]) -> wire.Header | None:
        """The header, or None if it was refused."""
        try:
            return wire.decode_header(bytes(frames[0].buffer[: wire.MAX_HEADER_BYTES + 1]))
        except RefusedError as error:
            self.refuse(peer, error.reason, f"{peer} sent {error}")
            return None

    # --- what leaves -------------------------------------------------------------------------------------------------

    def put(self, channel: Channel, number: int, frames: Sequence[bytes | zmq.Frame]) -> bool:
        """Queue a message on a lane or further stream of `channel`; False if that is not there or its queue is full."""
        if number not in channel.routes or channel.broken:
            return False
        failure = send_now(channel.routes[number], frames)
        if failure is None and not self._is_check(channel.session):
            self._num_sent[channel.peer] += sum(map(len, frames)) + FRAME_ENVELOPE_BYTES * len(frames)
        elif failure == errno.EHOSTUNREACH:
            channel.broken = channel.broken or f"the connection with {channel.peer} broke"
        return failure is None

    def put_payload(self, channel: Channel, lane: Lane, payload: Sequence[bytes]) -> bool:
        """Queue a payload. False if there is no room for it; for a control payload that ends the channel."""
        if lane is Lane.BULK:
            return self._put_bulk(channel, payload)
        is_sent = self.put(channel, lane, [wire.DATA, *payload])
        if not is_sent:
            channel.broken = channel.broken or f"{channel.peer} does not read what it is sent"
        return is_sent

    def _put_bulk(self, channel: Channel, payload: Sequence[bytes]) -> bool:
        num_bytes = sum(map(len, payload))
        number = channel.streams.choose(num_bytes)
        if len(channel.queued) >= MAX_QUEUED_SENDS:  # libzmq's own limit is for each stream
            channel.queued = [tracker for tracker in channel.queued if not tracker.done]
        if number is None or len(channel.queued) >= MAX_QUEUED_SENDS:
            return False
        data = zmq.Frame(payload[-1], track=True)
        is_sent = self.put(channel, number, [wire.DATA, *payload[:-1], data])
        if is_sent:
            channel.queued.append(data.tracker)
            channel.streams.send(number, num_bytes, self._now_s())
        return is_sent

    def _tell_streams(self, channel: Channel) -> None:
        self.put(channel, Lane.CONTROL, wire.encode_streams(self.max_streams, channel.streams.num_wanted))

    def offer_cells(self, peer: str) -> None:
        """Notify `peer` that this side accepts its *cells*, the messages of connections through a relay. Not every side
        does: a process that only checks the links is no relay, and a member only uses the relays in its own
        configuration."""
        if (channel := self.peers[peer].in_use) is not None:
            self.put(channel, Lane.CONTROL, wire.OFFER)

    def put_cell(self, peer: str, cell: Cell) -> bool:
        """Queue a cell. False if there is no session or no room for it; on the control lane, that ends the channel."""
        if (channel := self.peers[peer].in_use) is None:
            return False
        is_sent = self.put(channel, cell.carrier, [wire.CELL, *encode_cell(cell)])
        if is_sent:
            self._discount(self._num_sent, channel, cell)
        elif cell.carrier is Lane.CONTROL:
            channel.broken = channel.broken or f"{peer} does not read what it is sent"
        return is_sent

    def greet(self, channel: Channel, lane: Lane) -> None:
        """Send the first message on a lane."""
        if lane is Lane.CONTROL:
            channel.greeted_s = self._now_s()
        self.put(channel, lane, [wire.encode_greeting(wire.Greeting(lane, self._session, channel.id))])

    def keep_alive(self, *, on_bulk: bool) -> None:
        """Send a sign of life on every control lane, and if `on_bulk`, on all other connections."""
        for channels in self.peers.values():
            for channel in channels.channels:
                for number in channel.routes if on_bulk else [Lane.CONTROL]:
                    self.put(channel, number, [wire.KEEP])

    def lose(self, channel: Channel, why: str) -> None:
        """`channel` is gone or given up."""
        self.take(self.peers[channel.peer].lose(channel, why))

    def take(self, steps: Iterable[Step]) -> None:
        """Carry out what `PeerChannels` decided."""
        handler, begun = self.cell_handler, []
        for step in steps:
            match step:
                case Pick(channel):
                    if not all(self.put(channel, lane, [wire.PICK]) for lane in Lane):
                        channel.broken = channel.broken or f"{channel.peer} does not read what it is sent"
                case Drop(channel):
                    self.say_bye(channel)
                    if channel.dialled:
                        self._dialled.pop(channel).set()
                    for routing_id in (i for route in channel.routes.values() for i in route.prefix):
                        self._accepted.pop(routing_id, None)
                        self._former_routes.append(routing_id)
                case Rejected(peer, reason, why):
                    self.refuse(peer, reason, why)
                case Opened(peer) if handler is not None and (in_use := self.peers[peer].in_use):
                    self._inbox.put(Opened(peer, handler.relay_of(peer, in_use.id)))
                    begun.append(peer)
                case _:
                    self._inbox.put(step)
                    if handler is not None and isinstance(step, Closed):
                        handler.end(step.peer)
        for peer in begun:  # behind the pick
            assert handler is not None
            handler.begin(peer)

    def _send_receipt(self, channel: Channel, number: int) -> None:
        """Acknowledge what has arrived on a stream, now or soon."""
        stream = channel.streams.by_number[number]
        if stream.receipt_is_due or channel not in self.peers[channel.peer].channels:
            return
        wait_s = stream.receipts.wait_s(self._now_s())
        if wait_s == 0.0:
            receipt = wire.encode_receipt(wire.StreamReceipt(stream.receipts.num_bytes, number))
            if self.put(channel, Lane.CONTROL, [receipt]):
                stream.receipts.tell(self._now_s())
                return
            wait_s = RECEIPT_INTERVAL_S  # there was no room for it
        if wait_s is not None:
            stream.receipt_is_due = True
            asyncio.get_running_loop().call_later(wait_s, self._send_due_receipt, channel, number)

    def _send_due_receipt(self, channel: Channel, number: int) -> None:
        channel.streams.by_number[number].receipt_is_due = False
        self._send_receipt(channel, number)

    def _make_channel(self, peer: str, channel_id: bytes, *, dialled: bool) -> Channel:
        return Channel(peer, channel_id, dialled, heard_s=self._now_s(), streams=Streams(self._links[peer]))

    def say_bye(self, channel: Channel) -> None:
        """Say goodbye behind the last control payload: on the bulk lane it would overtake that."""
        self.put(channel, Lane.CONTROL if Lane.CONTROL in channel.routes else Lane.BULK, [wire.BYE])

    @staticmethod
    def _now_s() -> float:
        return asyncio.get_running_loop().time()


def revoked(peer: str) -> str:
    """Why a peer is not listened to: its key was taken off the list, or is not on it yet."""
    return f"the key of {peer} is revoked here"


def _note_connection(channel: Channel, number: int, frame: zmq.Frame) -> None:
    """The first `frame` on a connection gives its descriptor. Bulk on a long link gets BBR."""
    if number == Lane.CONTROL:
        return
    descriptor = channel.streams.by_number[number].descriptor = descriptor_of(frame)
    tcp.prefer_bbr(descriptor, LONG_ROUND_TRIP_S)


async def _keep_reading(
    source: zmq.asyncio.Socket, inbox: ReceiveQueue, hear: Callable[[list[zmq.Frame]], None]
) -> None:
    """Wait for a message, and take those with it that have arrived by then, while the inbox has room."""
    while True:
        await inbox.room()
        hear(await source.recv_multipart(copy=False))
        num_bytes = 0
        for _ in range(MAX_BURST):
            try:  # with DONTWAIT, pyzmq returns a future that is already done
                frames = await source.recv_multipart(zmq.DONTWAIT, copy=False)
            except zmq.Again:
                break
            hear(frames)
            num_bytes += _size_bytes(frames)
            if num_bytes >= MAX_BURST_BYTES or inbox.full:
                break
        await asyncio.sleep(0)  # receiving what is already there never yields; others need a turn


def _content_of(lane: Lane, frame: zmq.Frame) -> bytes:
    """The content of a part. Large parts on the bulk lane are not copied: hashing and writing only need a view."""
    if lane is Lane.CONTROL or len(frame) < _MIN_VIEW_BYTES:
        return frame.bytes
    return cast(bytes, frame.buffer.toreadonly())


def _size_bytes(frames: Iterable[zmq.Frame]) -> int:
    """The size of all these parts."""
    return sum(map(len, frames))
