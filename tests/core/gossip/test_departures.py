"""A retired member's frames go on travelling, and nobody passes frames to a member that their origin has revoked."""

from __future__ import annotations

from typing import Any

import pytest

from p2pcodistill.core.gossip import withholding
from p2pcodistill.core.gossip.events import MemberRevoked, StatementDeclared
from p2pcodistill.core.gossip.messages import Announce, Chunk, Gone, Statement, Want

NAMES = ("berlin", "tokyo", "lima", "oslo")
STUDENTS = {name: tuple(other for other in NAMES if other != name) for name in NAMES}
TOPICS = {withholding.TOPIC_NAME: withholding.TOPIC}


def member(sites: Any, name: str, **more: Any) -> Any:
    return sites.node(name, teachers=STUDENTS[name], students=STUDENTS[name], students_of=STUDENTS, **more)


@pytest.mark.parametrize(("is_retired", "step"), [(True, 3), (False, None)])
def test_the_last_version_of_a_retired_member_reaches_who_is_behind_or_new(
    sites: Any, is_retired: bool, step: int | None
) -> None:
    flooded = {"neighbours_of": STUDENTS}
    berlin, tokyo, oslo = (member(sites, name, **flooded) for name in ("berlin", "tokyo", "oslo"))
    net = sites.net(berlin, tokyo, oslo)
    for frame in sites.chain("oslo", 3):
        oslo.publish(frame)
        net.settle()
        if frame.version.step == 1:
            net.cut("tokyo", "oslo")
            net.cut("tokyo", "berlin")

    stores = {"berlin": berlin.store, "tokyo": tokyo.store, "lima": None}
    nodes = [member(sites, name, store=store, **flooded) for name, store in stores.items()]
    for node in nodes:
        node.feed(MemberRevoked("oslo", "it has left", is_retired))
    oslo = member(sites, "oslo", store=oslo.store, **flooded)
    oslo.publish(sites.frame("oslo", 4, base=3))
    net = sites.net(*nodes, oslo, apart=[("berlin", "lima")])
    net.settle()
    net.wait(30)

    held = [node.store.held("oslo") for node in nodes]
    assert [version and version.step for version in held] == [3, step or 1, step]
    assert [signed.version.step for signed in nodes[2].offered][-1:] == ([3] if is_retired else [])
    assert {refusal for node in nodes for refusal in node.refusals()} == {("oslo", "revoked")}


def revoke(node: Any, name: str) -> None:
    node.feed(StatementDeclared(withholding.TOPIC_NAME, withholding.encode_names([name])))
    node.feed(MemberRevoked(name, "it is listed under `revoked`"))


@pytest.mark.parametrize("is_connected_first", [False, True])
def test_frames_are_passed_on_to_all_but_whom_their_origin_has_revoked(
    sites: Any, is_connected_first: bool
) -> None:
    berlin, tokyo, lima, oslo = (member(sites, name, topics=TOPICS) for name in NAMES)
    frame = sites.frame("tokyo", 1)
    if not is_connected_first:
        revoke(tokyo, "oslo")
        tokyo.publish(frame)
    net = sites.net(berlin, tokyo, lima, oslo, apart=[("tokyo", "lima")])
    net.settle()
    if is_connected_first:
        revoke(tokyo, "oslo")
        tokyo.publish(frame)
    berlin.publish(sites.frame("berlin", 1))
    for _ in range(6):
        net.wait(10)  # oslo looks for a relay

    assert berlin.store.held("tokyo") == lima.store.held("tokyo") == frame.version
    assert oslo.store.held("berlin") and not oslo.store.held("tokyo")
    assert [origin for origin, _ in oslo.versions_announced()] == ["berlin"]
    for link in (("tokyo", "berlin"), ("berlin", "lima")):
        about = [
            type(one)
            for one in net.history[link]
            if isinstance(one, Statement) or (isinstance(one, Announce) and one.body == frame.signed.body)
        ]
        assert about[:2] == [Statement, Announce]

    restarted = member(
        sites,
        "berlin",
        store=berlin.store,
        topics=TOPICS,
        statements=list(berlin.gossip.statements.newest(withholding.TOPIC_NAME).values()),
    )
    sites.net(restarted, member(sites, "oslo", topics=TOPICS)).settle()
    restarted.receive("oslo", Want(frame.frame_id, (0,)))
    assert restarted.take_messages() == [("oslo", Gone(frame.frame_id))]


def test_a_peer_that_has_not_taken_the_statement_gets_no_frames(sites: Any) -> None:
    tokyo, berlin = member(sites, "tokyo", topics=TOPICS), member(sites, "berlin")
    revoke(tokyo, "oslo")
    frame = sites.frame("tokyo", 1)
    tokyo.publish(frame)
    net = sites.net(tokyo, berlin)
    net.wait(60)

    assert not any(isinstance(one, Announce | Chunk) for one in net.history["tokyo", "berlin"])

    tokyo.feed(StatementDeclared(withholding.TOPIC_NAME, withholding.encode_names([])))
    net.settle()
    assert berlin.store.held("tokyo") == frame.version
