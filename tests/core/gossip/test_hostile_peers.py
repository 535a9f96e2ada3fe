"""What a member can do to others by making claims or by staying silent: little, and not for long."""

from __future__ import annotations

from typing import Any

import pytest

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.manifest import (
    MAX_CREDIBLE_INCARNATION,
    MAX_INCARNATION,
    MAX_RECALLED_INCARNATION,
    MIN_CHUNK_BYTES,
    Version,
)
from p2pcodistill.core.gossip import announcements
from p2pcodistill.core.gossip.events import (
    MemberRekeyed,
    MemberRestored,
    MemberRevoked,
    PeerClosed,
    PeerOpened,
    Ticked,
)
from p2pcodistill.core.gossip.handshake import members_digest
from p2pcodistill.core.gossip.messages import (
    HELLO_VERSION,
    Announce,
    CatchUp,
    Chunk,
    Follow,
    Gone,
    Hello,
    NoPath,
    Ping,
    Refusal,
    Unfollow,
    Want,
)
from p2pcodistill.core.gossip.publishing import BELIEVE_AGAIN_AFTER_S
from p2pcodistill.core.gossip.relaying import NEWS_FACTOR, PATH_PATIENCE_S, RELAY_GRACE_S
from p2pcodistill.core.gossip.serving import READER_IDLE_S
from p2pcodistill.core.gossip.sessions import MAX_BURST_SESSIONS, MAX_REFUSALS
from p2pcodistill.core.telemetry import node_events

STUDENTS = ("berlin", "lima")
RELAY_AFTER_S = 10.0
STALL_S = 10.0


def make(sites: Any, name: str, teachers: tuple[str, ...] = (), **settings: Any) -> Any:
    """A node of a run in which tokyo teaches berlin and lima."""
    students = STUDENTS if name == "tokyo" else ()
    defaults = {
        "students_of": {"tokyo": STUDENTS},
        "window_bytes": 8 * MIN_CHUNK_BYTES,
        "store": type(sites.node(name).store)(incarnation=1),
    }
    return sites.node(name, teachers=teachers, students=students, **(defaults | settings))


def student(sites: Any, name: str, **settings: Any) -> Any:
    return make(sites, name, ("tokyo",), **settings)


def greet(node: Any, peer: str, *, known_incarnation: int = 0) -> None:
    """`peer`, which only this node knows of, becomes ready."""
    node.feed(PeerOpened(peer))
    digest = members_digest(node.sites.members)
    node.receive(peer, Hello(HELLO_VERSION, "run", digest, bytes(32), 0, known_incarnation))


def announce(frame: Any, num_more: int | None = None) -> Announce:
    return Announce(frame.signed.body, frame.signed.signature, num_more)


def quarantined(node: Any) -> list[str]:
    return [event.peer for event in node.events if isinstance(event, node_events.PeerQuarantined)]


# --- what is claimed -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["tokyo", "oslo"])
def test_a_follower_cannot_use_up_a_teachers_incarnations(sites: Any, name: str) -> None:
    tokyo, oslo = make(sites, "tokyo"), make(sites, "oslo")
    net = sites.net(tokyo, oslo)
    net.settle()
    asked = {"tokyo": tokyo, "oslo": oslo}[name]  # tokyo itself, or by way of a relay
    greet(asked, "lima")

    asked.receive("lima", Follow("tokyo", None, MAX_CREDIBLE_INCARNATION + 1))
    net.settle()

    assert tokyo.gossip.incarnation == 1
    assert "lima" in asked.gossip.peers_ready and not asked.refusals(), "it may be right"


@pytest.mark.parametrize("is_relayed", [False, True])
def test_a_site_that_was_lied_to_about_its_past_can_still_lose_its_disk(sites: Any, is_relayed: bool) -> None:
    tokyo, berlin, oslo = make(sites, "tokyo"), student(sites, "berlin"), make(sites, "oslo")
    greet(tokyo, "lima", known_incarnation=MAX_CREDIBLE_INCARNATION)
    assert tokyo.gossip.incarnation == MAX_CREDIBLE_INCARNATION + 1
    apart = [("tokyo", "berlin")] if is_relayed else []
    net = sites.net(tokyo, berlin, oslo, apart=apart)
    tokyo.publish(sites.frame("tokyo", 50, incarnation=tokyo.gossip.incarnation))
    for _ in range(2):
        net.wait(RELAY_AFTER_S)
    assert berlin.store.held("tokyo") == Version(MAX_CREDIBLE_INCARNATION + 1, 50)

    again = net.nodes["tokyo"] = make(sites, "tokyo")
    for peer in ("oslo",) if is_relayed else ("oslo", "berlin"):
        net.connect("tokyo", peer)
    for step in (10, 20):
        net.wait(RELAY_AFTER_S)
        again.publish(sites.frame("tokyo", step, incarnation=again.gossip.incarnation))
    net.wait(RELAY_AFTER_S)

    assert again.gossip.incarnation == MAX_CREDIBLE_INCARNATION + 2
    assert berlin.store.held("tokyo") == Version(MAX_CREDIBLE_INCARNATION + 2, 20)
    assert not quarantined(berlin) and not quarantined(oslo)


@pytest.mark.parametrize("incarnation", [MAX_RECALLED_INCARNATION + 1, MAX_INCARNATION])
def test_a_thief_cannot_use_up_the_incarnations_of_who_gets_another_key(sites: Any, incarnation: int) -> None:
    berlin = student(sites, "berlin")
    greet(berlin, "tokyo")
    stolen = sites.frame("tokyo", 1, incarnation=incarnation)
    berlin.receive("tokyo", announce(stolen))
    tokyo = make(sites, "tokyo")
    greet(tokyo, "berlin")
    tokyo.receive("berlin", announce(stolen))
    assert tokyo.gossip.incarnation == 1 and "make a new identity" in tokyo.events[-1].why

    berlin.feed(PeerClosed("tokyo", "cut"))
    berlin.feed(MemberRevoked("tokyo", "its public identity was replaced"))
    berlin.feed(MemberRekeyed("tokyo", sites.identities["stranger"].public))
    berlin.feed(MemberRestored("tokyo"))
    greet(berlin, "tokyo")
    berlin.receive("tokyo", announce(sites.frame("tokyo", 10, signer="stranger")))

    assert berlin.versions_announced()[-1] == ("tokyo", Version(1, 10)) and not berlin.refusals()


def test_what_a_thief_has_signed_does_not_use_up_a_sites_launches(sites: Any) -> None:
    tokyo = make(sites, "tokyo")
    greet(tokyo, "berlin")
    tokyo.receive("berlin", announce(sites.frame("tokyo", 1, incarnation=MAX_RECALLED_INCARNATION)))
    assert MAX_RECALLED_INCARNATION < tokyo.gossip.incarnation < MAX_INCARNATION - 2**59


def test_the_proof_of_a_forgotten_past_is_shown_again_when_a_link_broke_meanwhile(sites: Any) -> None:
    """tokyo has lost its disk, and learns in two steps how far it had come. The second time needs proof."""
    old = make(sites, "tokyo")
    berlin, lima = student(sites, "berlin"), student(sites, "lima")
    net = sites.net(old, berlin, lima)
    old.publish(sites.frame("tokyo", 50, incarnation=5))
    net.settle()
    net.cut("berlin", "tokyo")
    net.cut("berlin", "lima")
    old.publish(sites.frame("tokyo", 90, incarnation=15))
    net.settle()
    net.cut("lima", "tokyo")
    tokyo = net.nodes["tokyo"] = make(sites, "tokyo")
    net.connect("berlin", "tokyo")
    net.settle()
    assert tokyo.gossip.incarnation == 6
    net.connect("berlin", "lima")
    net.settle()

    tokyo.publish(sites.frame("tokyo", 2, incarnation=tokyo.gossip.incarnation))
    net.turn()
    assert any(action.peer == "tokyo" for action in berlin.sent), "the proof is on its way"
    net.cut("berlin", "tokyo")
    net.connect("berlin", "tokyo")
    for step in range(3, 6):
        net.wait(RELAY_AFTER_S)
        tokyo.publish(sites.frame("tokyo", step, incarnation=tokyo.gossip.incarnation))
        net.settle()

    assert tokyo.gossip.incarnation == 16
    assert berlin.store.held("tokyo") == Version(16, 5)


def test_who_can_show_no_proof_of_a_forgotten_past_is_believed_again_after_a_while(sites: Any) -> None:
    """berlin's ranks have replaced what tokyo had signed with a keyframe of their own."""
    tokyo, berlin = make(sites, "tokyo"), student(sites, "berlin")
    net = sites.net(tokyo, berlin)
    for incarnation in (5, 15):
        kept = sites.frame("tokyo", 90, incarnation=incarnation, signer="berlin")
        berlin.store.frames = {kept.frame_id: kept}
        net.cut("berlin", "tokyo")
        berlin = net.nodes["berlin"] = student(sites, "berlin", store=berlin.store)
        net.connect("berlin", "tokyo")
        net.settle()
    assert tokyo.gossip.incarnation == 6, "nobody is believed twice"

    net.wait(BELIEVE_AGAIN_AFTER_S)
    net.cut("berlin", "tokyo")
    net.connect("berlin", "tokyo")
    tokyo.publish(sites.frame("tokyo", 2, incarnation=tokyo.gossip.incarnation))
    net.settle()
    assert berlin.store.held("tokyo") == Version(16, 2)


def test_a_version_that_a_follower_claims_to_hold_is_not_believed(sites: Any) -> None:
    tokyo, oslo = make(sites, "tokyo"), make(sites, "oslo")
    net = sites.net(tokyo, oslo)
    greet(oslo, "lima")
    net.settle()
    oslo.receive("lima", Follow("tokyo", Version(2**60, 1), 0))
    net.settle()

    for step in range(1, 26):
        tokyo.publish(sites.frame("tokyo", step))
        net.settle()

    assert not oslo.refusals(), "tokyo is honest"
    assert oslo.store.held("tokyo") == Version(1, 25)


def test_a_path_that_one_follower_cannot_have_does_not_keep_the_others_waiting(sites: Any) -> None:
    tokyo, oslo = make(sites, "tokyo", obliging_ranks=True), make(sites, "oslo")
    berlin = student(sites, "berlin")
    net = sites.net(tokyo, oslo, berlin, apart=[("tokyo", "berlin")])
    greet(oslo, "lima")
    net.settle()
    tokyo.publish(sites.frame("tokyo", 1, num_chunks=9))
    tokyo.publish(sites.frame("tokyo", 2, base=1))
    oslo.receive("lima", Follow("tokyo", Version(1, 2), 0))

    oslo.receive("lima", CatchUp(Version(1, 50), origin="tokyo"))  # before oslo knows what there is
    for step in range(3, 12):
        tokyo.publish(sites.frame("tokyo", step, base=step - 1, num_fp16_bytes=20 * MIN_CHUNK_BYTES))
        net.wait(RELAY_AFTER_S)

    assert berlin.store.held("tokyo") == Version(1, 11)
    assert not any(node.refusals() for node in net.nodes.values())


def test_who_waits_for_a_path_of_an_origin_that_says_nothing_does_not_wait_for_ever(sites: Any) -> None:
    oslo = make(sites, "oslo")
    for peer in ("tokyo", "lima"):
        greet(oslo, peer)
    oslo.receive("lima", Follow("tokyo", None, 0))
    oslo.receive("lima", CatchUp(None, origin="tokyo"))
    assert ("tokyo", CatchUp(None)) in oslo.take_messages()

    oslo.now_s += PATH_PATIENCE_S - 1.0
    oslo.feed(Ticked())
    assert oslo.take_messages() == []
    oslo.now_s += 1.0
    oslo.feed(Ticked())

    assert oslo.take_messages() == [("lima", NoPath("tokyo"))]
    frame = sites.frame("tokyo", 1)
    oslo.receive("lima", CatchUp(None, origin="tokyo"))
    assert oslo.take_messages() == [], "it was asked"
    oslo.receive("tokyo", Announce(frame.signed.body, frame.signed.signature, 0))
    told = [
        (peer, message.num_more) for peer, message in oslo.take_messages() if isinstance(message, Announce)
    ]
    assert ("lima", 0) in told
    assert oslo.refusals() == [], "late is better than never"


def test_who_is_not_behind_is_told_so(sites: Any) -> None:
    tokyo = make(sites, "tokyo")
    greet(tokyo, "lima")
    tokyo.publish(sites.frame("tokyo", 1))
    tokyo.take_messages()

    tokyo.receive("lima", CatchUp(Version(1, 1)))

    assert tokyo.take_messages() == [("lima", NoPath("tokyo"))]


def test_a_made_up_origin_leaves_nothing_behind(sites: Any) -> None:
    berlin = student(sites, "berlin")
    greet(berlin, "lima")

    berlin.receive("lima", announce(sites.frame("oslo", 1), 0))

    assert berlin.refusals() == [("lima", "unknown-peer")]
    assert "oslo" not in berlin.gossip._transfers._plans


def test_so_many_new_versions_and_no_more_are_taken_of_an_origin(
    sites: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(announcements, "MAX_BURST_VERSIONS", announcements.SCHEMA_COST + 9)
    berlin, lima = student(sites, "berlin"), student(sites, "lima")
    for node in (berlin, lima):
        greet(node, "tokyo")
        greet(node, "oslo")
    for step in range(100):
        berlin.receive("tokyo", announce(sites.frame("tokyo", step)))
        lima.receive("oslo", announce(sites.frame("tokyo", step)))

    assert len(berlin.versions_announced()) == len(lima.versions_announced()) == 10
    assert quarantined(berlin) == ["tokyo"] and set(berlin.refusals()[:-1]) == {("tokyo", "flooding")}
    assert set(lima.refusals()) == {("oslo", "flooding")} and not quarantined(lima), (
        "oslo only passes them on"
    )


def test_new_tensors_again_and_again_are_too_much(sites: Any) -> None:
    berlin = student(sites, "berlin")
    greet(berlin, "tokyo")
    for incarnation in range(1, 111):
        berlin.receive(
            "tokyo", announce(sites.frame("tokyo", 1, incarnation=incarnation, schema=f"{incarnation}"))
        )
    assert len(berlin.versions_announced()) == 100 and set(berlin.refusals()) == {("tokyo", "flooding")}


def test_frames_that_are_announced_and_gone_are_forgotten(sites: Any) -> None:
    berlin = student(sites, "berlin")
    greet(berlin, "tokyo")
    for step in range(3 * MAX_CHAIN_FRAMES):
        frame = sites.frame("tokyo", step)
        berlin.receive("tokyo", announce(frame))
        berlin.receive("tokyo", Gone(frame.frame_id))
    assert len(berlin.gossip._transfers.plan("tokyo")._unavailable) == MAX_CHAIN_FRAMES


# --- honest peers ----------------------------------------------------------------------------------------------


def test_nobody_is_blamed_for_frames_of_a_teacher_that_is_revoked_here_only(sites: Any) -> None:
    tokyo, berlin, lima = make(sites, "tokyo"), student(sites, "berlin"), student(sites, "lima")
    net = sites.net(tokyo, berlin, lima)
    net.settle()
    berlin.feed(MemberRevoked("tokyo", "stolen"))

    for step in range(1, 30):
        tokyo.publish(sites.frame("tokyo", step))
        net.wait(1.0)

    assert lima.store.held("tokyo") == Version(1, 29)
    assert not quarantined(berlin) and "lima" in berlin.gossip.peers_ready
    assert not berlin.store.frames


def test_a_relay_is_let_go_when_its_origin_is_revoked(sites: Any) -> None:
    tokyo, oslo, lima = make(sites, "tokyo"), make(sites, "oslo"), student(sites, "lima")
    net = sites.net(tokyo, oslo, lima, apart=[("tokyo", "lima")])
    tokyo.publish(sites.frame("tokyo", 1))
    for _ in range(2):
        net.wait(RELAY_AFTER_S)
    assert lima.store.held("tokyo") == Version(1, 1)

    lima.feed(MemberRevoked("tokyo", "stolen"))
    net.settle()

    assert net.history["lima", "oslo"][-1] == Unfollow("tokyo")
    net.wait(RELAY_GRACE_S)
    assert oslo.gossip.relayed_origins == ()


def test_frames_over_the_own_cap_are_refused_without_blame(sites: Any) -> None:
    tokyo, berlin = make(sites, "tokyo"), student(sites, "berlin", max_frame_bytes=MIN_CHUNK_BYTES)
    net = sites.net(tokyo, berlin)
    net.settle()

    for step in range(1, 30):
        tokyo.publish(sites.frame("tokyo", step))
        net.wait(1.0)

    assert set(berlin.refusals()) == {("tokyo", "oversized")}
    assert not quarantined(berlin)


# --- what is asked for in vain ---------------------------------------------------------------------------------


def test_chunks_that_nobody_asked_for_keep_no_download_alive(sites: Any) -> None:
    tokyo, berlin = make(sites, "tokyo"), student(sites, "berlin")
    net = sites.net(tokyo, berlin)
    greet(berlin, "lima")
    net.settle()
    frame = sites.frame("tokyo", 1, num_chunks=32)
    berlin.receive("lima", announce(frame))
    tokyo.publish(frame)
    net.settle()

    for _ in range(10):
        net.wait(STALL_S / 2)
        berlin.receive("lima", Chunk("ab" * 32, 0, b"x"))
    net.settle()

    assert berlin.store.held("tokyo") == Version(1, 1)


def test_a_holder_that_sends_a_chunk_now_and_then_is_not_waited_for(sites: Any) -> None:
    tokyo, berlin = make(sites, "tokyo"), student(sites, "berlin")
    net = sites.net(tokyo, berlin)
    greet(berlin, "lima")
    net.settle()
    frame = sites.frame("tokyo", 1, num_chunks=32)
    berlin.receive("lima", announce(frame))
    tokyo.publish(frame)
    net.settle()
    _, arrived = berlin.store.partials[frame.frame_id]
    asked = [index for index in range(32) if index not in arrived]
    for index in asked[:4]:  # each just in time
        net.wait(0.9 * STALL_S)
        berlin.receive("lima", Chunk(frame.frame_id, index, frame.chunks[index]))
        net.settle()
    assert berlin.store.held("tokyo") == Version(1, 1)


def test_a_holder_that_sends_nothing_is_waited_for_once(sites: Any) -> None:
    tokyo, berlin = make(sites, "tokyo"), student(sites, "berlin")
    net = sites.net(tokyo, berlin)
    greet(berlin, "lima")
    net.settle()
    waited_s = []

    for step in range(1, 6):
        frame = sites.frame("tokyo", step, num_chunks=32)
        berlin.receive("lima", announce(frame))
        started_s = berlin.now_s
        tokyo.publish(frame)
        net.settle()
        for _ in range(100):
            if frame.frame_id not in berlin.store.frames:
                net.wait(1.0)
        waited_s.append(berlin.now_s - started_s)

    assert waited_s == [1.0, 0.0, 0.0, 0.0, 0.0]


def test_a_slow_peer_is_asked_all_the_same_when_nobody_else_has_it(sites: Any) -> None:
    berlin = student(sites, "berlin")
    greet(berlin, "lima")
    frame = sites.frame("tokyo", 1, num_chunks=2)
    berlin.receive("lima", announce(frame))
    berlin.take_messages()

    berlin.now_s = STALL_S
    berlin.receive("lima", Ping(1))
    berlin.feed(Ticked())

    assert ("lima", Want(frame.frame_id, (0, 1))) in berlin.take_messages()


def test_a_path_is_asked_of_the_teacher_once_it_is_there(sites: Any) -> None:
    tokyo, berlin = make(sites, "tokyo", obliging_ranks=True), student(sites, "berlin")
    net = sites.net(tokyo, berlin, apart=[("tokyo", "berlin")])
    greet(tokyo, "lima")
    chain = sites.chain("tokyo", 3)
    for frame in chain:
        tokyo.publish(frame)
    greet(berlin, "lima")
    berlin.receive("lima", announce(chain[-1]))
    assert ("lima", CatchUp(None, origin="tokyo")) in berlin.take_messages()

    net.connect("tokyo", "berlin")
    net.settle()

    assert berlin.store.held("tokyo") == Version(1, 3)
    berlin.receive("lima", announce(chain[0], 3))  # late, but it was asked for
    assert not berlin.refusals()


def test_a_path_is_asked_of_another_when_a_holder_does_not_answer(sites: Any) -> None:
    students_of = {"tokyo": ("berlin", "lima", "oslo")}
    chain = sites.chain("tokyo", 3)
    store = type(sites.node("oslo").store)(frames={frame.frame_id: frame for frame in chain})
    oslo = student(sites, "oslo", store=store, students_of=students_of)
    berlin = student(sites, "berlin", students_of=students_of)
    net = sites.net(berlin, oslo, apart=[("berlin", "oslo")])
    greet(berlin, "lima")
    berlin.receive("lima", announce(chain[-1]))
    net.connect("berlin", "oslo")
    net.settle()
    assert berlin.store.held("tokyo") is None

    net.wait(STALL_S)
    net.wait(STALL_S)

    assert berlin.store.held("tokyo") == Version(1, 3)


def test_who_follows_a_student_with_a_local_keyframe_gets_one_from_the_teacher(sites: Any) -> None:
    tokyo, berlin = make(sites, "tokyo", obliging_ranks=True), student(sites, "berlin")
    lima = student(sites, "lima")
    net = sites.net(tokyo, berlin, lima, apart=[("tokyo", "lima"), ("berlin", "lima")])
    for frame in sites.chain("tokyo", 3):
        tokyo.publish(frame)
        net.settle()
    local = sites.frame("tokyo", 3, num_chunks=9, signer="berlin", content="local")
    berlin.store.frames[local.frame_id] = local
    berlin.prune()
    assert [frame.frame_id for frame in berlin.store.frames_of("tokyo")] == [local.frame_id]
    num_offered = len(berlin.offered)

    net.connect("berlin", "lima")
    for step in range(4, 8):
        tokyo.publish(sites.frame("tokyo", step, base=step - 1, num_chunks=1))
        net.wait(RELAY_AFTER_S)
        berlin.prune()

    assert lima.store.held("tokyo") == berlin.store.held("tokyo") == Version(1, 7)
    assert tokyo.num_keyframes_requested <= 1
    assert len(berlin.offered) == num_offered + 4, "each version once"
    assert not any(node.refusals() for node in net.nodes.values())


def test_a_relay_that_tells_nothing_is_given_up(sites: Any) -> None:
    tokyo, oslo, lima = make(sites, "tokyo"), make(sites, "oslo"), student(sites, "lima")
    greet(lima, "berlin")
    net = sites.net(tokyo, oslo, lima, apart=[("tokyo", "lima")])
    net.settle()
    tokyo.publish(sites.frame("tokyo", 1))

    for _ in range(NEWS_FACTOR + 3):
        net.wait(RELAY_AFTER_S)
        lima.receive("berlin", Ping(1))

    assert lima.store.held("tokyo") == Version(1, 1)


def test_a_fast_teacher_does_not_wait_for_a_slow_student(sites: Any) -> None:
    berlin = student(sites, "berlin")
    greet(berlin, "tokyo")
    greet(berlin, "lima")
    for peer, num_bytes in (("tokyo", 10_000_000), ("lima", 100_000)):
        berlin.gossip.links[peer].observe(0.1, num_bytes, 1.0, 0.0)
    frame = sites.frame("tokyo", 1, num_chunks=32)
    berlin.receive("lima", announce(frame))
    berlin.take_messages()

    berlin.receive("tokyo", announce(frame))

    ((peer, want),) = berlin.take_messages()
    assert peer == "tokyo" and len(want.indices) > 1, "not one chunk at a time"


def test_a_small_frame_does_not_wait_for_a_thin_link(sites: Any) -> None:
    """While a student behind a link of 1 % sent one of 4 chunks, the teacher could send 25 times as many."""
    berlin = student(sites, "berlin")
    for peer, num_bytes in (("tokyo", 10_000_000), ("lima", 100_000)):
        greet(berlin, peer)
        berlin.gossip.links[peer].observe(0.1, num_bytes, 1.0, 0.0)
    frame = sites.frame("tokyo", 1, num_chunks=4)
    berlin.take_messages()
    berlin.receive("tokyo", announce(frame))
    ((first, want),) = berlin.take_messages()
    assert first == "tokyo" and len(want.indices) == 2, "half of them, and the other students the rest"

    berlin.receive("lima", announce(frame))
    for index in want.indices:
        berlin.receive("tokyo", Chunk(frame.frame_id, index, frame.chunks[index]))

    asked = [(peer, message.indices) for peer, message in berlin.take_messages() if isinstance(message, Want)]
    assert {peer for peer, _ in asked} == {"tokyo"}
    assert sorted((*want.indices, *(index for _, indices in asked for index in indices))) == [0, 1, 2, 3]


# --- what is asked for again and again -------------------------------------------------------------------------


def test_a_follower_is_told_once(sites: Any) -> None:
    tokyo = make(sites, "tokyo")
    greet(tokyo, "oslo")
    tokyo.publish(sites.frame("tokyo", 1))
    tokyo.take_messages()

    for _ in range(5):
        tokyo.receive("oslo", Follow("tokyo", None, 0))

    assert len(tokyo.take_messages()) == 1


def test_who_begins_its_session_anew_all_the_time_is_quarantined(sites: Any) -> None:
    tokyo = make(sites, "tokyo")
    greet(tokyo, "lima")
    hello = Hello(HELLO_VERSION, "run", members_digest(sites.members), bytes(32), 0, 0)

    for _ in range(20):
        tokyo.receive("lima", Refusal("no", "no"))
        tokyo.receive("lima", hello)

    assert quarantined(tokyo) == ["lima"] and tokyo.gossip.peers_ready == ()


def test_who_comes_and_goes_all_the_time_is_quarantined(sites: Any) -> None:
    tokyo = make(sites, "tokyo")
    for index in range(MAX_REFUSALS + int(MAX_BURST_SESSIONS)):
        greet(tokyo, "lima")
        tokyo.receive("lima", Refusal("w" * (1 + index % 32), "why"))
        tokyo.feed(PeerClosed("lima", "it left"))

    assert quarantined(tokyo) == ["lima"]
    assert set(tokyo.refusals()) == {("lima", "refused"), ("lima", "flooding"), ("lima", "quarantined")}


def test_a_link_that_breaks_every_second_is_nobodys_fault(sites: Any) -> None:
    tokyo = make(sites, "tokyo")
    for _ in range(1000):
        greet(tokyo, "lima")
        tokyo.feed(PeerClosed("lima", "the connection broke"))
        tokyo.now_s += 1.0
    assert not tokyo.refusals()


def test_a_reader_that_wants_nothing_more_keeps_its_frame_no_longer_than_that(sites: Any) -> None:
    old, new = sites.frame("tokyo", 1), sites.frame("tokyo", 2)
    tokyo = make(sites, "tokyo")
    greet(tokyo, "lima")
    tokyo.publish(old)
    tokyo.receive("lima", Want(old.frame_id, (0,)))
    tokyo.publish(new)

    assert old.frame_id in tokyo.gossip.frames_in_use(READER_IDLE_S - 1.0)
    assert old.frame_id not in tokyo.gossip.frames_in_use(READER_IDLE_S)
