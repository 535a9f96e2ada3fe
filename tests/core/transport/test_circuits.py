"""Members that only dial out, and a relay that splices their connections. The contract suite also runs through one."""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import replace

import pytest
from core.transport.proxies import PASSWORD, SmallProxy
from core.transport.zeromq_sites import ANYWHERE, TIMING, Stranger, next_event, next_of
from helpers.patience import GENEROUS_S

from p2pcodistill.core.config.proxy import Proxy
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.transport import wire
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Closed, Opened, Received, Rejected, TransportEvent
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.shaper import BURST_S, UploadCaps
from p2pcodistill.core.transport.splicing import cells
from p2pcodistill.core.transport.splicing import splicer as splicing
from p2pcodistill.core.transport.splicing.cells import Cell, CellCommand, decode_cell, encode_cell
from p2pcodistill.core.transport.zeromq import RelayRoutes, ZeroMQTransport

QUICK = replace(TIMING, splice_after_s=0.02)
_IDENTITIES = sorted(
    (Identity.from_secrets(bytes([number]) * 32, bytes([number + 100]) * 32) for number in range(1, 5)),
    key=lambda identity: identity.public.curve_key,
)
KEYS = dict(zip(("west", "north", "hub", "south"), _IDENTITIES, strict=True))
"""The lower key calls: `north` calls `south`, and no site calls `west`."""
ID = b"12345678"


class Members:
    """Opens the relay `hub`, and sites that have no address but its."""

    def __init__(self, transports: list[ZeroMQTransport]) -> None:
        self._transports, self.address = transports, ANYWHERE

    async def hub(self, caps: UploadCaps | None = None, *, is_serving: bool = False) -> ZeroMQTransport:
        peers = {name: PeerEndpoint(key.public) for name, key in KEYS.items() if name != "hub"}
        hub = ZeroMQTransport(KEYS["hub"], self.address, peers, timing=QUICK)
        hub.serve_as_relay(caps or UploadCaps(), lambda: is_serving)
        self._hub = await self._open(hub)
        self.address = hub.listen_address
        return hub

    async def site(self, name: str, proxy: Proxy | None = None, **listed: Identity) -> ZeroMQTransport:
        peers = {
            other: PeerEndpoint(key.public, self.address if other == "hub" else None)
            for other, key in (KEYS | listed).items()
            if other != name
        }
        detours = RelayRoutes(["hub"], [other for other in peers if other != "hub"])
        return await self._open(
            ZeroMQTransport(KEYS[name], ANYWHERE, peers, timing=QUICK, proxy=proxy, detours=detours)
        )

    async def pair(self) -> tuple[ZeroMQTransport, ZeroMQTransport]:
        north, south = await self.site("north"), await self.site("south")
        await spliced(north, south)
        return north, south

    async def by_hand(self, name: str) -> ByHand:
        member = ByHand(KEYS[name], self.address, KEYS["hub"].public)
        await member.greet()
        for lane in Lane:
            if KEYS[name].public.curve_key < KEYS["hub"].public.curve_key:
                await member.say(lane, wire.PICK)
            else:
                assert await member.hear(lane) == [wire.PICK]
        assert await member.hear(Lane.CONTROL) == list(wire.OFFER)
        await member.say(Lane.CONTROL, *wire.OFFER)
        # Another member's call travels on another socket, and could overtake the offer.
        async with asyncio.timeout(GENEROUS_S):
            while name not in self._hub._lanes.cell_handler._circuits:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return member

    async def _open(self, transport: ZeroMQTransport) -> ZeroMQTransport:
        await transport.open()
        self._transports.insert(0, transport)
        return transport


class ByHand(Stranger):
    """A member whose cells the test writes."""

    async def tell(self, cell: Cell) -> None:
        await self.say(cell.carrier, wire.CELL, *encode_cell(cell))

    async def cell(self, lane: Lane = Lane.CONTROL) -> Cell:
        return decode_cell(lane, (await self.hear(lane))[1:])

    async def call(self, own_name: str, other: ByHand, its_name: str) -> int:
        """Make a circuit, and return its window."""
        await self.tell(Cell(CellCommand.OPEN, its_name, ID))
        assert (await other.cell()).other == own_name
        await other.tell(Cell(CellCommand.ACCEPT, own_name, ID))
        return (await self.cell()).num_bytes


@pytest.fixture
def members(nothing_left_behind: None, transports: list[ZeroMQTransport]) -> Members:
    return Members(transports)


async def about(transport: ZeroMQTransport, peer: str) -> TransportEvent:
    while (event := await next_event(transport)).peer != peer:
        pass
    return event


async def spliced(north: ZeroMQTransport, south: ZeroMQTransport) -> None:
    for transport, peer in (north, "south"), (south, "north"):
        while not isinstance(event := await about(transport, peer), Opened):
            assert isinstance(event, Closed), event
        assert event.relay == "hub"
    assert north.send("south", Lane.CONTROL, [b"hello"])
    assert await about(south, "north") == Received("north", Lane.CONTROL, (b"hello",))


async def upload(north: ZeroMQTransport, south: ZeroMQTransport, chunk: bytes, count: int) -> None:
    for _ in range(count):
        assert north.send("south", Lane.BULK, [chunk])
        assert await about(south, "north") == Received("north", Lane.BULK, (chunk,))


async def test_more_than_a_window_passes_and_counts_once_at_each_end(members: Members) -> None:
    hub = await members.hub()
    north, south = await members.pair()
    await upload(north, south, os.urandom(1 << 20), 10)
    assert 10 << 20 < north.traffic()["south"].num_bytes_sent < 10.1 * (1 << 20)
    assert 10 << 20 < hub.traffic()["south"].num_bytes_sent < 10.2 * (1 << 20)
    assert 0 < north.traffic()["hub"].num_bytes_sent < 0.2 * (1 << 20)
    assert 0 < south.traffic()["hub"].num_bytes_received < 0.2 * (1 << 20)


@pytest.mark.parametrize("restarted", ["north", "south", "hub"])
async def test_a_new_circuit_follows_a_restart(members: Members, restarted: str) -> None:
    running = {"hub": await members.hub()}
    running["north"], running["south"] = await members.pair()
    await running[restarted].close()
    running[restarted] = await (members.hub() if restarted == "hub" else members.site(restarted))
    await spliced(running["north"], running["south"])


@pytest.mark.parametrize("scheme", ["http", "socks5"])
async def test_a_circuit_needs_nothing_of_a_proxy_but_the_port_of_the_relay(
    members: Members, scheme: str
) -> None:
    await members.hub()
    async with SmallProxy(scheme, password=PASSWORD) as proxy:
        north, south = [await members.site(name, proxy.seen_by_site(PASSWORD)) for name in ("north", "south")]
        await spliced(north, south)
        assert [f"tcp://{host}:{port}" for host, port in proxy.asked] == [members.address] * 4
        await proxy.stop()
        await proxy.start()
        await spliced(north, south)
        await asyncio.gather(north.close(), south.close())


@pytest.mark.parametrize("dialler", ["north", "south"])
async def test_a_direct_link_takes_the_place_of_the_relay(members: Members, dialler: str) -> None:
    await members.hub()
    north, south = await members.pair()
    if dialler == "north":
        north.move("south", south.listen_address)
    else:
        south.move("north", north.listen_address)
    for transport, peer in (north, "south"), (south, "north"):
        assert isinstance(await about(transport, peer), Closed)
        assert await about(transport, peer) == Opened(peer, None)


async def test_the_ends_check_each_others_keys_whatever_the_relay_says(members: Members) -> None:
    await members.hub()
    north, south = await members.site("north"), await members.site("south", north=Identity.generate())
    assert (await next_of(south, Rejected)).reason == "unknown-peer"
    refused = await about(north, "south")
    assert isinstance(refused, Rejected) and "the relay hub" in refused.why


async def test_a_member_that_the_relay_denies_loses_its_circuits(members: Members) -> None:
    hub = await members.hub()
    north, _ = await members.pair()
    hub.deny("south")
    assert isinstance(await about(north, "south"), Closed)
    with await members.by_hand("west") as west:
        for other in ("south", "nobody"):
            await west.tell(Cell(CellCommand.OPEN, other, ID))
            assert await west.cell() == Cell(CellCommand.CLOSE, other, ID)


async def test_a_stranger_reaches_no_member(members: Members) -> None:
    hub = await members.hub()
    with await members.by_hand("south") as south, await members.by_hand("west") as west:
        with ByHand(Identity.generate(), members.address, KEYS["hub"].public) as stranger:
            await stranger.say(Lane.CONTROL, *wire.OFFER)
            await stranger.tell(Cell(CellCommand.OPEN, "south", b"stranger"))
            assert (await next_of(hub, Rejected)).reason == "unknown-peer"
        await west.call("west", south, "south")  # which is the first that south hears


async def test_a_member_that_gives_no_credit_holds_up_one_window_and_nobody_else(members: Members) -> None:
    hub = await members.hub()
    with await members.by_hand("west") as west, await members.by_hand("south") as south:
        window_bytes = await west.call("west", south, "south")
        piece = Cell(CellCommand.DATA, "south", ID, Lane.BULK, data=bytes(cells.MAX_PIECE_BYTES))
        for _ in range(window_bytes // cells.MAX_PIECE_BYTES):
            await west.tell(piece)
            assert await south.cell(Lane.BULK) == replace(piece, other="west")
        await west.tell(piece)
        refused = await next_of(hub, Rejected)
        assert (refused.peer, refused.reason) == ("west", "oversized")
        assert (await west.cell()).order is (await south.cell()).order is CellCommand.CLOSE
        await west.call("west", south, "south")


@pytest.mark.parametrize(
    "cell",
    [
        Cell(CellCommand.CREDIT, "south", ID, Lane.BULK, cells.MAX_WINDOW_BYTES),
        Cell(CellCommand.CREDIT, "south", ID, Lane.BULK, 0),
        Cell(CellCommand.ACCEPT, "south", ID),
        Cell(CellCommand.OPEN, "west", ID),
    ],
)
async def test_the_relay_refuses_cells_that_cannot_be_true(members: Members, cell: Cell) -> None:
    hub = await members.hub()
    with await members.by_hand("west") as west, await members.by_hand("south") as south:
        await west.call("west", south, "south")
        await west.tell(cell)
        refused = await next_of(hub, Rejected)
        assert (refused.peer, refused.reason) == ("west", "malformed")


async def test_calls_are_limited(members: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cells, "MAX_BURST_CALLS", 3.0)
    monkeypatch.setattr(cells, "MAX_CALLS_PER_S", 1e-6)
    hub = await members.hub()
    with await members.by_hand("west") as west, await members.by_hand("south"):
        for _ in range(4):
            await west.tell(Cell(CellCommand.OPEN, "south", os.urandom(8)))
        assert (await next_of(hub, Rejected)).reason == "flooding"


@pytest.mark.parametrize(
    ("caps", "is_serving"),
    [(UploadCaps(2e6), False), (UploadCaps(None, {"south": 2e6}), False), (UploadCaps(4e6), True)],
)
async def test_the_relay_keeps_to_its_caps(members: Members, caps: UploadCaps, is_serving: bool) -> None:
    await members.hub(caps, is_serving=is_serving)
    north, south = await members.pair()
    started_s = time.monotonic()
    await upload(north, south, bytes(400_000), 5)
    assert time.monotonic() - started_s > (2e6 - cells.MAX_PIECE_BYTES) / 2e6 - BURST_S


async def test_control_passes_a_cap_but_only_so_much_of_it(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(splicing, "URGENT_BYTES_PER_S", 1.0)
    hub = await members.hub(UploadCaps(1.0))
    with await members.by_hand("west") as west, await members.by_hand("south") as south:
        await west.call("west", south, "south")
        control = Cell(CellCommand.DATA, "south", ID, data=bytes(cells.CONTROL_WINDOW_BYTES))
        await west.tell(replace(control, data=b"urgent"))
        assert (await south.cell()).data == b"urgent"
        await west.tell(replace(control, lane=Lane.BULK))
        await west.tell(replace(control, data=control.data[cells.MIN_COST_BYTES :]))
        await south.cell()
        await south.tell(Cell(CellCommand.CREDIT, "west", ID, num_bytes=cells.CONTROL_WINDOW_BYTES))
        await west.cell()
        await west.tell(control)
        await west.tell(Cell(CellCommand.OPEN, "nobody", ID))
        await west.cell()  # so the relay has got that far
        assert hub.traffic()["south"].num_bytes_sent < 2 * cells.CONTROL_WINDOW_BYTES
        await west.tell(Cell(CellCommand.CLOSE, "south", ID))
        assert [(await south.cell()).order for _ in range(2)] == [CellCommand.DATA, CellCommand.CLOSE], (
            "last words pass"
        )
