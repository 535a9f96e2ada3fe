"""What members may not do on the wire, and what it costs them."""

from __future__ import annotations

import asyncio

import pytest
from core.transport.zeromq_sites import (
    HIGH,
    LOW,
    Stranger,
    expect,
    next_event,
    open_site,
    reached_at,
)
from helpers.patience import GENEROUS_S

from p2pcodistill.core.transport import lanes, receipts, sockets, wire
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import (
    MAX_PART_BYTES,
    Closed,
    Opened,
    Received,
    Rejected,
)
from p2pcodistill.core.transport.channels import PeerChannels
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.sockets import Timing
from p2pcodistill.core.transport.zeromq import ZeroMQTransport

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


async def test_what_does_not_parse_is_rejected_and_the_session_goes_on(
    transports: list[ZeroMQTransport],
) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        await friend.say(Lane.CONTROL, wire.DATA, b"before the greeting")
        rejected = await expect(server, Rejected)
        assert (rejected.peer, rejected.reason) == ("friend", "malformed")
        assert "before its greeting" in rejected.why
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        await friend.greet()
        assert await next_event(server) == Opened("friend")
        assert await friend.hear(Lane.CONTROL) == [wire.PICK]
        wrong = [
            (b"", "no known kind"),
            (b"\x00", "no known kind"),
            (b"\x08", "no known kind"),
            (wire.DATA + b"x", "no known kind"),
            (bytes(100_000), "no known kind"),
            (wire.encode_greeting(wire.Greeting(Lane.CONTROL, b"s" * 8, b"c" * 8)), "out of place"),
            (b"\x06", "no known kind"),
            (wire.encode_receipt(wire.StreamReceipt(1)), "of 0 that were sent"),
            (b"\x01" + bytes([wire.WIRE_VERSION]) + b"\x00short", "does not parse"),
            (wire.PICK, None),  # it picks what is in use: nothing happens
        ]
        for header, why in wrong:
            await friend.say(Lane.CONTROL, header)
            await friend.say(Lane.CONTROL, wire.DATA, b"well behaved")
            if why is not None:
                rejected = await rejection_of(server, why)
                assert (rejected.peer, rejected.reason) == ("friend", "malformed")
            assert await next_event(server) == Received("friend", Lane.CONTROL, (b"well behaved",))


@pytest.mark.parametrize("header", [wire.KEEP, wire.encode_receipt(wire.StreamReceipt(0))])
async def test_a_flood_of_messages_that_carry_nothing_is_told_of(
    transports: list[ZeroMQTransport], header: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lanes, "MAX_BURST_HEADERS", 20.0)
    monkeypatch.setattr(lanes, "MAX_HEADERS_PER_S", 1e-6)
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        await friend.greet()
        assert await next_event(server) == Opened("friend")
        for _ in range(20):
            await friend.say(Lane.CONTROL, header)
            await friend.say(Lane.CONTROL, wire.DATA, b"well behaved")  # of which there may be more
            assert await next_event(server) == Received("friend", Lane.CONTROL, (b"well behaved",))
        await friend.say(Lane.CONTROL, header)
        rejected = await expect(server, Rejected)
        assert (rejected.peer, rejected.reason) == ("friend", "flooding")


async def rejection_of(transport: ZeroMQTransport, why: str) -> Rejected:
    rejected = await expect(transport, Rejected)
    assert why in rejected.why
    return rejected


async def test_another_version_is_refused_by_name(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        greeting = bytearray(wire.encode_greeting(wire.Greeting(Lane.CONTROL, b"s" * 8, b"c" * 8)))
        greeting[1] = 9
        await friend.say(Lane.CONTROL, bytes(greeting))
        rejected = await expect(server, Rejected)
        assert (rejected.peer, rejected.reason) == ("friend", "hello-mismatch")
        assert "version 9" in rejected.why
        # So that the other site can say the same, and then hears that it is no use.
        (answer,) = await friend.hear(Lane.CONTROL)
        assert isinstance(wire.decode_header(answer), wire.Greeting)
        for _ in range(50):
            await friend.say(Lane.CONTROL, wire.KEEP)
            assert await friend.hear(Lane.CONTROL) == [wire.BYE]
    assert not server._inbox._first, "signs of life are no offence"


async def test_only_the_lower_key_picks(transports: list[ZeroMQTransport]) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        await friend.say(Lane.CONTROL, wire.encode_greeting(wire.Greeting(Lane.CONTROL, b"s" * 8, b"c" * 8)))
        await friend.say(Lane.CONTROL, wire.PICK)
        assert "not its to pick" in (await expect(server, Rejected)).why
        await friend.say(Lane.BULK, wire.encode_greeting(wire.Greeting(Lane.CONTROL, b"s" * 8, b"c" * 8)))
        rejected = await expect(server, Rejected)
        assert rejected.reason == "malformed"


async def test_a_frame_over_the_cap_costs_its_sender_the_connection(
    transports: list[ZeroMQTransport],
) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        await friend.greet()
        assert await next_event(server) == Opened("friend")
        await friend.say(Lane.BULK, wire.DATA, bytes(MAX_PART_BYTES + 100_000))
        assert (await expect(server, Closed)).peer == "friend"


async def test_a_peer_that_falls_silent_is_given_up(transports: list[ZeroMQTransport]) -> None:
    timing = Timing(keep_alive_s=0.05, silence_timeout_s=1.0)
    server = await open_site(transports, LOW, timing=timing, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        await friend.greet()
        assert await next_event(server) == Opened("friend")
        assert "silent for 1 s" in (await expect(server, Closed)).why
        await friend.say(Lane.CONTROL, wire.KEEP)
        assert [wire.BYE] in [await friend.hear(Lane.CONTROL) for _ in range(2)], "it learns that it is over"


async def test_who_does_not_read_takes_nobody_for_silent(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nor is it given up itself, although TCP cannot deliver anything to it meanwhile."""
    monkeypatch.setattr(receipts, "MIN_UNDER_WAY_BYTES", 64 << 20)  # more than the system's buffers hold
    timing = Timing(keep_alive_s=0.05, silence_timeout_s=0.5)
    b = await open_site(transports, LOW, timing=timing, a=PeerEndpoint(HIGH.public))
    a = await open_site(transports, HIGH, timing=timing, b=reached_at(LOW, b))
    await expect(a, Opened)
    assert await next_event(b) == Opened("a")
    num_ticks, enough_ticks = 0, asyncio.Event()

    def forgive(now_s: float) -> None:
        nonlocal num_ticks
        num_ticks += 1
        if num_ticks == 40:  # four times the timeout
            enough_ticks.set()
        PeerChannels.forgive(b._lanes.peers["a"], now_s)

    monkeypatch.setattr(b._lanes.peers["a"], "forgive", forgive)
    num_sent = 0
    async with asyncio.timeout(GENEROUS_S):
        is_sent = True
        while is_sent or not b._inbox.full:
            is_sent = a.send("b", Lane.BULK, [bytes(1 << 16)])
            num_sent += is_sent
            await asyncio.sleep(0)
        await enough_ticks.wait()
    assert a.send("b", Lane.CONTROL, [b"still there?"])
    received = [await expect(b, Received) for _ in range(num_sent + 1)]
    assert sum(event.lane is Lane.BULK for event in received) == num_sent


async def test_a_dial_that_leads_nowhere_is_given_up(transports: list[ZeroMQTransport]) -> None:
    num_accepted, redialled = 0, asyncio.Event()
    writers = []

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal num_accepted
        num_accepted += 1
        writers.append(writer)
        if num_accepted > len(Lane):
            redialled.set()

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as mute:
        port = mute.sockets[0].getsockname()[1]
        timing = Timing(keep_alive_s=0.02, silence_timeout_s=0.1, min_redial_s=0.01)
        peer = PeerEndpoint(HIGH.public, f"tcp://127.0.0.1:{port}")
        site = await open_site(transports, LOW, timing=timing, mute=peer)
        async with asyncio.timeout(GENEROUS_S):
            await redialled.wait()
        assert not site.send("mute", Lane.CONTROL, [b"x"])
        await site.close()
        for writer in writers:
            writer.close()
            await writer.wait_closed()


async def test_control_that_finds_no_room_ends_the_session(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets, "MAX_QUEUED_SENDS", 2)
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        for dealer in friend.lanes.values():
            dealer.rcvhwm = 1
            dealer.disconnect(server.listen_address)
            dealer.connect(server.listen_address)
        await friend.greet()
        assert await next_event(server) == Opened("friend")
        num_sent = 0
        while server.send("friend", Lane.CONTROL, [bytes(1 << 20)]):  # nobody reads them
            num_sent += 1
            await asyncio.sleep(0)
        assert num_sent > 0
        assert not server.send("friend", Lane.CONTROL, [b"small"]), "nothing may follow what was lost"
        assert "does not read" in (await expect(server, Closed)).why
