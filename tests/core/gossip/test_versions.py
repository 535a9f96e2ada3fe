"""Sites that only speak version 6 of the protocol. `golden/version-6.json` has bytes that the last such release has sent."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.gossip.codec import decode_message, encode_message
from p2pcodistill.core.gossip.events import PayloadReceived, PeerOpened, SendPayload, Ticked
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
    Lane,
    Message,
    NoPath,
    Ping,
    Pong,
    Refusal,
    Terms,
    Unfollow,
    Want,
)
from p2pcodistill.core.gossip.sessions import TERMS_TIMEOUT_S
from p2pcodistill.core.transport import wire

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
    receipt = wire.encode_receipt(wire.Receipt(70000))

    sent = [greeting, wire.PICK, wire.KEEP, wire.BYE, wire.DATA, receipt]
    assert [header.hex() for header in sent] == RECORDED["transport"]


def test_what_follows_a_hello_is_nothing_to_a_site_that_does_not_know_it() -> None:
    """It looks like a `Gone`, of a frame that nobody has."""
    (terms,) = encode_message(Terms(model_digest=b"m" * 16))
    (gone,) = payload_of(RECORDED["messages"][MESSAGES.index(Gone(FRAME_ID))])

    assert (len(terms), terms[:4]) == (len(gone), gone[:4])


def test_a_whole_exchange_with_a_recorded_site(sites: Any) -> None:
    berlin = sites.node("berlin", teachers=["tokyo"], students=["tokyo"], ping_interval_s=5.0)
    berlin.feed(PeerOpened("tokyo"))

    for parts in RECORDED["conversation"]:
        berlin.feed(PayloadReceived("tokyo", payload_of(parts)))

    assert [signed.version for signed in berlin.offered] == [Version(1, 10)]
    assert berlin.refusals() == []
    assert not any(isinstance(message, Ballast) for _, message in berlin.take_messages())


@pytest.mark.parametrize("does_speak", [True, False])
def test_half_a_hello_will_do_if_no_more_comes(sites: Any, does_speak: bool) -> None:
    berlin = sites.node("berlin", teachers=["tokyo"])
    berlin.feed(PeerOpened("tokyo"))
    berlin.feed(PayloadReceived("tokyo", payload_of(RECORDED["conversation"][0])))
    assert berlin.gossip.peers_ready == ()

    if does_speak:
        answer = berlin.feed(PayloadReceived("tokyo", encode_message(Ping(7))))
        assert SendPayload("tokyo", Lane.CONTROL, encode_message(Pong(7))) in answer
    else:
        berlin.now_s += TERMS_TIMEOUT_S
        berlin.feed(Ticked())
    assert berlin.gossip.peers_ready == ("tokyo",)


def test_a_first_message_that_is_refused_does_not_undo_the_hello(sites: Any) -> None:
    berlin = sites.node("berlin", teachers=["tokyo"], ping_interval_s=5.0)
    berlin.feed(PeerOpened("tokyo"))
    berlin.feed(PayloadReceived("tokyo", payload_of(RECORDED["conversation"][0])))
    berlin.sent.clear()

    berlin.feed(PayloadReceived("tokyo", (b"garbage",)))

    assert berlin.gossip.peers_ready == ("tokyo",)
    assert berlin.refusals() == [("tokyo", "malformed")]
    assert berlin.take_messages() == [("tokyo", Ping(1))]


def test_a_site_that_only_checks_the_link_is_not_refused(sites: Any) -> None:
    berlin = sites.node("berlin", teachers=["tokyo"])
    berlin.feed(PeerOpened("tokyo"))
    berlin.sent.clear()

    assert berlin.feed(PayloadReceived("tokyo", encode_message(Ballast(bytes(1000))))) == []
    assert berlin.refusals() == []


def test_an_older_site_that_no_longer_refuses_this_one_is_answered(sites: Any) -> None:
    """It says half a hello, and waits for ours."""
    hello = PayloadReceived("tokyo", payload_of(RECORDED["conversation"][0]))
    berlin = sites.node("berlin", teachers=["tokyo"])
    berlin.feed(PeerOpened("tokyo"))
    berlin.feed(hello)
    berlin.feed(PayloadReceived("tokyo", encode_message(Refusal("quarantined", "for a while"))))
    berlin.feed(hello)
    assert berlin.gossip.peers_ready == ()
    berlin.sent.clear()

    berlin.now_s += TERMS_TIMEOUT_S
    berlin.feed(Ticked())

    assert isinstance(berlin.take_messages()[0][1], Hello)
    assert berlin.gossip.peers_ready == ("tokyo",)
