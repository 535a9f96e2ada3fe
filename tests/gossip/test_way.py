"""The way of a message stays short: which modules run code between a payload and the actions that follow from it."""

from __future__ import annotations

import sys
from collections import defaultdict
from types import FrameType
from typing import Any, get_args

import pytest

from p2pcodistill.gossip.codec import decode_message
from p2pcodistill.gossip.events import Action, Event, PayloadReceived, TrainingFinished
from p2pcodistill.gossip.messages import Ballast, Gone, Message, NoPath, Refusal
from p2pcodistill.gossip.protocol import DEFAULT_RELAY_AFTER_S, Gossip

MAX_MODULES = 5
LIBRARIES = {"allowance", "checkpoint.chain", "checkpoint.manifest", "errors", "flow", "identity"}
"""They check a signature, find a path or keep a rate for their caller, and pass nothing on."""


def test_no_message_passes_through_more_than_five_modules(
    sites: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    ways: defaultdict[type, set[str]] = defaultdict(set)
    handle = Gossip.handle

    def traced(gossip: Gossip, event: Event, now_s: float) -> list[Action]:
        if not isinstance(event, PayloadReceived):
            return handle(gossip, event, now_s)
        way, before = ways[type(decode_message(event.payload))], sys.getprofile()

        def note(frame: FrameType, *_: object) -> None:
            package, _dot, module = frame.f_globals.get("__name__", "").partition(".")
            # The methods that dataclasses write have no file.
            if package == "p2pcodistill" and frame.f_code.co_filename.endswith(".py"):
                way.add(module)

        sys.setprofile(note)
        try:
            return handle(gossip, event, now_s)
        finally:
            sys.setprofile(before)

    monkeypatch.setattr(Gossip, "handle", traced)
    students = ("berlin", "lima")
    settings = {"students_of": {"tokyo": students}, "ping_interval_s": 5.0}
    tokyo = sites.node("tokyo", students=students, **settings)
    berlin, lima = (sites.node(name, teachers=["tokyo"], **settings) for name in students)
    *earlier, last = sites.chain("tokyo", 3)
    for frame in earlier:
        tokyo.publish(frame)
    net = sites.net(tokyo, berlin, lima, apart=[("tokyo", "lima")])
    for _ in range(3):  # lima follows tokyo through berlin
        net.wait(DEFAULT_RELAY_AFTER_S)
    tokyo.publish(last)
    lima.feed(TrainingFinished())
    net.settle()
    net.connect("tokyo", "lima")
    net.settle()
    for message in (Gone(last.frame_id), NoPath("tokyo"), Ballast(b"0"), Refusal("revoked", "farewell")):
        berlin.receive("tokyo", message)

    assert ways.keys() == set(get_args(Message)), "every kind of message has arrived"
    handlers = set().union(*ways.values()) - LIBRARIES
    assert "gossip.protocol" in handlers and len(handlers) <= MAX_MODULES, sorted(handlers)
