"""Paces and receipts between nodes."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pcodistill.core.checkpoint import position
from p2pcodistill.core.gossip.codec import decode_message, encode_message, send
from p2pcodistill.core.gossip.messages import MAX_PACE_BYTES, AskReceipt, Pace, Receipt
from p2pcodistill.core.gossip.pacing import Pacing
from p2pcodistill.core.gossip.sessions import MAX_MESSAGES_PER_S
from p2pcodistill.errors import OversizedError, RefusedError


def connected(fetched=(), suspects=()) -> Pacing:
    role = SimpleNamespace(teachers=["teacher"], students=["student"])
    pacing = Pacing(role, fetched.__contains__, suspects.__contains__)
    assert [pacing.open(peer) for peer in ("teacher", "student", "other")] == [[], [], []]
    return pacing


def test_the_messages_of_version_11_keep_their_bytes():
    payloads = {
        Pace(b"ab"): (b"\x91\x13", b"ab"),
        AskReceipt(3): (b"\x92\x14\x03",),
        Receipt(3): (b"\x92\x15\x03",),
    }
    for message, payload in payloads.items():
        assert encode_message(message) == payload and decode_message(payload) == message
    with pytest.raises(OversizedError):
        decode_message(encode_message(Pace(bytes(MAX_PACE_BYTES + 1))))


def test_nothing_is_sent_until_the_ranks_ask_and_then_only_to_students():
    pacing = connected()
    assert pacing.publish() == pacing.next_actions(0.0) == []
    pacing.own = b"far"
    expected = [send("student", Pace(b"far")), send("student", AskReceipt(1))]
    assert pacing.next_actions(0.0) + pacing.publish() == expected
    pacing.close("student")
    assert not pacing.lacking and pacing.open("student") == expected


def test_a_student_lacks_a_checkpoint_until_its_newest_receipt_or_its_silence():
    pacing = connected(suspects=(suspects := set()))
    pacing.own = b""
    pacing.publish()
    pacing.publish()
    pacing.hear("student", Receipt(1))
    assert pacing.lacking == ("student",)
    pacing.hear("student", Receipt(2))
    assert not pacing.lacking
    pacing.publish()
    suspects.add("student")
    assert not pacing.lacking


def test_one_receipt_is_sent_when_nothing_is_left_to_fetch():
    pacing = connected(fetched := {"teacher"})
    pacing.hear("teacher", AskReceipt(1))
    pacing.hear("teacher", AskReceipt(2))
    assert pacing.next_actions(0.0) == []
    fetched.clear()
    assert pacing.next_actions(0.0) + pacing.next_actions(1.0) == [send("teacher", Receipt(2))]


@pytest.mark.parametrize(
    ("peer", "message"),
    [("other", Pace(b"")), ("student", AskReceipt(1)), ("teacher", Receipt(0)), ("student", Receipt(1))],
)
def test_what_is_not_a_peers_to_say_is_refused(peer, message):
    with pytest.raises(RefusedError, match=peer):
        connected().hear(peer, message)


def test_fast_ranks_cause_no_flood_and_their_last_pace_is_sent():
    pacing, sent = connected(), []
    for step in range(10_000):
        pacing.own = b"%d" % step
        sent += pacing.next_actions(step / 1000)
    assert len(sent) < 10 * MAX_MESSAGES_PER_S / 2
    assert (sent + pacing.next_actions(11.0))[-1] == send("student", Pace(b"9999"))


def test_the_pace_and_the_receipts_have_the_recorded_bytes() -> None:
    recorded = json.loads((Path(__file__).parent / "golden/version-11.json").read_bytes())
    payloads = [tuple(map(bytes.fromhex, parts)) for parts in recorded["messages"]]
    pace, *others = messages = [*map(decode_message, payloads)]
    assert position.ProgressReport.decode(pace.data) == position.ProgressReport(
        progress=0.5, published=0.375, interval=0.125, shortest=0.0625, is_last=True
    )
    assert others == [Pace(b""), AskReceipt(70000), Receipt(70000)]
    assert [*map(encode_message, messages)] == payloads
