"""Keeps a site's checkpoints from the members that it has revoked, whichever peer has a copy.

Other sites forward checkpoints, so it is not enough for a site to refuse a member itself. It signs a statement with the
names of the members that it has revoked, and every site enforces that for all checkpoints of the signer.

The statement is sent first: checkpoints are only announced and served to a peer that has been sent the statement.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.manifest import claimed_origin
from p2pcodistill.core.gossip.codec import is_announcement
from p2pcodistill.core.gossip.events import Action, SendPayload
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.gossip.statements import Statements, Topic

TOPIC_NAME = "withheld"
TOPIC = Topic("list of revoked members")


def encode_names(names: Collection[str]) -> bytes:
    """The body of the statement that withholds its signer's frames from these members."""
    return " ".join(sorted(names)).encode()


class FrameAccessControl:
    """Decides which checkpoints one site withholds from its `ready` peers, by the `statements`. The caller updates both."""

    def __init__(self, statements: Statements, ready: Collection[str]) -> None:
        self._statements, self._ready = statements, ready
        self._held = statements.newest(TOPIC_NAME) if statements.has_topic(TOPIC_NAME) else {}
        # What a member has asked for still holds once it is refused here itself, and its statement is dropped.
        self._known: dict[str, tuple[Statement, frozenset[str]]] = {}
        self._waiting: dict[tuple[str, str], deque[SendPayload]] = {}  # by peer and origin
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

    def screen(self, actions: list[Action]) -> list[Action]:
        """`actions` without the announcements that may not be made, or not yet, and with those whose time has come."""
        if not self._held and not self._known:
            return actions
        self._read()
        return [action for action in actions if not self._holds_back(action)] + self._release()

    def _read(self) -> None:
        for origin, statement in self._held.items():
            if origin not in self._known or self._known[origin][0] is not statement:
                self._known[origin] = statement, frozenset(statement.body.decode(errors="replace").split())

    def _holds_back(self, action: Action) -> bool:
        if type(action) is not SendPayload or not is_announcement(action.payload):
            return False
        peer, origin = action.peer, claimed_origin(bytes(action.payload[1]))
        names = self._known[origin][1] if origin in self._known else ()
        if not names or peer == origin:
            return False
        if peer not in names and peer in self._ready:
            # It goes behind the statement, even among these actions.
            self._waiting.setdefault((peer, origin), deque(maxlen=MAX_SERIES_CHAIN_FRAMES)).append(action)
        return True

    def _release(self) -> list[Action]:
        actions: list[Action] = []
        for peer, origin in list(self._waiting):
            if self.allows(peer, origin):
                actions += self._waiting.pop((peer, origin))
            elif peer in self._known[origin][1]:
                del self._waiting[peer, origin]
        return actions
