"""A node speaks one protocol. `golden/version-6.json` has recorded bytes of the messages that all versions share."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.gossip.codec import decode_message, encode_message
from p2pcodistill.core.gossip.events import PayloadReceived, PeerOpened
from p2pcodistill.core.gossip.messages import (
    HELLO_VERSION,
    Announce,
    Ballast,
    CatchUp,
    Chunk,
    Finished,
    Follow,
    Gone,
    Have,
    Hello,
    Message,
    NoPath,
    Ping,
    Pong,
    Refusal,
    Terms,
    Unfollow,
    Want,
)
from p2pcodistill.core.transport import wire
from p2pcodistill.core.transport.bandwidth import Lane

RECORDED = json.loads((Path(__file__).parent / "golden/version-6.json").read_text(encoding="utf-8"))
FRAME_ID = "ab" * 32
MESSAGES: tuple[Message, ...] = (
    Hello(HELLO_VERSION, "run", b"m" * 32, b"t" * 32, 3, 2),
    Announce(b"body", b"s" * 64, 3, False),
    Want(FRAME_ID, (1, 2, 70000)),
    Chunk(FRAME_ID, 7, b"data"),
    Gone(FRAME_ID),
    Finished("tokyo", 4, b"s" * 64),
    Refusal("hello-mismatch", "why"),
    CatchUp(Version(1, 20), True, "lima"),
    CatchUp(None),
    NoPath("lima"),
    Have(FRAME_ID, 0b1011),
    Follow("lima", Version(1, 20), 4),
    Follow("lima", None, 0),
    Unfollow("lima"),
    Ping(5),
    Pong(5),
)


def payload_of(parts: list[str]) -> tuple[bytes, ...]:
    return tuple(map(bytes.fromhex, parts))


def test_messages_have_the_recorded_bytes() -> None:
    recorded = [payload_of(parts) for parts in RECORDED["messages"]]

    assert [encode_message(message) for message in MESSAGES] == recorded
    assert tuple(map(decode_message, recorded)) == MESSAGES


def test_headers_have_the_recorded_bytes() -> None:
    greeting = wire.encode_greeting(wire.Greeting(Lane.BULK, b"session.", b"channel."))
    receipt = wire.encode_receipt(wire.StreamReceipt(70000))

    sent = [greeting, wire.PICK, wire.KEEP, wire.BYE, wire.DATA, receipt]
    assert [header.hex() for header in sent] == RECORDED["transport"]


def test_a_whole_exchange_with_a_recorded_site(sites: Any) -> None:
    berlin = sites.node("berlin", teachers=["tokyo"], students=["tokyo"], ping_interval_s=5.0)
    berlin.feed(PeerOpened("tokyo"))

    hello, *rest = map(payload_of, RECORDED["conversation"])
    for payload in (hello, encode_message(Terms(6, 12)), *rest):  # the terms of 0.11.0
        berlin.feed(PayloadReceived("tokyo", payload))

    assert [signed.version for signed in berlin.offered] == [Version(1, 10)]
    assert berlin.refusals() == []
    assert not any(isinstance(message, Ballast) for _, message in berlin.take_messages())


@pytest.mark.parametrize(
    ("second", "version", "older"),
    [(Ping(1), 6, "tokyo"), (Terms(6, 11), 11, "tokyo"), (Terms(13, 13), 13, "this site")],
)
def test_another_protocol_is_refused_at_once(sites: Any, second: Message, version: int, older: str) -> None:
    berlin = sites.node("berlin", teachers=["tokyo"])
    berlin.feed(PeerOpened("tokyo"))

    for payload in (payload_of(RECORDED["conversation"][0]), encode_message(second)):
        berlin.feed(PayloadReceived("tokyo", payload))

    _, terms, refusal = (message for _, message in berlin.take_messages())
    assert terms == Terms(12, 12) and berlin.gossip.peers_ready == ()
    assert refusal.why.startswith(f"tokyo speaks version {version} ") and refusal.why.endswith(f"at {older}")


def test_a_site_that_only_checks_the_link_is_not_refused(sites: Any) -> None:
    berlin = sites.node("berlin", teachers=["tokyo"])
    berlin.feed(PeerOpened("tokyo"))
    berlin.sent.clear()

    assert berlin.feed(PayloadReceived("tokyo", encode_message(Ballast(bytes(1000))))) == []
    assert berlin.refusals() == []
