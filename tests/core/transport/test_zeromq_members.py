"""Who gets in over ZeroMQ, who is kept out, and who is told."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace

import pytest
import zmq
import zmq.asyncio
from core.transport.zeromq_sites import (
    ANYWHERE,
    HIGH,
    LOW,
    TIMING,
    Stranger,
    expect,
    next_event,
    next_of,
    open_site,
    reached_at,
    until_received,
)
from helpers.patience import GENEROUS_S
from zmq.utils import z85

from p2pcodistill.core.identity import Identity, excerpt_with
from p2pcodistill.core.transport import lanes, wire
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import (
    Closed,
    Opened,
    Received,
    RefusalCause,
    Rejected,
    split_address,
)
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.sockets import Timing
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.errors import AddressError

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


def test_zmq_derives_the_same_public_key() -> None:
    assert zmq.curve_public(z85.encode(LOW.curve_secret)) == z85.encode(LOW.public.curve_key)


async def test_an_unknown_key_gets_no_message_through(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    unknown = Identity.generate()
    with Stranger(unknown, server.listen_address, LOW.public) as stranger:
        for lane in Lane:
            await stranger.try_to_say(lane, wire.encode_greeting(wire.Greeting(lane, b"s" * 8, b"c" * 8)))
            await stranger.try_to_say(lane, wire.DATA, b"let me in")
        rejected = await expect(server, Rejected)
        assert (rejected.peer, rejected.reason) == (None, "unknown-peer")
        excerpt = excerpt_with(unknown.public.curve_key)
        assert excerpt in rejected.why and excerpt in str(unknown.public) and excerpt not in str(HIGH.public)
        friend = await open_site(transports, HIGH, server=reached_at(LOW, server))
        await expect(friend, Opened)
        assert friend.send("server", Lane.CONTROL, [b"hello"])
        others = [event for event in await until_received(server) if not isinstance(event, Rejected)]
        assert others == [Opened("friend"), Received("friend", Lane.CONTROL, (b"hello",))]
    assert server.traffic().keys() == {"friend"}


@pytest.mark.parametrize("denier_dials", [True, False])
async def test_who_is_denied_loses_its_session_after_last_words_and_stays_out_until_admitted(
    transports: list[ZeroMQTransport], denier_dials: bool
) -> None:
    server = await open_site(transports, LOW, client=PeerEndpoint(HIGH.public))
    client = await open_site(transports, HIGH, server=reached_at(LOW, server))
    denier, other, name, its_name = (
        (client, server, "server", "client") if denier_dials else (server, client, "client", "server")
    )
    await expect(server, Opened)
    await expect(client, Opened)
    assert denier.send(name, Lane.CONTROL, [b"you are out"])
    denier.deny(name)
    assert not denier.send(name, Lane.CONTROL, [b"anything"])
    closed = await expect(denier, Closed)
    assert closed == Closed(name, f"the key of {name} is revoked here")
    assert await expect(other, Received) == Received(its_name, Lane.CONTROL, (b"you are out",))
    await expect(other, Closed)
    if not denier_dials:
        rejected = await expect(denier, Rejected)
        assert (rejected.peer, rejected.reason) == (name, "revoked") and name in rejected.why
    denier.admit(name)
    assert await next_of(denier, Opened) == Opened(name)
    assert await next_of(other, Opened) == Opened(its_name)


async def test_a_peer_with_a_new_key_is_recognised_and_its_old_key_is_a_strangers(
    transports: list[ZeroMQTransport],
) -> None:
    server = await open_site(transports, LOW, client=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as before:
        await before.greet()
        await expect(server, Opened)
        server.deny("client")
        await expect(server, Closed)
        new = Identity.from_secrets(b"n" * 32, b"k" * 32)
        server.rekey("client", new.public)
        server.admit("client")

        assert await before.hear(Lane.CONTROL) == [wire.PICK]
        assert await before.hear(Lane.CONTROL) == [wire.BYE]
        greeting = wire.Greeting(Lane.CONTROL, b"s" * 8, b"c" * 8)
        await before.say(Lane.CONTROL, wire.encode_greeting(greeting))
        assert await before.hear(Lane.CONTROL) == [wire.BYE], "on a connection that the old key has opened"
    await open_site(transports, new, server=reached_at(LOW, server))
    assert await next_of(server, Opened) == Opened("client")
    await open_site(transports, HIGH, server=reached_at(LOW, server))
    assert (await next_of(server, Rejected)).reason == "unknown-peer"


async def test_large_parts_cannot_be_written_to_and_are_bytes_on_the_control_lane(
    transports: list[ZeroMQTransport],
) -> None:
    server = await open_site(transports, LOW, client=PeerEndpoint(HIGH.public))
    client = await open_site(transports, HIGH, server=reached_at(LOW, server))
    await expect(server, Opened)
    await expect(client, Opened)
    large = b"x" * (40 << 10)
    assert client.send("server", Lane.CONTROL, [large])
    (part,) = (await expect(server, Received)).payload
    assert part == large and type(part) is bytes
    assert client.send("server", Lane.BULK, [large])
    (part,) = (await expect(server, Received)).payload
    assert part == large and memoryview(part).readonly


async def test_who_is_denied_from_the_start_is_neither_admitted_nor_dialled(
    transports: list[ZeroMQTransport],
) -> None:
    server = ZeroMQTransport(
        LOW, ANYWHERE, {"client": PeerEndpoint(HIGH.public)}, timing=TIMING, denied=["client"]
    )
    transports.append(server)
    await server.open()
    await open_site(transports, HIGH, server=reached_at(LOW, server))
    assert (await expect(server, Rejected)).reason == "revoked"
    server.admit("client")
    assert await next_of(server, Opened) == Opened("client")


async def test_a_connection_from_before_the_denial_is_of_no_use(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, client=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as member:
        await member.greet()
        await expect(server, Opened)
        server.deny("client")
        await expect(server, Closed)
        assert await member.hear(Lane.CONTROL) == [wire.PICK]
        assert await member.hear(Lane.CONTROL) == [wire.BYE]
        greeting = wire.Greeting(Lane.CONTROL, b"s" * 8, b"c" * 8)
        await member.say(Lane.CONTROL, wire.encode_greeting(greeting))
        assert await member.hear(Lane.CONTROL) == [wire.BYE]


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_who_goes_on_after_its_denial_is_cut_off(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch, is_replaced: bool
) -> None:
    monkeypatch.setattr(lanes, "LEAVE_WITHIN_S", 0.1)
    server = await open_site(transports, LOW, client=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as member:
        await member.greet()
        await expect(server, Opened)
        server.deny("client")
        await expect(server, Closed)
        if is_replaced:
            server.rekey("client", Identity.generate().public)
            server.admit("client")
        for lane in Lane:
            monitor = member.lanes[lane].get_monitor_socket(zmq.EVENT_DISCONNECTED)
            async with asyncio.timeout(GENEROUS_S):
                while not await monitor.poll(10):
                    await member.say(lane, wire.KEEP)


async def test_a_peer_that_has_moved_is_dialled_where_it_is(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, client=PeerEndpoint(HIGH.public))
    with socket.create_server(("127.0.0.1", 0)) as silent:  # takes connections and says nothing
        nowhere = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        client = await open_site(transports, HIGH, server=PeerEndpoint(LOW.public, nowhere))
        connection, _ = await asyncio.to_thread(silent.accept)
        with connection:
            client.move("server", server.listen_address)
            assert await next_of(client, Opened) == Opened("server")
    with pytest.raises(AddressError, match="port 0"):
        client.move("server", ANYWHERE)


async def test_a_peer_whose_address_becomes_known_is_dialled(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, client=PeerEndpoint(HIGH.public))
    client = await open_site(transports, HIGH, server=PeerEndpoint(LOW.public))
    client.move("server", server.listen_address)
    assert await expect(client, Opened) == Opened("server")


async def test_without_encryption_no_message_gets_through(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(None, server.listen_address, LOW.public) as stranger:
        await stranger.try_to_say(
            Lane.CONTROL, wire.encode_greeting(wire.Greeting(Lane.CONTROL, b"s" * 8, b"c" * 8))
        )
        await stranger.try_to_say(Lane.CONTROL, wire.DATA, b"let me in")
        # libzmq's own client may hang up before the server finds fault; this one does not.
        reader, writer = await asyncio.open_connection(*split_address(server.listen_address))
        writer.write(b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\x00") + bytes(32))
        rejected = await expect(server, Rejected)
        assert (rejected.peer, rejected.reason) == (None, "malformed")
        assert "without encryption" in rejected.why
        await until_hung_up(reader)
        writer.close()
        friend = await open_site(transports, HIGH, server=reached_at(LOW, server))
        await expect(friend, Opened)
        assert friend.send("server", Lane.CONTROL, [b"hello"])
        others = [event for event in await until_received(server) if not isinstance(event, Rejected)]
    assert others == [Opened("friend"), Received("friend", Lane.CONTROL, (b"hello",))]


async def until_hung_up(reader: asyncio.StreamReader) -> None:
    async with asyncio.timeout(GENEROUS_S):
        try:
            while await reader.read(1000):
                pass
        except ConnectionResetError:
            return


@pytest.mark.parametrize(
    "garbage", [b"GET / HTTP/1.1\r\n\r\n" * 20, bytes(300), b"\xff" * 300, bytes(range(256))]
)
async def test_garbage_on_the_port_harms_nobody(transports: list[ZeroMQTransport], garbage: bytes) -> None:
    server = await open_site(
        transports, LOW, timing=Timing(silence_timeout_s=1.0), friend=PeerEndpoint(HIGH.public)
    )
    reader, writer = await asyncio.open_connection(*split_address(server.listen_address))
    writer.write(garbage)
    await until_hung_up(reader)
    writer.close()
    friend = await open_site(transports, HIGH, server=reached_at(LOW, server))
    await expect(friend, Opened)
    assert friend.send("server", Lane.CONTROL, [b"hello"])
    assert (await until_received(server))[-1] == Received("friend", Lane.CONTROL, (b"hello",))


async def test_a_peer_that_does_not_know_us_is_named_once(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(Identity.generate().public))
    dialler = await open_site(transports, HIGH, server=reached_at(LOW, server))
    rejected = await expect(dialler, Rejected)
    assert (rejected.peer, rejected.reason) == ("server", "unknown-peer")
    assert rejected.cause is RefusalCause.OWN_KEY_UNKNOWN and HIGH.public.abridged in rejected.why
    refused = 0
    while refused < 6:  # at least three dials, a lane each
        at_the_door = await expect(server, Rejected)
        assert at_the_door.cause.curve_key == HIGH.public.curve_key
        refused += at_the_door.num_times
    await dialler.close()
    assert not dialler._inbox._first, "told once, until it changes"


async def test_a_server_with_another_key_is_named(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    expected = Identity.generate()
    dialler = await open_site(transports, HIGH, wanted=PeerEndpoint(expected.public, server.listen_address))
    rejected = await expect(dialler, Rejected)
    assert (rejected.peer, rejected.reason) == ("wanted", "unknown-peer")
    assert expected.public.abridged in rejected.why and "keygen wanted" in rejected.why
    at_the_door = await expect(server, Rejected)
    assert at_the_door.reason == "unknown-peer" and LOW.public.abridged in at_the_door.why


async def test_a_frozen_peer_is_absent_and_has_no_wrong_key(transports: list[ZeroMQTransport]) -> None:
    timing = replace(TIMING, silence_timeout_s=0.3, unanswered_s=1.5)
    with socket.create_server(("127.0.0.1", 0)) as frozen:  # the system accepts, and nobody reads
        address = f"tcp://127.0.0.1:{frozen.getsockname()[1]}"
        dialler = await open_site(transports, HIGH, timing=timing, server=PeerEndpoint(LOW.public, address))
        rejected = await expect(dialler, Rejected)
    assert (rejected.peer, rejected.reason) == ("server", "unanswered")


async def test_nobody_speaks_for_another_member(transports: list[ZeroMQTransport]) -> None:
    mallory = Identity.generate()
    server = await open_site(
        transports, HIGH, alice=PeerEndpoint(LOW.public), mallory=PeerEndpoint(mallory.public)
    )
    with Stranger(LOW, server.listen_address, HIGH.public, routing_id=b"alice") as alice:
        await alice.greet(channel_id=b"channel1")
        await alice.say(Lane.CONTROL, wire.PICK)
        assert await next_event(server) == Opened("alice")
        # The name, the channel and everything else are alice's, but the key is not.
        with Stranger(mallory, server.listen_address, HIGH.public) as impostor:
            await impostor.say(
                Lane.CONTROL, wire.encode_greeting(wire.Greeting(Lane.CONTROL, b"s" * 8, b"channel1"))
            )
            await impostor.say(Lane.CONTROL, wire.DATA, b"alice says so")
            await impostor.say(Lane.CONTROL, b"nonsense")
            assert (await expect(server, Rejected)).peer == "mallory"
        await alice.say(Lane.CONTROL, wire.DATA, b"I never said that")
        assert await next_event(server) == Received("alice", Lane.CONTROL, (b"I never said that",))


async def test_a_routing_id_that_is_free_again_is_no_identity(transports: list[ZeroMQTransport]) -> None:
    mallory = Identity.generate()
    patient = Timing(keep_alive_s=60.0, silence_timeout_s=60.0)  # it does not notice that alice has gone
    server = await open_site(
        transports,
        HIGH,
        timing=patient,
        alice=PeerEndpoint(LOW.public),
        mallory=PeerEndpoint(mallory.public),
    )
    with Stranger(LOW, server.listen_address, HIGH.public, routing_id=b"taken") as alice:
        await alice.greet()
        await alice.say(Lane.CONTROL, wire.PICK)
        assert await next_event(server) == Opened("alice")
    with Stranger(mallory, server.listen_address, HIGH.public, routing_id=b"taken") as impostor:
        await impostor.say(Lane.CONTROL, wire.DATA, b"alice says so")
        assert (await expect(server, Closed)).peer == "alice"
        assert await impostor.hear(Lane.CONTROL) == [wire.BYE]
