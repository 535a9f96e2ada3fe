"""Whom an origin's frames must not reach, whoever holds them.

Students and relays pass on the frames of others, so it is not enough for a site to refuse a member itself. It signs a
statement with the names of those whom it has revoked, and every site keeps to that for all frames of the signer.

The statement travels ahead of the frames: a peer is only told of them, and served, once it has been sent the statement. So
a release that does not know the topic, and would pass the frames on, does not get them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.manifest import claimed_origin
from p2pcodistill.core.gossip.codec import is_announcement
from p2pcodistill.core.gossip.events import Action, Report, SendPayload
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.gossip.statements import Statements, Topic
from p2pcodistill.core.telemetry import node_events
from p2pcodistill.errors import NotAgreedError

TOPIC_NAME = "withheld"
TOPIC = Topic("list of revoked members")
PATIENCE_S = 10.0
"""A peer subscribes right behind its hello. One that has not done so after this time never will."""


def encode_names(names: Collection[str]) -> bytes:
    """The body of the statement that withholds its signer's frames from these members."""
    return " ".join(sorted(names)).encode()


@dataclass(slots=True)
class _Waiting:
    since_s: float
    announcements: deque[SendPayload] = field(default_factory=lambda: deque(maxlen=MAX_SERIES_CHAIN_FRAMES))
    is_reported: bool = False


class Withholding:
    """What one site keeps from its `ready` peers, going by the `statements`. Both change outside."""

    def __init__(self, statements: Statements, ready: Collection[str]) -> None:
        self._statements, self._ready = statements, ready
        self._held = statements.newest(TOPIC_NAME) if statements.has_topic(TOPIC_NAME) else {}
        # What a member has asked for still holds once it is refused here itself, and its statement is dropped.
        self._known: dict[str, tuple[Statement, frozenset[str]]] = {}
        self._waiting: dict[tuple[str, str], _Waiting] = {}  # by peer and origin
        self._read()

    def allows(self, peer: str, origin: str | None) -> bool:
        """Whether `peer` may have the frames of `origin` now."""
        if origin not in self._known or peer == origin:
            return True
        statement, names = self._known[origin]
        return not names or (peer not in names and self._statements.is_held_by(peer, statement))

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._waiting = {key: waiting for key, waiting in self._waiting.items() if key[0] != peer}

    def screen(self, actions: list[Action], now_s: float) -> list[Action]:
        """`actions` without the announcements that may not be made, or not yet, and with those whose time has come."""
        if not self._held and not self._known:
            return actions
        self._read()
        return [action for action in actions if not self._holds_back(action, now_s)] + self._release(now_s)

    def _read(self) -> None:
        for origin, statement in self._held.items():
            if origin not in self._known or self._known[origin][0] is not statement:
                self._known[origin] = statement, frozenset(statement.body.decode(errors="replace").split())

    def _holds_back(self, action: Action, now_s: float) -> bool:
        if type(action) is not SendPayload or not is_announcement(action.payload):
            return False
        peer, origin = action.peer, claimed_origin(bytes(action.payload[1]))
        names = self._known[origin][1] if origin in self._known else ()
        if not names or peer == origin:
            return False
        if (
            peer not in names and peer in self._ready
        ):  # it goes behind the statement, even among these actions
            self._waiting.setdefault((peer, origin), _Waiting(now_s)).announcements.append(action)
        return True

    def _release(self, now_s: float) -> list[Action]:
        actions: list[Action] = []
        for (peer, origin), waiting in list(self._waiting.items()):
            names = self._known[origin][1]
            if self.allows(peer, origin):
                actions += self._waiting.pop((peer, origin)).announcements
            elif peer in names:
                del self._waiting[peer, origin]
            elif not waiting.is_reported and now_s - waiting.since_s >= PATIENCE_S:
                waiting.is_reported = True
                why = (
                    f"{peer} gets no checkpoints of {origin}, since it could pass them on to a member that {origin} has "
                    f"revoked: install a newer release of p2pcodistill at {peer}"
                )
                actions.append(Report(node_events.Refused(peer, NotAgreedError.reason, why)))
        return actions
