"""Pings, suspicion, quarantine, floods, and keys that are revoked."""

from __future__ import annotations

from typing import Any

import pytest

from p2pcodistill.core.checkpoint.manifest import MIN_CHUNK_BYTES, Version
from p2pcodistill.core.gossip.codec import encode_message
from p2pcodistill.core.gossip.events import (
    ChainDecodeFailed,
    FetchRefused,
    MemberRekeyed,
    MemberRestored,
    MemberRevoked,
    PayloadReceived,
    PeerOpened,
    Ticked,
    TransportRefused,
)
from p2pcodistill.core.gossip.handshake import members_digest
from p2pcodistill.core.gossip.messages import (
    HELLO_VERSION,
    Announce,
    Chunk,
    Hello,
    Message,
    Ping,
    Pong,
    Refusal,
    Terms,
    Want,
)
from p2pcodistill.core.gossip.protocol import DEFAULT_STALL_TIMEOUT_S
from p2pcodistill.core.gossip.sessions import (
    BROKEN_MEMORY_S,
    FIRST_QUARANTINE_S,
    MAX_BROKEN_CHAINS,
    MAX_BURST_MESSAGES,
    MAX_BURST_SESSIONS,
    MAX_MESSAGES_PER_S,
    MAX_QUARANTINE_S,
    MAX_REFUSALS,
    REFUSAL_MEMORY_S,
)
from p2pcodistill.core.telemetry import node_events

INTERVAL_S = 5.0


def pair(sites: Any, **settings: Any) -> tuple[Any, Any, Any]:
    """tokyo, its student lima, and the net."""
    tokyo = sites.node("tokyo", students=["lima"], **settings)
    lima = sites.node("lima", teachers=["tokyo"], **settings)
    net = sites.net(tokyo, lima)
    net.settle()
    return tokyo, lima, net


# --- health ----------------------------------------------------------------------------------------------------


def greeted(sites: Any, ping_interval_s: float = INTERVAL_S) -> Any:
    """tokyo, to which lima has just said hello."""
    tokyo = sites.node("tokyo", ping_interval_s=ping_interval_s)
    tokyo.feed(PeerOpened("lima"))
    tokyo.take_messages()
    tokyo.receive("lima", Hello(HELLO_VERSION, "run", members_digest(sites.members), bytes(32), 0, 0))
    return tokyo


def seconds_of_pings(node: Any, last_s: int, *, hearing: Message | None = None) -> list[int]:
    """Let time pass until `last_s`, during which lima sends `hearing` every second. Returns when it was pinged."""
    node.take_messages()
    seconds = []
    for second in range(int(node.now_s) + 1, last_s + 1):
        node.now_s = float(second)
        if hearing is not None:
            node.receive("lima", hearing)
        node.feed(Ticked())
        seconds += [second for _, message in node.take_messages() if isinstance(message, Ping)]
    return seconds


def test_a_silent_peer_is_pinged_then_suspected_and_recovers(sites: Any) -> None:
    tokyo = greeted(sites)
    assert tokyo.take_messages() == [("lima", Ping(1))]

    assert seconds_of_pings(tokyo, 29) == [6, 12, 18, 24], "peers are checked every half interval"
    tokyo.now_s = 30.0
    for nonce in (7, 8):
        tokyo.receive("lima", Ping(nonce))

    assert tokyo.events[1:] == [
        node_events.PeerSuspected("lima", 18.0),
        node_events.PeerRecovered("lima", 30.0),
    ]
    assert tokyo.take_messages() == [("lima", Pong(7)), ("lima", Pong(8))]


def test_traffic_stands_in_for_pings_but_for_the_round_trip(sites: Any) -> None:
    assert seconds_of_pings(greeted(sites), 120, hearing=Ping(7)) == [60, 120]


def test_pongs_belong_to_pings(sites: Any) -> None:
    tokyo = greeted(sites)
    tokyo.receive("lima", Pong(2))
    assert tokyo.refusals() == [("lima", "malformed")]

    seconds_of_pings(tokyo, 60)
    tokyo.receive("lima", Pong(1))
    assert len(tokyo.refusals()) == 1, "given up, but not an offence"
    assert tokyo.gossip.links["lima"].round_trip_s is None


def test_without_an_interval_nobody_is_pinged(sites: Any) -> None:
    tokyo = greeted(sites, float("inf"))
    tokyo.now_s = 1e9
    assert tokyo.feed(Ticked()) == [] and tokyo.take_messages() == []


def test_the_answer_to_a_ping_shows_the_round_trip(sites: Any) -> None:
    tokyo = greeted(sites)
    tokyo.now_s = 0.25
    tokyo.receive("lima", Pong(1))
    assert tokyo.gossip.links["lima"].round_trip_s == 0.25


# --- trust -----------------------------------------------------------------------------------------------------


def test_quarantine_takes_many_refusals_in_a_short_time_and_grows(sites: Any) -> None:
    tokyo, lima, net = pair(sites)
    for num_before in range(8):
        lima.feed(TransportRefused("tokyo", "malformed", MAX_REFUSALS - 1))
        assert lima.gossip.peers_ready == ("tokyo",)
        lima.feed(TransportRefused("tokyo", "malformed"))
        duration_s = min(MAX_QUARANTINE_S, FIRST_QUARANTINE_S * 2**num_before)
        assert lima.events[-3] == node_events.PeerQuarantined("tokyo", "malformed", MAX_REFUSALS, duration_s)
        assert all(named in lima.events[-1].why for named in ("tokyo", "20 times", "malformed"))
        net.wait(duration_s - 1)
        assert lima.gossip.peers_ready == ()
        net.wait(1)
    for _ in range(100):
        tokyo.now_s += REFUSAL_MEMORY_S / (MAX_REFUSALS - 2)
        assert tokyo.feed(TransportRefused("lima", "malformed")) == [], "now and then does no harm"


def test_floods_are_refused_and_bursts_are_not(sites: Any) -> None:
    tokyo = greeted(sites)
    for second, num_allowed in enumerate((MAX_BURST_MESSAGES, MAX_MESSAGES_PER_S)):
        tokyo.now_s = float(second)
        for _ in range(int(num_allowed)):
            tokyo.receive("lima", Pong(1))
        assert len(tokyo.refusals()) == second
        tokyo.receive("lima", Pong(1))
        assert tokyo.refusals()[second:] == [("lima", "flooding")]


def test_who_keeps_sending_garbage_is_shut_out_for_a_while_by_name(sites: Any) -> None:
    tokyo, lima, net = pair(sites)
    for _ in range(MAX_REFUSALS):
        lima.feed(PayloadReceived("tokyo", (b"\xc1",)))

    assert node_events.PeerQuarantined("tokyo", "malformed", MAX_REFUSALS, FIRST_QUARANTINE_S) in lima.events
    assert lima.gossip.peers_ready == ()
    ((peer, refusal),) = lima.take_messages()
    assert peer == "tokyo" and isinstance(refusal, Refusal) and refusal.reason == "quarantined"
    num_events = len(lima.events)
    lima.feed(PayloadReceived("tokyo", (b"\xc1",)))
    assert len(lima.events) == num_events, "not even worth decoding"
    tokyo.receive("lima", refusal)
    assert tokyo.gossip.peers_ready == ()

    net.cut("lima", "tokyo")
    net.connect("lima", "tokyo")
    net.settle()
    assert lima.gossip.peers_ready == tokyo.gossip.peers_ready == ()
    assert lima.refusals()[-1] == ("tokyo", "quarantined")

    net.wait(FIRST_QUARANTINE_S)
    assert lima.gossip.peers_ready == ("tokyo",) and tokyo.gossip.peers_ready == ("lima",)
    frame = sites.frame("tokyo", 1)
    tokyo.publish(frame)
    net.settle()
    assert lima.store.held("tokyo") == Version(1, 1)


@pytest.mark.parametrize("first", ["lima", "tokyo"])
@pytest.mark.parametrize("seconds", [0.0, FIRST_QUARANTINE_S / 2])
def test_two_that_have_quarantined_each_other_make_it_up(sites: Any, first: str, seconds: float) -> None:
    tokyo, lima, net = pair(sites)
    one, other = (lima, tokyo) if first == "lima" else (tokyo, lima)
    one.feed(TransportRefused(other.name, "malformed", MAX_REFUSALS))
    if seconds:
        net.wait(seconds)
    other.feed(TransportRefused(one.name, "malformed", MAX_REFUSALS))
    net.settle()
    assert lima.gossip.peers_ready == tokyo.gossip.peers_ready == ()

    net.wait(FIRST_QUARANTINE_S - seconds)
    net.wait(seconds)

    assert lima.gossip.peers_ready == ("tokyo",) and tokyo.gossip.peers_ready == ("lima",)
    tokyo.publish(sites.frame("tokyo", 1))
    net.settle()
    assert lima.store.held("tokyo") == Version(1, 1)
    assert {reason for _, reason in (*lima.refusals(), *tokyo.refusals())} == {"quarantined"}


def test_a_hello_that_was_taken_back_is_not_answered(sites: Any) -> None:
    tokyo, lima, net = pair(sites)
    lima.feed(TransportRefused("tokyo", "malformed", MAX_REFUSALS))
    tokyo.feed(TransportRefused("lima", "malformed", MAX_REFUSALS))
    net.settle()
    lima.now_s += FIRST_QUARANTINE_S
    lima.feed(Ticked())
    lima.feed(TransportRefused("tokyo", "malformed", MAX_REFUSALS))  # for twice as long
    net.settle()

    tokyo.now_s += FIRST_QUARANTINE_S
    tokyo.feed(Ticked())
    net.settle()
    assert tokyo.gossip.peers_ready == ()
    tokyo.publish(sites.frame("tokyo", 1))

    net.wait(2 * FIRST_QUARANTINE_S)
    assert lima.store.held("tokyo") == Version(1, 1)


@pytest.mark.parametrize("reason", ["malformed", "oversized", "flooding"])
@pytest.mark.parametrize("is_connected", [True, False])
def test_what_the_transport_refuses_counts_as_well(sites: Any, reason: str, is_connected: bool) -> None:
    tokyo, lima, net = pair(sites)
    if not is_connected:
        net.cut("lima", "tokyo")
    lima.feed(TransportRefused("tokyo", reason))
    lima.feed(TransportRefused("tokyo", reason, MAX_REFUSALS - 2))
    assert not any(isinstance(event, node_events.PeerQuarantined) for event in lima.events)
    lima.feed(TransportRefused("tokyo", reason, 10**9))
    if not is_connected:
        net.connect("lima", "tokyo")
    net.settle()
    assert node_events.PeerQuarantined("tokyo", reason, MAX_REFUSALS, FIRST_QUARANTINE_S) in lima.events
    assert lima.gossip.peers_ready == tokyo.gossip.peers_ready == ()
    net.wait(FIRST_QUARANTINE_S)
    assert lima.gossip.peers_ready == ("tokyo",)


@pytest.mark.parametrize("reason", ["replayed", "unknown-peer", "unresolved", "hello-mismatch", "revoked"])
def test_what_another_with_its_key_or_a_wrong_file_causes_is_not_laid_at_its_door(
    sites: Any, reason: str
) -> None:
    _, lima, _ = pair(sites)
    for _ in range(3 * MAX_REFUSALS):
        lima.feed(TransportRefused("tokyo", reason, MAX_REFUSALS))
    assert lima.gossip.peers_ready == ("tokyo",)


def test_who_signs_nothing_but_what_cannot_be_applied_is_shut_out(sites: Any) -> None:
    tokyo, lima, net = pair(sites, obliging_ranks=True)
    for step in range(1, MAX_BROKEN_CHAINS + 2):
        assert not lima.refusals() and lima.gossip.peers_ready == ("tokyo",)
        tokyo.publish(sites.frame("tokyo", step, num_fp16_bytes=10 * MIN_CHUNK_BYTES))
        net.settle()
        assert lima.store.held("tokyo") == Version(1, step), "a new one is fetched each time"
        net.wait(BROKEN_MEMORY_S / 2)
        lima.feed(ChainDecodeFailed("tokyo"))
    assert lima.refusals()[0] == ("tokyo", "malformed") and lima.gossip.peers_ready == ()
    assert node_events.PeerQuarantined("tokyo", "malformed", MAX_REFUSALS, FIRST_QUARANTINE_S) in lima.events

    net.wait(FIRST_QUARANTINE_S)
    assert lima.gossip.peers_ready == ("tokyo",)
    assert lima.store.held("tokyo") is not None
    lima.feed(ChainDecodeFailed("tokyo"))
    assert lima.gossip.peers_ready == (), "still in a row"


@pytest.mark.parametrize(("num_broken", "seconds"), [(MAX_BROKEN_CHAINS, 1.0), (20, BROKEN_MEMORY_S + 1.0)])
def test_chains_that_break_now_and_then_are_free(sites: Any, num_broken: int, seconds: float) -> None:
    tokyo, lima, net = pair(sites)
    for step in range(1, num_broken + 1):
        tokyo.publish(sites.frame("tokyo", step))
        net.wait(seconds)
        assert lima.store.held("tokyo") is not None
        lima.feed(ChainDecodeFailed("tokyo"))
    assert not lima.refusals() and lima.gossip.peers_ready == ("tokyo",)


def test_a_chain_breaks_once(sites: Any) -> None:
    tokyo, lima, net = pair(sites)
    tokyo.publish(sites.frame("tokyo", 1))
    net.settle()
    for _ in range(3 * MAX_BROKEN_CHAINS):
        lima.feed(ChainDecodeFailed("tokyo"))
    assert not lima.refusals() and lima.gossip.peers_ready == ("tokyo",)


def test_a_revoked_member_is_not_blamed_for_a_broken_chain_as_well(sites: Any) -> None:
    tokyo, lima, net = pair(sites)
    for step in range(1, MAX_BROKEN_CHAINS + 2):
        lima.feed(ChainDecodeFailed("tokyo"))
        tokyo.publish(sites.frame("tokyo", step))
        net.settle()
    lima.feed(MemberRevoked("tokyo", "its key was stolen"))
    lima.feed(ChainDecodeFailed("tokyo"))
    assert lima.refusals() == [("tokyo", "revoked"), ("tokyo", "malformed")]
    assert not any(isinstance(event, node_events.PeerQuarantined) for event in lima.events)


@pytest.mark.parametrize("event", [PeerOpened("lima"), PayloadReceived("lima", (b"\x91\x01",))])
def test_whatever_a_revoked_member_keeps_doing_it_is_only_refused(sites: Any, event: Any) -> None:
    tokyo = greeted(sites)
    tokyo.feed(MemberRevoked("lima", "stolen"))
    for _ in range(int(MAX_BURST_SESSIONS) + MAX_REFUSALS):
        tokyo.feed(event)
    assert tokyo.gossip.peers_ready == () and tokyo.refusals().count(("lima", "revoked")) == 2


def test_a_revoked_member_is_not_quarantined_as_well(sites: Any) -> None:
    _, lima, net = pair(sites)
    lima.feed(MemberRevoked("tokyo", "its key was stolen"))
    lima.feed(TransportRefused("tokyo", "malformed", MAX_REFUSALS))
    lima.feed(MemberRestored("tokyo"))
    net.settle()
    assert lima.gossip.peers_ready == ("tokyo",)


@pytest.mark.parametrize("data", [b"", b"unasked"])
def test_who_keeps_sending_chunks_that_nobody_asked_for_is_quarantined(sites: Any, data: bytes) -> None:
    _, lima, _ = pair(sites)
    for index in range(3 * MAX_REFUSALS):
        lima.receive("tokyo", Chunk("00" * 32, index, data))
    assert lima.refusals()[:MAX_REFUSALS] == [("tokyo", "unasked")] * MAX_REFUSALS
    assert lima.refusals()[MAX_REFUSALS:] == [("tokyo", "quarantined")] and lima.gossip.peers_ready == ()


@pytest.mark.parametrize("ends", ["stall", "refusal", "no room"])
def test_late_chunks_are_free(sites: Any, ends: str) -> None:
    """Chunks that are no longer waited for arrive all the same, and there are far more of them than a quarantine takes."""
    tokyo, lima, net = pair(sites, window_bytes=2 * MAX_REFUSALS * MIN_CHUNK_BYTES)
    frame = sites.frame("tokyo", 1, num_chunks=2 * MAX_REFUSALS)
    tokyo.publish(frame)
    under_way = net.queues["tokyo", "lima"]
    while len(under_way) <= MAX_REFUSALS:
        assert net.turn()

    match ends:
        case "stall":
            lima.now_s += DEFAULT_STALL_TIMEOUT_S
            lima.feed(Ticked())
        case "refusal":
            lima.receive("tokyo", Refusal("no", "no"))
            tokyo.receive("lima", Refusal("no", "no"))
            tokyo.receive("lima", Hello(HELLO_VERSION, "run", members_digest(sites.members), bytes(32), 0, 0))
            under_way.extendleft(reversed(tokyo.sent))  # control goes ahead of bulk
            tokyo.sent.clear()
        case _:
            lima.feed(FetchRefused(frame.frame_id, "oversized", "no room"))
    num_late = len(under_way)
    lima.events.clear()
    net.settle()

    assert num_late > MAX_REFUSALS and not lima.refusals() and lima.gossip.peers_ready == ("tokyo",)
    assert ends == "no room" or lima.store.held("tokyo") == frame.version
    lima.receive("tokyo", Chunk(frame.frame_id, 0, frame.chunks[0]))
    assert lima.refusals() == [("tokyo", "unasked")], "each is free once"


def test_a_revoked_member_is_shut_out_until_it_is_restored(sites: Any) -> None:
    tokyo, lima, net = pair(sites)
    first, second = sites.frame("tokyo", 1), sites.frame("tokyo", 2)
    tokyo.publish(first)
    net.settle()

    lima.feed(MemberRevoked("tokyo", "its key was stolen"))
    net.settle()
    assert node_events.MemberTrustChanged("tokyo", False, "its key was stolen") in lima.events
    assert lima.gossip.peers_ready == tokyo.gossip.peers_ready == ()
    assert any("its key was stolen" in str(event) for event in tokyo.events)
    net.cut("lima", "tokyo")
    net.connect("lima", "tokyo")
    tokyo.publish(second)
    net.settle()
    assert lima.store.held("tokyo") == Version(1, 1), "what is held stays, and nothing more is accepted"

    lima.feed(MemberRestored("tokyo"))
    net.settle()
    assert lima.store.held("tokyo") == Version(1, 2)


def test_what_a_replaced_key_has_signed_is_void_and_what_the_new_one_signs_is_taken(sites: Any) -> None:
    tokyo, lima, net = pair(sites)
    tokyo.publish(sites.frame("tokyo", 1, incarnation=7))
    net.settle()
    assert lima.store.held("tokyo") == Version(7, 1)
    net.cut("lima", "tokyo")

    lima.feed(MemberRevoked("tokyo", "its public identity was replaced"))
    lima.feed(MemberRekeyed("tokyo", sites.identities["stranger"].public))
    lima.feed(MemberRestored("tokyo"))
    assert lima.store.held("tokyo") is None, "nobody could verify it any more"

    net.connect("lima", "tokyo")
    tokyo.publish(sites.frame("tokyo", 2, incarnation=7))
    net.settle()
    assert set(lima.refusals()) == {("tokyo", "bad-signature")}
    signed = sites.frame("tokyo", 3, incarnation=8, signer="stranger").signed
    lima.receive("tokyo", Announce(signed.body, signed.signature))
    assert lima.versions_announced()[-1] == ("tokyo", Version(8, 3))


def test_who_does_not_know_of_a_replaced_key_yet_is_not_blamed(sites: Any) -> None:
    edges = {"tokyo": ("lima", "berlin")}
    lima, berlin = (sites.node(name, teachers=["tokyo"], students_of=edges) for name in edges["tokyo"])
    sites.net(lima, berlin).settle()
    lima.feed(MemberRevoked("tokyo", "its public identity was replaced"))
    lima.feed(MemberRekeyed("tokyo", sites.identities["stranger"].public))
    lima.feed(MemberRestored("tokyo"))

    for step in range(1, 2 * MAX_REFUSALS):
        signed = sites.frame("tokyo", step).signed
        lima.receive("berlin", Announce(signed.body, signed.signature))

    assert set(lima.refusals()) == {("berlin", "replayed")}, "with the former key, and no reason to ignore it"
    assert not lima.versions_announced()


def test_nobody_passes_on_what_a_revoked_member_signed(sites: Any) -> None:
    edges = {"tokyo": ("lima", "berlin")}
    lima, berlin = (sites.node(name, teachers=["tokyo"], students_of=edges) for name in edges["tokyo"])
    sites.net(lima, berlin).settle()
    lima.feed(MemberRevoked("tokyo", "stolen"))

    frame = sites.frame("tokyo", 1)
    lima.receive("berlin", Announce(frame.signed.body, frame.signed.signature))

    assert not lima.versions_announced() and not lima.refusals(), "berlin need not know"


def test_a_revoked_member_is_served_nothing_and_not_waited_for(sites: Any) -> None:
    tokyo, _, net = pair(sites)
    frame = sites.frame("tokyo", 1)
    tokyo.feed(MemberRevoked("lima", "gone"))
    net.settle()

    tokyo.publish(frame)
    tokyo.receive("lima", Want(frame.frame_id, (0,)))

    assert tokyo.num_chunks_served == 0 and tokyo.take_messages() == []
    assert tokyo.gossip.students_finished


def test_a_suspect_has_recovered_even_if_what_it_says_is_refused(sites: Any) -> None:
    tokyo = greeted(sites)
    seconds_of_pings(tokyo, 29)

    tokyo.receive("lima", Pong(1000))

    assert [type(event) for event in tokyo.events[1:]] == [
        node_events.PeerSuspected,
        node_events.PeerRecovered,
        node_events.Refused,
    ]


def test_a_hello_that_is_half_there_when_the_refusal_ends_replaces_the_one_before(sites: Any) -> None:
    tokyo = greeted(sites)
    hello = Hello(HELLO_VERSION, "run", members_digest(sites.members), bytes(32), 0, 0)
    tokyo.feed(MemberRevoked("lima", "stolen"))
    tokyo.receive("lima", hello)
    tokyo.feed(PayloadReceived("lima", encode_message(hello)))

    tokyo.feed(MemberRestored("lima"))
    tokyo.receive("lima", Terms())
    assert tokyo.gossip.peers_ready == ("lima",)
    tokyo.receive("lima", Refusal("revoked", "now it is the other way round"))
    tokyo.take_messages()
    tokyo.feed(Ticked())

    assert tokyo.gossip.peers_ready == (), "only lima can end its refusal"
    assert tokyo.take_messages() == []


def test_a_payload_without_parts_between_the_halves_of_a_hello_is_refused(sites: Any) -> None:
    tokyo = sites.node("tokyo")
    tokyo.feed(PeerOpened("lima"))
    hello = Hello(HELLO_VERSION, "run", members_digest(sites.members), bytes(32), 0, 0)

    for payload in (encode_message(hello), ()):
        tokyo.feed(PayloadReceived("lima", payload))

    assert tokyo.refusals() == [("lima", "malformed")]
