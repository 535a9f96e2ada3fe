"""A member that only relays hears of no frame and no card, whatever it claims."""

from __future__ import annotations

from typing import Any

from p2pcodistill.core.gossip import withholding
from p2pcodistill.core.gossip.events import StatementDeclared, TrainingFinished
from p2pcodistill.core.gossip.messages import (
    Announce,
    CatchUp,
    Chunk,
    Finished,
    Follow,
    Statement,
    Want,
)
from p2pcodistill.core.gossip.protocol import DEFAULT_RELAY_AFTER_S
from p2pcodistill.core.gossip.statements import Topic

HUB, TRAINING = "oslo", ("berlin", "tokyo", "lima")
TOPICS = {
    "card": Topic("card", precedes_agreement=True, describes_site=True),
    "other": Topic("other"),
    "list": Topic("list", precedes_agreement=True),
    withholding.TOPIC_NAME: withholding.TOPIC,
}


class Run:
    """Three sites that teach each other, and the relay."""

    def __init__(self, sites: Any) -> None:
        self.sites = sites
        self.nodes = {name: self.node(name) for name in (HUB, *TRAINING)}
        self.net = sites.net(*self.nodes.values())
        self.net.settle()

    def node(self, name: str) -> Any:
        students_of = {site: [other for other in TRAINING if other != site] for site in TRAINING}
        others = students_of.get(name, ())
        return self.sites.node(
            name,
            teachers=others,
            students=others,
            students_of=students_of,
            topics=TOPICS,
            relay_members=(HUB,),
        )

    def train(self, step: int = 0) -> None:
        for name in TRAINING:
            self.nodes[name].publish(self.sites.frame(name, step))
            for topic in ("card", "other", "list"):
                self.nodes[name].feed(StatementDeclared(topic, b"text"))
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
    assert not any(run.nodes[name].refusals() for name in run.nodes)


def test_a_relay_that_asks_all_the_same_gets_nothing(sites: Any) -> None:
    run = Run(sites)
    run.train()
    asked = [Follow("berlin", None, 0), CatchUp(None), Want(sites.frame("berlin", 0).frame_id, (0, 1))]
    for message in asked:
        run.nodes["berlin"].receive(HUB, message)
    run.train(step=1)
    assert run.readable("berlin") == []


def test_a_relay_follows_nobody_for_a_member_that_asks(sites: Any) -> None:
    run = Run(sites)
    run.nodes[HUB].receive("berlin", Follow("tokyo", None, 0))
    run.net.settle()
    assert not [one for one in run.net.history[HUB, "tokyo"] if isinstance(one, Follow)]
