"""Signed statements reach all members, the newest of each signer counts, and nothing else changes what a site holds."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.core.gossip.events import KeepStatement, MemberRevoked, StatementDeclared, StatementFound
from p2pcodistill.core.gossip.messages import (
    MAX_STATEMENT_BYTES,
    Statement,
    Subscribe,
)
from p2pcodistill.core.gossip.statements import MAX_BURST_STATEMENTS, Topic, sign_statement
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.errors import MalformedError


def check_card(statement: Statement) -> None:
    if statement.body == b"nonsense":
        raise MalformedError("it makes no sense")


TOPICS = {
    "card": Topic("card", max_bytes=100, check=check_card),
    "list": Topic("list", signers=["tokyo"], precedes_agreement=True),
}


def signed(sites: Any, topic: str, signer: str, serial: int, body: bytes = b"text", **how: str) -> Statement:
    sign = sites.identities[how.get("key", signer)].sign
    return sign_statement(sign, how.get("run", "run"), topic, signer, serial, body)


def bodies(node: Any, topic: str = "card") -> dict[str, bytes]:
    return {signer: one.body for signer, one in node.gossip.statements.newest(topic).items()}


def test_the_newest_reaches_all_members_also_when_its_signer_has_gone(sites: Any) -> None:
    berlin, tokyo, lima, oslo = (sites.node(name, topics=TOPICS) for name in sites.members)
    apart = [("berlin", "lima"), *(("oslo", name) for name in sites.members)]
    net = sites.net(berlin, tokyo, lima, oslo, apart=apart)
    net.settle()
    berlin.feed(StatementDeclared("card", b"first"))
    berlin.feed(StatementDeclared("card", b"second"))
    net.settle()
    net.cut("berlin", "tokyo")

    net.connect("lima", "oslo")
    net.settle()

    assert [bodies(node) for node in net.nodes.values()] == 4 * [{"berlin": b"second"}]
    assert not any(node.refusals() for node in net.nodes.values())
    assert not any(isinstance(message, Statement) for message in net.history["tokyo", "berlin"])


def test_only_what_may_settle_it_travels_between_sites_that_disagree(sites: Any) -> None:
    tokyo = sites.node("tokyo", topics=TOPICS, topology_digest=b"t" * 32)
    berlin = sites.node("berlin", topics=TOPICS)
    tokyo.feed(StatementDeclared("card", b"card"))
    tokyo.feed(StatementFound(signed(sites, "list", "tokyo", 7)))

    sites.net(tokyo, berlin).settle()

    assert berlin.gossip.peers_ready == ()
    assert (bodies(berlin, "list"), bodies(berlin)) == ({"tokyo": b"text"}, {})


@pytest.mark.parametrize(
    ("make", "reason", "words"),
    [
        (lambda s: signed(s, "list", "tokyo", 6, key="lima"), "bad-signature", "tokyo has not signed that"),
        (lambda s: signed(s, "list", "tokyo", 6, run="other"), "bad-signature", "for this run"),
        (lambda s: replace(signed(s, "list", "tokyo", 4), serial=6), "bad-signature", "list 6"),
        (lambda s: replace(signed(s, "card", "tokyo", 6), topic="list"), "bad-signature", "list 6"),
        (lambda s: signed(s, "list", "tokyo", 4), "replayed", "this site has number 5"),
        (lambda s: signed(s, "list", "lima", 6), "unknown-peer", "'lima' may not sign"),
        (lambda s: signed(s, "card", "stranger", 1), "unknown-peer", "'stranger' may not sign"),
        (lambda s: signed(s, "card", "lima", 1, bytes(101)), "oversized", "over the cap of 100"),
        (lambda s: signed(s, "list", "tokyo", 6, bytes(MAX_STATEMENT_BYTES + 1)), "oversized", "STATEMENT"),
        (lambda s: signed(s, "card", "lima", 1, b"nonsense"), "malformed", "it makes no sense"),
        (lambda s: signed(s, "other", "lima", 1), "unasked", "'other'"),
        (lambda _: Subscribe("card", ()), "malformed", "twice"),
    ],
)
def test_what_is_not_acceptable_is_refused_by_name(sites: Any, make: Any, reason: str, words: str) -> None:
    held = signed(sites, "list", "tokyo", 5)
    berlin, lima, oslo = (sites.node(n, topics=TOPICS, statements=[held]) for n in ("berlin", "lima", "oslo"))
    sites.net(berlin, lima, oslo).settle()

    actions = berlin.receive("lima", make(sites))

    assert berlin.refusals() == [("lima", reason)] and words in berlin.events[-1].why
    assert not berlin.sent and not any(isinstance(action, KeepStatement) for action in actions)
    assert berlin.gossip.statements.newest("list") == {"tokyo": held} and not bodies(berlin)


def test_a_signer_that_floods_is_cut_short_and_the_messenger_is_not_blamed(sites: Any) -> None:
    berlin, lima = (sites.node(name, topics=TOPICS) for name in ("berlin", "lima"))
    sites.net(berlin, lima).settle()

    for serial in range(1, 200):
        berlin.receive("lima", signed(sites, "card", "tokyo", serial))

    assert berlin.gossip.statements.newest("card")["tokyo"].serial == MAX_BURST_STATEMENTS
    assert set(berlin.refusals()) == {("lima", "flooding")} and berlin.gossip.peers_ready == ("lima",)


def test_what_a_revoked_member_has_signed_no_longer_counts(sites: Any) -> None:
    berlin = sites.node("berlin", topics=TOPICS, statements=[signed(sites, "card", "tokyo", 1)])
    sites.net(berlin, sites.node("lima", topics=TOPICS)).settle()

    berlin.feed(MemberRevoked("tokyo", "it has left"))
    berlin.receive("lima", signed(sites, "card", "tokyo", 2))

    assert not bodies(berlin) and not berlin.refusals()


def test_a_site_that_has_lost_its_store_continues_after_its_last_statement(sites: Any) -> None:
    lima = sites.node("lima", topics=TOPICS, statements=[signed(sites, "card", "berlin", 50)])
    berlin = sites.node("berlin", topics=TOPICS)
    net = sites.net(berlin, lima)
    net.settle()

    berlin.feed(StatementDeclared("card", b"back"))
    net.settle()

    assert bodies(lima) == {"berlin": b"back"}


def test_the_store_keeps_the_last_of_each_signer_and_leaves_out_what_is_corrupted(
    sites: Any, tmp_path: Path
) -> None:
    store = StatementStore(tmp_path)
    statements = [signed(sites, "card", *of) for of in (("lima", 1), ("lima", 2), ("oslo", 1), ("tokyo", 1))]
    for statement in statements:
        store.keep(statement)
    (tmp_path / "statements/card/oslo.signed").write_bytes(b"\x00\x05rubbish")

    assert StatementStore(tmp_path).load() == [statements[1], statements[3]]
