"""Parallel streams on real sockets. Loopback is passed off as a long, fat link."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from dataclasses import replace

import pytest
from core.transport.proxies import SmallProxy
from core.transport.zeromq_sites import ANYWHERE, HIGH, LOW, TIMING, Stranger, expect, open_site, reached_at
from helpers.patience import GENEROUS_S

from p2pcodistill.core.files import limits
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.transport import lanes, streams, tcp, wire, zeromq
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import Closed, Opened, Received, Rejected
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.streams import MAX_STREAMS
from p2pcodistill.core.transport.zeromq import RelayRoutes, ZeroMQTransport

pytestmark = pytest.mark.usefixtures("nothing_left_behind")
CALM = replace(TIMING, keep_alive_s=0.2)


@pytest.fixture(autouse=True)
def long_link_and_many_cores(monkeypatch):
    for name in ("LONG_ROUND_TRIP_S", "FULL_STREAM_BYTES", "_THIN_BYTES_PER_S"):
        monkeypatch.setattr(streams, name, 0)
    monkeypatch.setattr(zeromq, "usable_cores", lambda: 8)


async def open_pair(
    transports, proxy=None, others=None, **options
) -> tuple[ZeroMQTransport, ZeroMQTransport]:
    """Only the first one dials. Each calls the other `peer`."""
    hub = await open_site(transports, HIGH, timing=CALM, peer=PeerEndpoint(LOW.public))
    peers = {"peer": reached_at(HIGH, hub), **(others or {})}
    ward = ZeroMQTransport(LOW, ANYWHERE, peers, timing=CALM, proxy=proxy, **options)
    await ward.open()
    transports.append(ward)
    for site in (ward, hub):
        await expect(site, Opened)
    return ward, hub


async def upload_until(
    sender: ZeroMQTransport, receiver: ZeroMQTransport, is_done: Callable[[], bool]
) -> None:
    async with asyncio.timeout(GENEROUS_S):
        while not is_done():
            payloads = [(bytes([index]) * 100,) for index in range(MAX_STREAMS)]
            sent = [payload for payload in payloads if sender.send("peer", Lane.BULK, payload)]
            assert sorted([(await expect(receiver, Received)).payload for _ in sent]) == sent
            await asyncio.sleep(0.01)


def streams_of(site: ZeroMQTransport) -> dict[int, streams.Stream]:
    return site._lanes.peers["peer"].in_use.streams.by_number


async def use_all_streams(sender: ZeroMQTransport, receiver: ZeroMQTransport) -> None:
    used = streams_of(receiver).values()
    await upload_until(
        sender, receiver, lambda: sum(one.receipts.num_bytes > 0 for one in used) == MAX_STREAMS
    )


@pytest.mark.parametrize("direction", [1, -1])
async def test_either_side_gets_streams_and_gets_them_again_after_one_is_cut(transports, direction):
    pair = (await open_pair(transports))[::direction]
    await use_all_streams(*pair)
    with tcp.borrowed(streams_of(pair[0])[3].descriptor) as connection:
        connection.shutdown(socket.SHUT_RDWR)
    for site in pair:
        await expect(site, Closed)
        await expect(site, Opened)
    await use_all_streams(*pair)
    assert pair[0].traffic()["peer"].num_streams == MAX_STREAMS


async def test_a_proxy_that_refuses_further_streams_for_a_while_costs_no_session(transports):
    async with SmallProxy("http") as proxy:
        ward, hub = await open_pair(transports, proxy.seen_by_site())
        proxy.forbids = True
        await upload_until(hub, ward, lambda: len(proxy.asked) > 6)
        assert hub.traffic()["peer"].num_streams == 1
        proxy.forbids = False
        await use_all_streams(hub, ward)
        await ward.close()


@pytest.mark.parametrize(("scheme", "num_free"), [("http", 0), ("socks5", 1)])
async def test_streams_make_room_at_a_full_proxy_for_a_peer_that_starts_later(transports, scheme, num_free):
    key = Identity.generate()
    async with SmallProxy(scheme) as proxy, asyncio.timeout(GENEROUS_S):
        proxy.max_connections = 1 + MAX_STREAMS + num_free
        ward, hub = await open_pair(transports, proxy.seen_by_site(), {"late": PeerEndpoint(key.public)})
        await use_all_streams(hub, ward)
        late = await open_site(transports, key, timing=CALM, peer=PeerEndpoint(LOW.public))
        ward.move("late", late.listen_address)
        assert f"max_streams = {5 + num_free}" in (await expect(ward, Rejected)).why
        missing = {Opened("late"), Opened("peer")}
        while missing:
            missing.discard(await ward.receive())
        assert ward._lanes.max_streams == 5 + num_free
        await ward.close()


async def test_a_peer_that_the_proxy_cannot_reach_costs_the_others_no_streams(transports):
    absent = {"absent": PeerEndpoint(Identity.generate().public)}
    async with SmallProxy("http") as proxy:
        ward, hub = await open_pair(transports, proxy.seen_by_site(), absent)
        await use_all_streams(hub, ward)
        proxy.asked.clear()
        with socket.socket() as deaf:
            deaf.bind(("127.0.0.1", 0))
            ward.move("absent", f"tcp://127.0.0.1:{deaf.getsockname()[1]}")
            await upload_until(ward, hub, lambda: len(proxy.asked) > 4)
            assert sum(target != deaf.getsockname() for target in proxy.asked) == 1
            assert len(streams_of(ward)) == MAX_STREAMS
            await ward.close()


async def test_the_limit_of_one_site_binds_its_peer(transports):
    ward, hub = await open_pair(transports, max_streams=3)
    await upload_until(hub, ward, lambda: len(streams_of(hub)) >= 3)
    assert hub._lanes.peers["peer"].in_use.streams.num_wanted == 3


@pytest.mark.parametrize("number", [0, 1, MAX_STREAMS + 1])
async def test_a_stream_that_is_taken_or_over_the_limit_is_refused(transports, number):
    ward, hub = await open_pair(transports)
    with Stranger(LOW, hub.listen_address, HIGH.public) as twin:
        await twin.say(
            Lane.BULK, wire.encode_join(wire.StreamJoin(number, ward._lanes.peers["peer"].in_use.id))
        )
        assert f"stream {number}" in (await expect(hub, Rejected)).why


async def test_false_receipts_fill_no_more_than_the_queue_of_the_whole_lane(transports, monkeypatch):
    ward, hub = await open_pair(transports)
    await use_all_streams(hub, ward)
    for tracker in hub._lanes.peers["peer"].in_use.queued:
        tracker.wait(GENEROUS_S)
    monkeypatch.setattr(lanes, "MAX_QUEUED_SENDS", 4)
    monkeypatch.setattr(streams.Streams, "choose", lambda *_: MAX_STREAMS)
    payload = [bytes(4 << 20)]
    assert 0 < sum(hub.send("peer", Lane.BULK, payload) for _ in range(100)) < 20


@pytest.mark.parametrize(("max_files", "max_streams"), [(512, 1), (1024, 1), (2048, 5), (4096, MAX_STREAMS)])
async def test_64_members_get_the_streams_that_fit_the_open_files(
    transports, monkeypatch, max_files, max_streams
):
    monkeypatch.setattr(limits, "raise_limit", lambda: max_files)
    peers = {f"far{n}": PeerEndpoint(Identity.generate().public) for n in range(200)}
    near = {f"near{n}": PeerEndpoint(Identity.generate().public, "tcp://127.0.0.1:1") for n in range(63)}
    site = ZeroMQTransport(LOW, ANYWHERE, peers | near, denied=near, detours=RelayRoutes(neighbours=near))
    await site.open()
    transports.append(site)
    assert site._lanes.max_streams == max_streams
    assert any("ulimit" in event.why for event in site._inbox._first) == (max_files < 1024)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
async def test_the_kernel_tells_the_state_of_a_connection_whose_peer_does_not_read():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
    ):
        near.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
        num_bytes = near.send(bytes(8 << 20), socket.MSG_DONTWAIT)
        descriptor = near.fileno()
        state = tcp.read_state(descriptor)
        assert state.packet_bytes == near.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
        assert state.is_loss_based and state.send_buffer_bytes == 400_000
        assert 0 < state.num_unsent_bytes <= min(num_bytes, state.num_buffered_bytes)
    assert tcp.read_state(descriptor) is None
