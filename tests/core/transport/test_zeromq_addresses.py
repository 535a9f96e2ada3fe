"""Addresses that are taken, wrong or slow, and failures of the machine."""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import os
import random
import resource
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil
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
)
from helpers.patience import GENEROUS_S
from helpers.ports import can_use_ipv6, free_ports

from p2pcodistill.core.identity import Identity
from p2pcodistill.core.transport import dialling, lanes, sockets, wire, zeromq
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import (
    Closed,
    Opened,
    Received,
    Rejected,
    split_address,
)
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.receipts import MIN_UNDER_WAY_BYTES, RECEIPT_INTERVAL_BYTES
from p2pcodistill.core.transport.sockets import Timing
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.errors import AddressError
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.processes.shaping import ShapedLink

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


async def test_a_port_in_use_is_named(transports: list[ZeroMQTransport]) -> None:
    first = await open_site(transports, LOW)
    second = ZeroMQTransport(HIGH, first.listen_address, {})
    with pytest.raises(AddressError, match=r"tcp://127\.0\.0\.1:\d+: .* in use"):
        await second.open()
    await second.close()


async def test_an_address_of_another_machine_cannot_be_listened_on() -> None:
    transport = ZeroMQTransport(LOW, "tcp://192.0.2.1:5600", {})
    with pytest.raises(
        AddressError,
        match=r"'192\.0\.2\.1' .* tcp://0\.0\.0\.0:5600",
    ):
        await transport.open()
    await transport.close()


def test_addresses_are_checked_before_anything_starts() -> None:
    with pytest.raises(AddressError, match="ipc"):
        ZeroMQTransport(LOW, "ipc:///tmp/socket", {})
    with pytest.raises(AddressError, match=r"the address of tokyo: .* port 0"):
        ZeroMQTransport(LOW, ANYWHERE, {"tokyo": PeerEndpoint(HIGH.public, "tcp://tokyo.example:0")})


@pytest.mark.parametrize(
    ("listen", "host"),
    [
        ("127.0.0.1", "localhost"),
        pytest.param("[::1]", "[::1]", marks=pytest.mark.skipif(not can_use_ipv6(), reason="no IPv6 here")),
    ],
)
async def test_names_and_ipv6_are_dialled(transports: list[ZeroMQTransport], listen: str, host: str) -> None:
    b = await open_site(transports, HIGH, listen=f"tcp://{listen}:0", a=PeerEndpoint(LOW.public))
    _, port = split_address(b.listen_address)
    a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public, f"tcp://{host}:{port}"))
    assert await next_event(a) == Opened("b")
    assert await next_event(b) == Opened("a")


async def test_a_name_that_does_not_resolve_is_tried_again(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    b = await open_site(transports, HIGH, a=PeerEndpoint(LOW.public))
    _, port = split_address(b.listen_address)
    asked: list[object] = []

    def look_up(host: object, port: int, **_: object) -> list[object]:
        asked.append(host)
        if len(asked) == 1:
            raise socket.gaierror("not now")
        # Nobody listens at the first result, or this machine does not have that address family.
        return [(0, 0, 0, "", ("127.0.0.2", port)), (0, 0, 0, "", ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public, f"tcp://b.example:{port}"))
    assert await next_event(a) == Opened("b")
    assert asked == ["b.example"] * len(asked)
    assert len(asked) >= 2


async def test_an_address_at_which_nobody_answers_is_told_of_once(transports: list[ZeroMQTransport]) -> None:
    timing = dataclasses.replace(TIMING, unanswered_s=0.3)
    nobody = PeerEndpoint(HIGH.public, f"tcp://127.0.0.1:{free_ports(1)[0]}")
    a = await open_site(transports, LOW, timing=timing, b=nobody)
    rejected = await expect(a, Rejected)
    assert (rejected.peer, rejected.reason) == ("b", "unanswered")
    assert f"nobody answers at {nobody.address}: is b running" in rejected.why
    b = await open_site(transports, HIGH, listen=str(nobody.address), a=PeerEndpoint(LOW.public, None))
    assert await next_event(a) == Opened("b"), "and nothing more is told until then"
    assert await next_event(b) == Opened("a")


async def test_a_refusal_is_told_although_nobody_answers_at_another_address_of_the_peer(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    b = await open_site(transports, HIGH, a=PeerEndpoint(Identity.generate().public))
    _, port = split_address(b.listen_address)
    found = [(0, 0, 0, "", ("127.0.0.1", port)), (0, 0, 0, "", ("127.0.0.2", port))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public, f"tcp://b.example:{port}"))
    assert "does not know our key" in (await expect(a, Rejected)).why


async def test_a_name_that_never_resolves_is_told_of_once(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    num_asked, enough = 0, threading.Event()

    def look_up(*_: object, **__: object) -> list[object]:
        nonlocal num_asked
        num_asked += 1
        if num_asked == 10:
            enough.set()
        raise socket.gaierror("no such name")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public, "tcp://b.example:5600"))
    rejected = await expect(a, Rejected)
    assert (rejected.peer, rejected.reason, rejected.num_times) == ("b", "unresolved", 1)
    assert "'b.example' of b does not resolve" in rejected.why
    assert await asyncio.to_thread(enough.wait, GENEROUS_S)
    receiving = asyncio.create_task(a.receive())
    await asyncio.sleep(0)
    assert not receiving.done(), "nothing more is told"
    receiving.cancel()


async def test_a_name_server_that_does_not_answer_holds_up_no_other_work(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, is_asked, is_over = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def look_up(*_: object, **__: object) -> None:
        loop.call_soon_threadsafe(is_asked.set)
        is_over.wait(GENEROUS_S)
        raise socket.gaierror("no answer")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with ThreadPoolExecutor(1) as others:
        loop.set_default_executor(others)
        a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public, "tcp://b.example:5600"))
        try:
            async with asyncio.timeout(GENEROUS_S / 2):
                await is_asked.wait()
                await asyncio.to_thread(lambda: None)
                await a.close()
        finally:
            is_over.set()


@contextmanager
def only_files_left(count: int) -> Iterator[None]:
    """Let this process open this many more files."""
    usual = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as fillers:  # of gaps between those that are open
        num_files = max(int(path.name) for path in Path("/dev/fd").iterdir()) + 1
        while (last := fillers.enter_context(Path(os.devnull).open())).fileno() < num_files:
            pass
        last.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, (num_files + count, usual[1]))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, usual)


async def test_a_dial_for_which_no_file_is_left_is_told_of_and_repeated(
    transports: list[ZeroMQTransport],
) -> None:
    b = await open_site(transports, HIGH, a=PeerEndpoint(LOW.public))
    a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public))
    with only_files_left(0):
        a.move("b", b.listen_address)
        rejected = await expect(a, Rejected)
    assert rejected.peer is None and "no open files" in rejected.why
    assert await next_of(a, Opened) == Opened("b")


async def test_a_dial_whose_second_connection_gets_no_file_is_given_up_and_repeated(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    b = await open_site(transports, HIGH, a=PeerEndpoint(LOW.public))
    a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public))
    num_monitors, shortage = 0, ExitStack()

    def monitor_socket(*arguments: Any) -> zmq.asyncio.Socket:
        nonlocal num_monitors
        num_monitors += 1
        shortage.close()  # by the next dial at the latest
        monitor = sockets.monitor_socket(*arguments)
        if num_monitors == len(Lane):
            shortage.enter_context(only_files_left(0))
        return monitor

    monkeypatch.setattr(dialling, "monitor_socket", monitor_socket)
    with shortage:
        a.move("b", b.listen_address)
        assert await next_of(a, Opened) == Opened("b")  # perhaps after a report of the shortage
    assert num_monitors > len(Lane)


@pytest.mark.parametrize("num_left", [0, 1])
async def test_a_monitor_for_which_no_file_is_left_keeps_no_other_socket_from_being_closed(
    num_left: int,
) -> None:
    process = psutil.Process()
    with zmq.asyncio.Context() as context, context.socket(zmq.PAIR):
        num_files_before = process.num_fds()
        with ExitStack() as resources:
            watched = resources.enter_context(context.socket(zmq.DEALER))
            with only_files_left(num_left), pytest.raises(zmq.ZMQError, match="Too many open files"):
                sockets.monitor_socket(resources, watched, zmq.EVENT_ALL)
        context.socket(zmq.DEALER).close()
        async with asyncio.timeout(GENEROUS_S):
            while process.num_fds() > num_files_before:  # noqa: ASYNC110 - libzmq tells nobody
                await asyncio.sleep(0.01)


async def test_who_takes_no_bulk_is_sent_a_bounded_amount_and_shows_it(
    transports: list[ZeroMQTransport],
) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        await friend.greet()
        assert await next_event(server) == Opened("friend")
        num_sent = 0
        while server.send("friend", Lane.BULK, [bytes(1 << 18)]):
            num_sent += 1
        assert num_sent << 18 == server.traffic()["friend"].num_bytes_under_way == MIN_UNDER_WAY_BYTES
        assert server.send("friend", Lane.CONTROL, [b"control has room"])
        assert server.traffic()["friend"].rate_bytes_per_s is None
        await friend.say(Lane.CONTROL, wire.encode_receipt(wire.StreamReceipt(3 << 18)))
        await friend.say(Lane.CONTROL, wire.DATA, b"after the receipt")
        assert await next_event(server) == Received("friend", Lane.CONTROL, (b"after the receipt",))
        assert server.traffic()["friend"].num_bytes_under_way == MIN_UNDER_WAY_BYTES - (3 << 18)
        assert server.traffic()["friend"].rate_bytes_per_s is not None
        assert server.send("friend", Lane.BULK, [bytes(3 << 18)])


async def test_who_lies_about_what_it_took_fills_a_queue_and_no_more(
    transports: list[ZeroMQTransport],
) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as friend:
        await friend.greet()
        assert await next_event(server) == Opened("friend")
        num_sent, num_before = 0, -1
        # Socket buffers on the way hold some too, and libzmq moves what fits there from the queue in its own time.
        most = sockets.MAX_QUEUED_SENDS + sockets.MAX_QUEUED_RECEIVES + (32 << 20 >> 18)
        while num_before < num_sent <= most:
            num_before = num_sent
            while server.send("friend", Lane.BULK, [bytes(1 << 18)]):
                num_sent += 1
            await friend.say(Lane.CONTROL, wire.encode_receipt(wire.StreamReceipt(num_sent << 18)))
            await friend.say(Lane.CONTROL, wire.DATA, b"after the receipt")
            assert await next_event(server) == Received("friend", Lane.CONTROL, (b"after the receipt",))
        assert server.traffic()["friend"].num_bytes_under_way == 0, "all of it, it says"
        assert MIN_UNDER_WAY_BYTES >> 18 < num_sent <= most
        assert server.send("friend", Lane.CONTROL, [b"control has room"])


async def test_what_was_received_is_told_soon(transports: list[ZeroMQTransport]) -> None:
    b = await open_site(transports, HIGH, a=PeerEndpoint(LOW.public))
    a = await open_site(transports, LOW, b=reached_at(HIGH, b))
    assert await next_event(a) == Opened("b")
    for index in range(5):
        assert a.send("b", Lane.BULK, [b"%d" % index, bytes(1000)])
    assert a.traffic()["b"].num_bytes_under_way == 5 * 1001
    async with asyncio.timeout(GENEROUS_S):
        while a.traffic()["b"].num_bytes_under_way:  # noqa: ASYNC110
            await asyncio.sleep(0)
    traffic = a.traffic()["b"]
    assert traffic.rate_bytes_per_s is not None and traffic.round_trip_s is not None


async def test_a_receipt_that_finds_no_room_is_sent_again(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    refused: list[object] = []

    def send_now(route: sockets.ConnectionHandle, frames: Sequence[bytes]) -> int | None:
        is_receipt = frames[0][:1] == wire.encode_receipt(wire.StreamReceipt(0))[:1]
        if is_receipt and len(refused) < 3:
            refused.append(frames)
            return errno.EAGAIN
        return sockets.send_now(route, frames)

    monkeypatch.setattr(lanes, "send_now", send_now)
    b = await open_site(transports, HIGH, a=PeerEndpoint(LOW.public))
    a = await open_site(transports, LOW, b=reached_at(HIGH, b))
    assert await next_event(a) == Opened("b")
    assert a.send("b", Lane.BULK, [bytes(2 * RECEIPT_INTERVAL_BYTES)])
    async with asyncio.timeout(GENEROUS_S):
        while a.traffic()["b"].num_bytes_under_way:  # noqa: ASYNC110
            await asyncio.sleep(0)
    assert len(refused) == 3


async def test_a_failure_inside_surfaces_from_receive(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    b = await open_site(transports, HIGH, a=PeerEndpoint(LOW.public))
    monkeypatch.setattr(b._lanes, "_hear_accepted", broken := Broken())
    a = await open_site(transports, LOW, b=reached_at(HIGH, b))
    with pytest.raises(ExceptionGroup) as raised:
        await next_event(b)
    assert raised.group_contains(ZeroDivisionError)
    assert broken.num_calls == 1
    assert not b.send("a", Lane.CONTROL, [b"x"])
    await a.close()


async def test_a_link_that_breaks_at_once_is_dialled_less_and_less_often(
    transports: list[ZeroMQTransport],
) -> None:
    """Otherwise the peer would count one session after another, and a bad link would look like an attack."""
    longest_s = []

    class Impatient(random.Random):
        def uniform(self, a: float, b: float) -> float:
            longest_s.append(b)
            return a

    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    link = ShapedLink(server.listen_address, LinkShape())
    timing = Timing(min_redial_s=1.0, max_redial_s=1000.0, steady_s=1000.0)
    there = {"server": PeerEndpoint(LOW.public, await link.open())}
    friend = ZeroMQTransport(HIGH, ANYWHERE, there, timing=timing, rng=Impatient())
    await friend.open()
    transports.append(friend)
    try:
        for _ in range(4):
            await expect(friend, Opened)
            link.cut()
            await expect(friend, Closed)
        await expect(friend, Opened)
        assert longest_s[:4] == [1.0, 2.0, 4.0, 8.0]
    finally:
        await link.close()


class Broken:
    num_calls = 0

    def __call__(self, *_: object) -> None:
        self.num_calls += 1
        raise ZeroDivisionError


async def test_a_connection_that_was_reset_is_made_again_at_once(transports: list[ZeroMQTransport]) -> None:
    timing = Timing(keep_alive_s=600.0, silence_timeout_s=1200.0, min_redial_s=0.01, max_redial_s=0.05)
    server = await open_site(transports, LOW, timing=timing, friend=PeerEndpoint(HIGH.public))
    link = ShapedLink(server.listen_address, LinkShape())
    try:
        there = PeerEndpoint(LOW.public, await link.open())
        friend = await open_site(transports, HIGH, timing=timing, server=there)
        await expect(friend, Opened)
        assert await next_event(server) == Opened("friend")
        assert server.send("friend", Lane.CONTROL, [b"last words"])
        assert await next_event(friend) == Received("server", Lane.CONTROL, (b"last words",))
        link.cut()
        assert "broke" in (await expect(friend, Closed)).why
        await expect(friend, Opened)
        await expect(server, Closed)
        await expect(server, Opened)
        assert friend.send("server", Lane.CONTROL, [b"here again"])
        assert await next_event(server) == Received("friend", Lane.CONTROL, (b"here again",))
        assert link.num_cuts == 2
    finally:
        await link.close()


def test_nobody_can_guess_the_next_routing_ids() -> None:
    """Otherwise, a member that claims one of them would make libzmq end the process."""
    program = """
import zmq
from p2pcodistill.core.transport.sockets import scramble_routing_ids
scramble_routing_ids()
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    dealer.connect(f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}")
    dealer.send(b"")
    print(router.recv_multipart()[0].hex())
"""
    seen = {
        subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout
        for _ in range(2)
    }
    assert len(seen) == 2


async def test_a_peer_gets_only_so_many_connections(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zeromq, "MAX_BURST_CONNECTIONS", float(len(Lane)))
    monkeypatch.setattr(zeromq, "MAX_CONNECTIONS_PER_S", 1e-9)
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    with Stranger(HIGH, server.listen_address, LOW.public) as first:
        await first.greet()
        await expect(server, Opened)
        with Stranger(HIGH, server.listen_address, LOW.public):
            rejected = await expect(server, Rejected)
            assert (rejected.peer, rejected.reason) == ("friend", "quarantined")
