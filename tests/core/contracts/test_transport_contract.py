"""What a transport owes the node (see `p2pcodistill.core.transport.base`), on direct links and through a relay."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress

import psutil
import pytest
from helpers.patience import GENEROUS_S

from p2pcodistill.core.identity import Identity
from p2pcodistill.core.transport import streams, wire
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import (
    MAX_CONTROL_BYTES,
    MAX_PART_BYTES,
    MAX_PAYLOAD_PARTS,
    Closed,
    Opened,
    Received,
    Rejected,
    Traffic,
    Transport,
    TransportEvent,
)
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.shaper import UploadCaps
from p2pcodistill.core.transport.sockets import Timing
from p2pcodistill.core.transport.zeromq import RelayRoutes, ZeroMQTransport
from p2pcodistill.errors import AddressError

TIMING = Timing(
    keep_alive_s=0.05, min_redial_s=0.01, max_redial_s=0.05, refusal_interval_s=0.01, splice_after_s=0.02
)


class BehindRelay(ZeroMQTransport):
    """Keeps quiet about its relay `hub`."""

    async def receive(self) -> TransportEvent:
        while (event := await super().receive()).peer == "hub":
            pass
        if isinstance(event, Opened):
            assert event.relay == "hub"
            return Opened(event.peer)
        return event

    def traffic(self) -> Mapping[str, Traffic]:
        return {peer: traffic for peer, traffic in super().traffic().items() if peer != "hub"}


class Sites:
    """Members `a`, `b` and `c`, each a peer of the others."""

    def __init__(self) -> None:
        self.made: list[Transport] = []
        self._identities = {name: Identity.generate() for name in "abc"}
        self._latest: dict[str, ZeroMQTransport] = {}
        self._hub: PeerEndpoint | None = None

    async def open_relay(self) -> Transport:
        """From now on, members only have the address of this relay."""
        identity = Identity.generate()
        peers = {name: PeerEndpoint(member.public) for name, member in self._identities.items()}
        hub = ZeroMQTransport(identity, "tcp://127.0.0.1:0", peers, timing=TIMING)
        hub.serve_as_relay(UploadCaps())
        await hub.open()
        self._hub = PeerEndpoint(identity.public, hub.listen_address)
        return hub

    def make(self, name: str) -> Transport:
        """A new transport of this member, not open yet; its address is the same each time."""
        listen = {peer: made.listen_address for peer, made in self._latest.items()}
        peers = {
            peer: PeerEndpoint(identity.public, None if self._hub else listen.get(peer))
            for peer, identity in self._identities.items()
            if peer != name
        }
        own = self._identities[name], listen.get(name, "tcp://127.0.0.1:0")
        if self._hub is None:
            transport = ZeroMQTransport(*own, peers, timing=TIMING)
        else:
            detours = RelayRoutes(["hub"], list(peers))
            transport = BehindRelay(*own, peers | {"hub": self._hub}, timing=TIMING, detours=detours)
        self._latest[name] = transport
        self.made.append(transport)
        return transport

    def send_hostile(self, transport: Transport, peer: str, lane: Lane, payload: Sequence[bytes]) -> None:
        """Send what `send` refuses to send."""
        assert isinstance(transport, ZeroMQTransport)
        channel = transport._lanes.peers[peer].in_use
        assert channel is not None
        assert transport._lanes.put(channel, lane, [wire.DATA, *payload])


@pytest.fixture(autouse=True)
def short_link(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, loopback can look like a long link. It would get further streams, and bulk would lose its order."""
    monkeypatch.setattr(streams, "LONG_ROUND_TRIP_S", math.inf)


@pytest.fixture(params=["direct", "spliced"])
async def sites(request: pytest.FixtureRequest, zero_copy: None) -> AsyncIterator[Sites]:
    """The members. A test must close every transport that it opens, and leave nothing behind."""
    num_files_before = psutil.Process().num_fds()
    made = Sites()
    hub = await made.open_relay() if request.param == "spliced" else None
    yield made
    if hub is not None:
        await hub.close()
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for transport in made.made:
        await transport.close()  # what a failed test leaves behind must not fail the next one
    assert not left
    assert psutil.Process().num_fds() == num_files_before


async def next_event(transport: Transport) -> TransportEvent:
    async with asyncio.timeout(GENEROUS_S):
        return await transport.receive()


async def expect[E](transport: Transport, kind: type[E]) -> E:
    """The next event, which must be of this kind."""
    event = await next_event(transport)
    assert isinstance(event, kind), event
    return event


async def open_pair(sites: Sites) -> tuple[Transport, Transport]:
    a = sites.make("a")
    await a.open()
    b = sites.make("b")
    await b.open()
    assert await expect(a, Opened) == Opened("b")
    assert await expect(b, Opened) == Opened("a")
    return a, b


async def close(*transports: Transport) -> None:
    for transport in transports:
        await transport.close()


async def test_payloads_travel_both_ways_on_both_lanes(sites: Sites) -> None:
    a, b = await open_pair(sites)
    for lane in Lane:
        for payload in [(b"x",), (b"", b"y" * 1000), (b"1", b"2", b"3", b"4")]:
            assert a.send("b", lane, payload)
            assert await next_event(b) == Received("a", lane, payload)
            assert b.send("a", lane, payload)
            assert await next_event(a) == Received("b", lane, payload)
    await close(a, b)


async def test_the_largest_payloads_travel(sites: Sites) -> None:
    a, b = await open_pair(sites)
    for lane, num_bytes in [(Lane.BULK, MAX_PART_BYTES), (Lane.CONTROL, MAX_CONTROL_BYTES)]:
        assert a.send("b", lane, [bytes(num_bytes)])
        assert await next_event(b) == Received("a", lane, (bytes(num_bytes),))
    await close(a, b)


async def test_a_lane_keeps_its_order(sites: Sites) -> None:
    a, b = await open_pair(sites)
    for index in range(100):
        assert a.send("b", Lane.CONTROL, [b"%d" % index])
        assert a.send("b", Lane.BULK, [b"%d" % index, bytes(1000)])
    received: dict[Lane, list[int]] = {lane: [] for lane in Lane}
    while sum(map(len, received.values())) < 200:
        event = await expect(b, Received)
        received[event.lane].append(int(event.payload[0]))
    assert received == {lane: list(range(100)) for lane in Lane}
    await close(a, b)


async def test_bulk_that_piles_up_is_refused_and_delays_no_control(sites: Sites) -> None:
    a, b = await open_pair(sites)
    has_overtaken, num_rounds = False, 0
    # How much it overtakes depends on scheduling, and now and then it does not. In a single queue it never would.
    while not has_overtaken and num_rounds < 20:
        num_rounds += 1
        num_bulk = 0
        while a.send("b", Lane.BULK, [b"%d" % num_bulk, bytes(1 << 18)]):
            num_bulk += 1
        assert num_bulk > 1
        assert a.send("b", Lane.CONTROL, [b"urgent"])
        received = [await expect(b, Received) for _ in range(num_bulk + 1)]
        bulk = [int(event.payload[0]) for event in received if event.lane is Lane.BULK]
        assert bulk == list(range(num_bulk)), "what was accepted arrives, in order"
        has_overtaken = received[-1].lane is Lane.BULK
        await until_told(a, "b")
    assert has_overtaken, "sent last, it overtakes"
    await close(a, b)


async def until_told(transport: Transport, peer: str) -> None:
    """Return when `peer` has said that all bulk has arrived, so that there is room for more."""
    async with asyncio.timeout(GENEROUS_S):
        while transport.traffic()[peer].num_bytes_under_way:  # noqa: ASYNC110
            await asyncio.sleep(0)


async def test_sending_needs_a_session_a_peer_and_a_payload_within_the_caps(sites: Sites) -> None:
    a = sites.make("a")
    assert not a.send("b", Lane.CONTROL, [b"too early"])
    await a.open()
    assert not a.send("b", Lane.CONTROL, [b"nobody there"])
    with pytest.raises(KeyError):
        a.send("nobody", Lane.CONTROL, [b"x"])
    for lane, payload in [
        (Lane.BULK, []),
        (Lane.BULK, [b""] * (MAX_PAYLOAD_PARTS + 1)),
        (Lane.BULK, [bytes(MAX_PART_BYTES + 1)]),
        (Lane.CONTROL, [bytes(MAX_CONTROL_BYTES), b"x"]),
    ]:
        with pytest.raises(ValueError, match="cannot send"):
            a.send("b", lane, payload)
    await close(a)
    assert not a.send("b", Lane.CONTROL, [b"too late"])


@pytest.mark.parametrize(
    ("lane", "payload", "reason"),
    [
        (Lane.CONTROL, [], "malformed"),
        (Lane.BULK, [b"x"] * (MAX_PAYLOAD_PARTS + 1), "oversized"),
        (Lane.CONTROL, [bytes(MAX_CONTROL_BYTES), b"x"], "oversized"),
        (Lane.BULK, [bytes(MAX_PART_BYTES + 1)], "oversized"),
    ],
)
async def test_what_breaks_the_caps_is_rejected_and_the_session_goes_on(
    sites: Sites, lane: Lane, payload: list[bytes], reason: str
) -> None:
    a, b = await open_pair(sites)
    sites.send_hostile(a, "b", lane, payload)
    rejected = await expect(b, Rejected)
    assert (rejected.peer, rejected.reason, rejected.num_times) == ("a", reason, 1)
    assert "a sent" in rejected.why
    assert a.send("b", lane, [b"well behaved"])
    assert await next_event(b) == Received("a", lane, (b"well behaved",))
    await close(a, b)


async def test_a_session_ends_when_the_peer_closes_and_another_begins_when_it_is_back(sites: Sites) -> None:
    a, b = await open_pair(sites)
    for _ in range(2):
        await b.close()
        assert (await expect(a, Closed)).peer == "b"
        assert not a.send("b", Lane.CONTROL, [b"nobody there"])
        b = sites.make("b")
        await b.open()
        assert await expect(a, Opened) == Opened("b")
        assert await expect(b, Opened) == Opened("a")
        assert a.send("b", Lane.CONTROL, [b"welcome back"])
        assert await next_event(b) == Received("a", Lane.CONTROL, (b"welcome back",))
    await close(a, b)


async def test_nothing_that_is_meant_for_one_session_gets_into_the_next(sites: Sites) -> None:
    a, b = await open_pair(sites)
    await b.close()
    b = sites.make("b")
    await b.open()
    assert await expect(b, Opened) == Opened("a")  # a has not been told yet
    assert not a.send("b", Lane.CONTROL, [b"to the former process of b"])
    assert isinstance(await next_event(a), Closed)
    assert not a.send("b", Lane.CONTROL, [b"to nobody"])
    assert await expect(a, Opened) == Opened("b")
    assert a.send("b", Lane.CONTROL, [b"to the new one"])
    assert await next_event(b) == Received("a", Lane.CONTROL, (b"to the new one",))
    await close(a, b)


async def test_last_words_arrive_before_the_session_ends(sites: Sites) -> None:
    for leaving in range(2):  # on either side of the dial
        pair = await open_pair(sites)
        other = 1 - leaving
        for index in range(20):
            assert pair[leaving].send("ab"[other], Lane.CONTROL, [b"%d" % index])
        await pair[leaving].close()
        for index in range(20):
            assert (await expect(pair[other], Received)).payload == (b"%d" % index,)
        assert (await expect(pair[other], Closed)).peer == "ab"[leaving]
        await close(pair[other])


async def test_members_are_told_apart(sites: Sites) -> None:
    transports = {}
    for name in "abc":
        transports[name] = sites.make(name)
        await transports[name].open()
    opened = {name: {(await expect(t, Opened)).peer for _ in range(2)} for name, t in transports.items()}
    assert opened == {name: set("abc") - {name} for name in "abc"}
    for name, transport in transports.items():
        for peer in opened[name]:
            assert transport.send(peer, Lane.CONTROL, [f"{name} to {peer}".encode()])
    for name, transport in transports.items():
        received = {(e.peer, e.payload[0]) for e in [await expect(transport, Received) for _ in range(2)]}
        assert received == {(peer, f"{peer} to {name}".encode()) for peer in opened[name]}
    await close(*transports.values())


async def test_traffic_is_counted_for_each_peer(sites: Sites) -> None:
    a, b = await open_pair(sites)
    before = a.traffic(), b.traffic()
    assert set(before[0]) == {"b", "c"}
    assert a.send("b", Lane.BULK, [bytes(100_000), bytes(50_000)])
    await expect(b, Received)
    assert 150_000 <= a.traffic()["b"].num_bytes_sent - before[0]["b"].num_bytes_sent < 151_000
    assert 150_000 <= b.traffic()["a"].num_bytes_received - before[1]["a"].num_bytes_received < 151_000
    assert b.traffic()["a"].num_bytes_sent < 1000
    assert (a.traffic()["c"].num_bytes_sent, a.traffic()["c"].num_bytes_received) == (0, 0)
    await close(a, b)


async def test_bulk_that_nobody_takes_is_bounded_in_bytes_and_shown(sites: Sites) -> None:
    a, b = await open_pair(sites)
    num_sent = 0
    async with asyncio.timeout(GENEROUS_S):
        while (num_under_way := a.traffic()["b"].num_bytes_under_way) < 3 << 20:
            num_sent += a.send("b", Lane.BULK, [bytes(1 << 18)])
            await asyncio.sleep(0)
    assert num_under_way <= num_sent << 18 <= 20 << 20, "an inbox and a queue, of 8 MiB at most each"
    async with asyncio.timeout(GENEROUS_S):
        for _ in range(num_sent):
            assert isinstance(await b.receive(), Received)
    await until_told(a, "b")
    assert b.traffic()["a"].num_bytes_under_way == 0
    await close(a, b)


async def test_an_address_belongs_to_one(sites: Sites) -> None:
    a = sites.make("a")
    await a.open()
    second = sites.make("a")
    with pytest.raises(AddressError, match="in use"):
        await second.open()
    await close(second, a)
    third = sites.make("a")
    await third.open()
    await close(third)


async def test_closing_wakes_who_waits_and_may_be_repeated(sites: Sites) -> None:
    a, b = await open_pair(sites)
    waiting = asyncio.create_task(a.receive())
    await asyncio.sleep(0)  # lets it begin
    await a.close()
    with pytest.raises(RuntimeError, match="closed"):
        await waiting
    await a.close()
    with pytest.raises(RuntimeError, match="closed"):
        await a.receive()
    await close(b)
    await sites.make("c").close()  # never opened


async def test_a_cancelled_receive_loses_nothing(sites: Sites) -> None:
    a, b = await open_pair(sites)
    receiving = asyncio.create_task(b.receive())
    await asyncio.sleep(0)
    receiving.cancel()
    with suppress(asyncio.CancelledError):
        await receiving
    assert receiving.cancelled()
    assert a.send("b", Lane.CONTROL, [b"still here"])
    assert await next_event(b) == Received("a", Lane.CONTROL, (b"still here",))
    await close(a, b)
