"""A member that only relays hears of no frame and no card, unless an older release needs that and the site allows it."""

from __future__ import annotations

from typing import Any

import pytest

from p2pcodistill.core.gossip import withholding
from p2pcodistill.core.gossip.events import Declared, TrainingFinished
from p2pcodistill.core.gossip.messages import (
    Announce,
    CatchUp,
    Chunk,
    Finished,
    Follow,
    Outdated,
    Refusal,
    Statement,
    Terms,
    Want,
)
from p2pcodistill.core.gossip.protocol import DEFAULT_RELAY_AFTER_S
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.telemetry.node_events import RelayReads

HUB, TRAINING = "oslo", ("berlin", "tokyo", "lima")
TOPICS = {
    "card": Topic("card", follows_frames=True),
    "other": Topic("other"),
    "list": Topic("list", precedes_agreement=True),
    withholding.TOPIC_NAME: withholding.TOPIC,
}


class Run:
    """Three sites that teach each other, and the relay. Sites are connected with each other unless the relay or one of them
    is `old`. An old member knows of no relays, and states this `version`."""

    def __init__(self, sites: Any, *, old: str = "", version: int = 8, refusing: str = "") -> None:
        self.sites, self.version, self.refusing = sites, version, refusing
        self.nodes = {name: self.node(name, is_old=name == old) for name in (HUB, *TRAINING)}
        apart = [(a, b) for a in TRAINING for b in TRAINING if old in (a, b, HUB)]
        self.net = sites.net(*self.nodes.values(), apart=apart)
        self.net.settle()

    def node(self, name: str, *, is_old: bool) -> Any:
        students_of = {site: [other for other in TRAINING if other != site] for site in TRAINING}
        others = students_of.get(name, ())
        node = self.sites.node(
            name,
            teachers=others,
            students=others,
            students_of=students_of,
            topics=TOPICS,
            relay_members=() if is_old else (HUB,),
            relays_may_read=name != self.refusing,
        )
        if is_old:
            node.gossip._handshake.terms = Terms(6, self.version)
        return node

    def train(self, step: int = 0) -> None:
        for name in TRAINING:
            self.nodes[name].publish(self.sites.frame(name, step))
            for topic in ("card", "other", "list"):
                self.nodes[name].feed(Declared(topic, b"text"))
        for _ in range(4):
            self.net.wait(DEFAULT_RELAY_AFTER_S)

    def learnt(self, name: str) -> set[str]:
        return {signed.manifest.origin for signed in self.nodes[name].offered}

    def told_hub(self, *names: str) -> list[Any]:
        return [message for name in names for message in self.net.history[name, HUB]]

    def readable(self, *names: str) -> list[Any]:
        """What these sites have sent the relay of frames, and of statements other than the list."""
        return [
            message
            for message in self.told_hub(*names)
            if isinstance(message, Announce | Chunk | Want | Follow | CatchUp)
            or (isinstance(message, Statement) and message.topic != "list")
        ]

    def warnings(self, name: str) -> list[RelayReads]:
        return [event for event in self.nodes[name].events if isinstance(event, RelayReads)]


def test_the_relay_gets_the_list_and_who_has_finished_and_nothing_else(sites: Any) -> None:
    run = Run(sites)
    run.net.cut("berlin", "tokyo")  # a missing teacher is no reason to ask the relay
    run.train()
    run.nodes["lima"].feed(TrainingFinished())
    run.net.settle()
    assert run.learnt("berlin") == {"tokyo", "lima"}
    assert run.readable(*TRAINING) == [] and not run.nodes[HUB].store.frames
    assert set(run.nodes[HUB].gossip.statements.newest("list")) == set(TRAINING)
    assert [one.member for one in run.told_hub(*TRAINING) if isinstance(one, Finished)] == ["lima"]
    assert not any(run.warnings(name) or run.nodes[name].refusals() for name in run.nodes)


@pytest.mark.parametrize("claims_old_member", [False, True])
def test_a_relay_that_asks_all_the_same_gets_nothing(sites: Any, claims_old_member: bool) -> None:
    run = Run(sites, refusing="berlin" if claims_old_member else "")
    run.train()
    asked = [Outdated("lima", True)] if claims_old_member else []
    asked += [Follow("berlin", None, 0), CatchUp(None), Want(sites.frame("berlin", 0).frame_id, (0, 1))]
    for message in asked:
        run.nodes["berlin"].receive(HUB, message)
    run.train(step=1)
    assert run.readable("berlin") == []


@pytest.mark.parametrize("version", [7, 8])
def test_an_older_member_works_through_the_relay_and_everybody_is_told(sites: Any, version: int) -> None:
    run = Run(sites, old="lima", version=version)
    run.train()
    for name in TRAINING:
        assert run.learnt(name) == set(TRAINING) - {name}
    for name in ("berlin", "tokyo", HUB):
        assert run.warnings(name) == [RelayReads(HUB, ["lima"])] and run.nodes[name].refusals() == []
    assert "oslo can read" in run.warnings("berlin")[0].in_words("berlin")
    statements = {(one.topic, one.signer) for one in run.readable("berlin") if isinstance(one, Statement)}
    assert statements == {("card", "berlin")}
    assert set(run.nodes["lima"].gossip.statements.newest("card")) == (
        {"lima"} if version == 7 else {*TRAINING}
    )

    run.net.cut("lima", HUB)
    run.net.connect("lima", HUB)
    run.net.settle()
    (notice,) = (one for one in run.net.history[HUB, "lima"] if isinstance(one, Refusal))
    assert "oslo can read" in notice.why
    assert run.nodes["lima"].gossip.peers_ready == (HUB,)


def test_once_that_member_is_updated_the_relay_reads_no_more(sites: Any) -> None:
    run = Run(sites, old="lima")
    run.train()
    run.net.cut("lima", HUB)
    run.nodes["lima"] = run.net.nodes["lima"] = run.node("lima", is_old=False)
    for peer in (HUB, "berlin", "tokyo"):
        run.net.connect("lima", peer)
    run.net.settle()
    run.net.history.clear()
    run.train(step=1)
    assert run.readable(*TRAINING) == []
    assert run.warnings("berlin")[-1] == run.warnings(HUB)[-1] == RelayReads(HUB, [])


def test_an_older_relay_passes_everything_on_and_sites_say_so(sites: Any) -> None:
    run = Run(sites, old=HUB)
    run.train()
    for name in TRAINING:
        assert run.learnt(name) == set(TRAINING) - {name}
        assert set(run.nodes[name].gossip.statements.newest("card")) == set(TRAINING)
        assert run.warnings(name) == [RelayReads(HUB, [HUB])]


@pytest.mark.parametrize("old", [HUB, "lima"])
def test_a_site_that_refuses_gives_the_relay_nothing_and_nor_do_others_on_its_behalf(
    sites: Any, old: str
) -> None:
    run = Run(sites, old=old, refusing="berlin")
    if old == HUB:
        run.net.connect("berlin", "tokyo")
    run.train()
    assert run.learnt("tokyo") == {"berlin", "lima"}
    run.nodes["tokyo"].receive(HUB, Want(sites.frame("berlin", 0).frame_id, (0,)))
    run.net.settle()
    hub = run.nodes[HUB]
    assert run.readable("berlin") == [] and run.warnings("berlin") == [
        RelayReads(HUB, [old], is_refused=True)
    ]
    assert sites.frame("berlin", 0).frame_id not in {
        getattr(one, "frame_id", "") for one in run.readable("tokyo")
    }
    assert hub.store.frames_of("tokyo") and not hub.store.frames_of("berlin")
    assert "berlin" not in hub.gossip.statements.newest("card")


def test_a_relay_that_begins_to_read_first_learns_whom_frames_must_not_reach(sites: Any) -> None:
    run = Run(sites)
    run.nodes["berlin"].feed(Declared(withholding.TOPIC_NAME, withholding.encode_names(["lima"])))
    run.net.settle()
    held = run.nodes[HUB].gossip.statements.newest(withholding.TOPIC_NAME)
    assert not held
    run.nodes["berlin"].receive(HUB, Outdated("lima", True))
    run.net.settle()
    assert set(held) == {"berlin"}


def test_only_a_relay_may_call_a_member_old(sites: Any) -> None:
    run = Run(sites)
    run.nodes["berlin"].receive("tokyo", Outdated("lima", True))
    run.nodes["berlin"].receive(HUB, Outdated("nobody", True))
    assert run.nodes["berlin"].refusals() == [("tokyo", "malformed"), (HUB, "malformed")]
    assert not run.warnings("berlin")
