"""Two sites that can both dial have one session, which outlives its channels."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from core.transport.zeromq_sites import (
    HIGH,
    LOW,
    TIMING,
    Stranger,
    expect,
    next_event,
    open_site,
    reached_at,
    until_received,
)
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports

from p2pcodistill.core.identity import Identity
from p2pcodistill.core.transport import channels, zeromq
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.base import (
    Closed,
    Opened,
    Received,
    Rejected,
)
from p2pcodistill.core.transport.channels import Drop, Step
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.zeromq import ZeroMQTransport

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


@pytest.mark.parametrize(("dialler", "listener"), [(LOW, HIGH), (HIGH, LOW)])
async def test_one_side_that_can_be_reached_is_enough(
    transports: list[ZeroMQTransport], dialler: Identity, listener: Identity
) -> None:
    b = await open_site(transports, listener, a=PeerEndpoint(dialler.public))
    a = await open_site(transports, dialler, b=reached_at(listener, b))
    assert await next_event(a) == Opened("b")
    assert await next_event(b) == Opened("a")
    assert b.send("a", Lane.BULK, [b"from behind the NAT"])
    assert await next_event(a) == Received("b", Lane.BULK, (b"from behind the NAT",))


async def both_complete(transport: ZeroMQTransport, peer: str) -> None:
    """Return when there are two channels with `peer`. No event reports the one that stands by."""
    channels, changed = transport._lanes.peers[peer], asyncio.Event()
    greet, follow = channels.greet, channels.follow

    def greet_and_tell(*arguments: Any) -> list[Step]:
        changed.set()
        return greet(*arguments)

    def follow_and_tell(*arguments: Any) -> list[Step]:
        changed.set()
        return follow(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(channels, "greet", greet_and_tell)
        patch.setattr(channels, "follow", follow_and_tell)
        while sum(channel.complete for channel in channels.channels) < 2:
            changed.clear()
            await changed.wait()


async def open_both_ways(transports: list[ZeroMQTransport]) -> tuple[ZeroMQTransport, ZeroMQTransport]:
    """Two sites that dial each other, with both channels complete."""
    address = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public, address))
    b = await open_site(transports, HIGH, listen=address, a=reached_at(LOW, a))
    async with asyncio.timeout(GENEROUS_S):
        await both_complete(a, "b")
        await both_complete(b, "a")
    return a, b


async def test_when_both_dial_there_is_one_session(transports: list[ZeroMQTransport]) -> None:
    a, b = await open_both_ways(transports)
    assert await next_event(a) == Opened("b")
    assert await next_event(b) == Opened("a")
    for index in range(20):
        assert a.send("b", Lane.CONTROL, [b"%d" % index])
        assert b.send("a", Lane.CONTROL, [b"%d" % index])
    for transport, peer in ((a, "b"), (b, "a")):
        events = [await next_event(transport) for _ in range(20)]
        assert events == [Received(peer, Lane.CONTROL, (b"%d" % index,)) for index in range(20)]


@pytest.mark.parametrize("loser", [0, 1])
async def test_the_channel_that_stands_by_takes_over(transports: list[ZeroMQTransport], loser: int) -> None:
    pair = await open_both_ways(transports)
    for transport in pair:
        await expect(transport, Opened)
    channels = pair[loser]._lanes.peers["ba"[loser]]
    assert channels.in_use is not None
    pair[loser]._lanes.lose(channels.in_use, "the cable was pulled")
    for transport in pair:
        await expect(transport, Closed)
        await expect(transport, Opened)
    for transport, peer, other in ((pair[0], "b", pair[1]), (pair[1], "a", pair[0])):
        assert transport.send(peer, Lane.CONTROL, [b"still here"])
        assert (await expect(other, Received)).payload == (b"still here",)


@pytest.mark.parametrize("closer", [0, 1])
async def test_last_words_arrive_though_another_channel_stands_by(
    transports: list[ZeroMQTransport], closer: int
) -> None:
    pair = await open_both_ways(transports)
    for transport in pair:
        await expect(transport, Opened)
    other, name, its_name = pair[1 - closer], "ab"[closer], "ba"[closer]
    words = [b"%d" % index for index in range(50)]
    for word in words:
        assert pair[closer].send(its_name, Lane.CONTROL, [word])
    channels = pair[closer]._lanes.peers[its_name]
    channels.channels.sort(key=lambda channel: channel is not channels.in_use)  # either may have come first
    with pytest.MonkeyPatch.context() as patch:
        steps: list[Step] = []
        take = pair[closer]._lanes.take
        patch.setattr(pair[closer]._lanes, "take", lambda taken: steps.extend(taken) or take(taken))
        await pair[closer].close()
    assert [type(step) for step in steps if not isinstance(step, Drop)] == [Closed], (
        "the session does not move"
    )
    heard = [await expect(other, Received) for _ in words]
    assert [received.payload for received in heard] == [(word,) for word in words]
    closed = await expect(other, Closed)
    assert (closed.peer, closed.is_orderly) == (name, True)


@pytest.mark.parametrize("closer", [0, 1])
async def test_last_words_reach_a_peer_that_reads_late(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch, closer: int
) -> None:
    monkeypatch.setattr(zeromq, "MAX_INBOX_BYTES", 1)
    monkeypatch.setattr(zeromq, "LEAVE_WITHIN_S", 2 * GENEROUS_S)
    a = await open_site(transports, LOW, b=PeerEndpoint(HIGH.public))
    pair = a, await open_site(transports, HIGH, a=reached_at(LOW, a))
    for transport in pair:
        await expect(transport, Opened)
    words = [bytes([index]) * 500 for index in range(60)]  # more than libzmq reads ahead
    for word in words:
        assert pair[closer].send("ba"[closer], Lane.CONTROL, [word])
    async with asyncio.timeout(GENEROUS_S), asyncio.TaskGroup() as tasks:
        tasks.create_task(pair[closer].close())
        await asyncio.sleep(4 * TIMING.keep_alive_s)  # a sign of life resets a connection that is closed
        for word in words:
            assert (await expect(pair[1 - closer], Received)).payload == (word,)
        assert (await expect(pair[1 - closer], Closed)).is_orderly


async def test_a_site_that_waits_in_vain_for_a_goodbye_begins_no_session_and_closes(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zeromq, "LEAVE_WITHIN_S", 0.3)
    lower, mute = sorted((LOW, Identity.generate()), key=lambda identity: identity.public.curve_key)
    a = await open_site(transports, lower, b=PeerEndpoint(HIGH.public), mute=PeerEndpoint(mute.public))
    b = await open_site(transports, HIGH, a=reached_at(lower, a))
    await expect(a, Opened), await expect(b, Opened)
    with Stranger(mute, a.listen_address, lower.public) as stranger:
        await stranger.greet()
        await expect(a, Opened)
        a.move("b", b.listen_address)  # now either would dial again
        async with asyncio.timeout(GENEROUS_S):
            await a.close()
    await expect(b, Closed)
    assert not b._inbox.has_news_of("a")


async def test_a_process_that_was_replaced_does_not_come_back_before_the_new_one_has_gone(
    transports: list[ZeroMQTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    server = await open_site(transports, LOW, friend=PeerEndpoint(HIGH.public))
    first = await open_site(transports, HIGH, server=reached_at(LOW, server))
    await expect(first, Opened)
    assert await next_event(server) == Opened("friend")
    second = await open_site(transports, HIGH, server=reached_at(LOW, server))
    assert "replaced" in (await expect(server, Closed)).why
    assert await next_event(server) == Opened("friend")
    await expect(second, Opened)
    await expect(first, Closed)
    rejected = await expect(server, Rejected)  # the first one dials again
    assert (rejected.peer, rejected.reason) == ("friend", "replayed")
    assert second.send("server", Lane.CONTROL, [b"I am the one"])
    assert (await until_received(server))[-1] == Received("friend", Lane.CONTROL, (b"I am the one",))
    assert "another process" in (await expect(first, Rejected)).why
    monkeypatch.setattr(channels, "RETURN_AFTER_S", 0.0)
    await second.close()
    await expect(first, Opened)
