"""Sites that talk over ZeroMQ on loopback, and strangers with raw sockets."""

from __future__ import annotations

import asyncio
import contextlib
import os

import zmq
import zmq.asyncio
from helpers.patience import GENEROUS_S
from zmq.utils import z85

from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.transport import sockets, wire
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import (
    Received,
    TransportEvent,
)
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.sockets import Timing
from p2pcodistill.core.transport.zeromq import ZeroMQTransport

TIMING = Timing(keep_alive_s=0.05, min_redial_s=0.01, max_redial_s=0.05, refusal_interval_s=0.0)
ANYWHERE = "tcp://127.0.0.1:0"
LOW, HIGH = sorted((Identity.generate() for _ in range(2)), key=lambda identity: identity.public.curve_key)


async def open_site(
    transports: list[ZeroMQTransport],
    identity: Identity,
    *,
    timing: Timing = TIMING,
    listen: str = ANYWHERE,
    **peers: PeerEndpoint,
) -> ZeroMQTransport:
    transport = ZeroMQTransport(identity, listen, peers, timing=timing)
    await transport.open()
    transports.append(transport)
    return transport


def reached_at(identity: Identity, transport: ZeroMQTransport) -> PeerEndpoint:
    return PeerEndpoint(identity.public, transport.listen_address)


async def next_event(transport: ZeroMQTransport) -> TransportEvent:
    async with asyncio.timeout(GENEROUS_S):
        return await transport.receive()


async def expect[E](transport: ZeroMQTransport, kind: type[E]) -> E:
    """The next event, which must be of this kind."""
    event = await next_event(transport)
    assert isinstance(event, kind), event
    return event


class Stranger:
    """Raw sockets, one for each lane like a member's, that send a transport whatever they like."""

    def __init__(
        self, identity: Identity | None, address: str, server: PublicIdentity, *, routing_id: bytes = b""
    ) -> None:
        self._context = zmq.asyncio.Context()
        self.lanes = {lane: self._context.socket(zmq.DEALER) for lane in Lane}
        for lane, dealer in self.lanes.items():
            dealer.linger = 0
            dealer.rcvhwm = sockets.MAX_QUEUED_RECEIVES
            if identity is not None:
                dealer.curve_secretkey = z85.encode(identity.curve_secret)
                dealer.curve_publickey = z85.encode(identity.public.curve_key)
                dealer.curve_serverkey = z85.encode(server.curve_key)
            if routing_id:
                dealer.routing_id = routing_id + lane.name.encode()
            dealer.connect(address)

    async def say(self, lane: Lane, *frames: bytes) -> None:
        await self.lanes[lane].send_multipart(frames)

    async def try_to_say(self, lane: Lane, *frames: bytes) -> None:
        """For one whose handshake fails: once libzmq has given the connection up, `say` would wait for ever."""
        with contextlib.suppress(zmq.Again):
            await self.lanes[lane].send_multipart(frames, zmq.DONTWAIT)

    async def hear(self, lane: Lane) -> list[bytes]:
        """The next message that is not a sign of life."""
        async with asyncio.timeout(GENEROUS_S):
            while True:
                frames = await self.lanes[lane].recv_multipart()
                if frames != [wire.KEEP]:
                    return frames

    async def greet(self, *, session: bytes | None = None, channel_id: bytes | None = None) -> wire.Greeting:
        """Greet on both lanes as a member does. Returns the answer on the control lane."""
        session, channel_id = session or os.urandom(wire.ID_BYTES), channel_id or os.urandom(wire.ID_BYTES)
        for lane in Lane:
            await self.say(lane, wire.encode_greeting(wire.Greeting(lane, session, channel_id)))
            answer = wire.decode_header((await self.hear(lane))[0])
            assert isinstance(answer, wire.Greeting)
            assert (answer.lane, answer.channel_id) == (lane, channel_id)
        return answer

    def close(self) -> None:
        self._context.destroy(linger=0)

    def __enter__(self) -> Stranger:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


async def until_received(transport: ZeroMQTransport) -> list[TransportEvent]:
    events = [await next_event(transport)]
    while not isinstance(events[-1], Received):
        events.append(await next_event(transport))
    return events


async def next_of[E](transport: ZeroMQTransport, kind: type[E]) -> E:
    """The next event of this kind, whatever comes before it."""
    while not isinstance(event := await next_event(transport), kind):
        pass
    return event
