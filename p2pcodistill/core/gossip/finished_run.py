"""How a site knows that it has finished its run before, so that a second training does not inherit the first.

The store remembers it. A site with a new folder is told by a peer that is still there: that shows the site its own
statement that it has finished, or has finished itself and knows frames of a site that remembers none. A site of which no
peer knows anything is a latecomer.

Only the ranks know whether they resume or begin at step 0, so it is they who refuse. Until they have gone on, the site
announces nothing: a peer with a new folder would take the old frames for those of the new training. Members of a global
model do announce, since their ranks need each other's frames to resume, and find the end in their own contribution.
"""

from __future__ import annotations

from collections import deque

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.gossip.codec import finished_text, is_announcement
from p2pcodistill.core.gossip.events import Action, KeepFinish, SendPayload
from p2pcodistill.core.gossip.messages import Finished, Hello
from p2pcodistill.core.gossip.role import Role, StoredState
from p2pcodistill.errors import SignatureError


def leaves_weights(role: Role, *, has_published: bool) -> bool:
    """Whether a training leaves anything to inherit. That of a lone site does not, nor a script that has never joined."""
    return has_published or (bool(role.teachers) and not role.students)


class FinishedRun:
    """What the site with this `role` knows of the end of its run."""

    def __init__(self, role: Role, stored: StoredState) -> None:
        self._role = role
        self._has_finished = stored.has_finished
        self._has_published = bool(stored.own_frames)
        self._remembering: set[str] = set()  # teachers that know frames which this site has forgotten
        self._holds_back = stored.has_finished and bool(role.students) and role.neighbours_of is None
        self._held: dict[str, deque[Action]] = {}

    def greet(self, peer: str, hello: Hello) -> None:
        """`peer` became ready."""
        if hello.known_incarnation_of_you and not self._has_published and peer in self._role.teachers:
            self._remembering.add(peer)

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._held.pop(peer, None)
        self._remembering.discard(peer)

    def note_fetched(self, origin: str) -> None:
        """A frame of `origin` has arrived before it has finished: this site has rejoined a run that was under way."""
        self._remembering.discard(origin)

    def hear(self, peer: str, statement: Finished) -> list[Action]:
        """`peer` says that a member has finished, which has been verified unless that is this site."""
        role = self._role
        if statement.member != role.name:
            return self._keep(peer) if statement.member in self._remembering else []
        try:
            text = finished_text(role.run, role.name, statement.incarnation)
            role.identity.public.verify(statement.signature, text)
        except SignatureError:  # the site may have had another key
            return []
        return self._keep(peer)

    def publish(self) -> list[Action]:
        """The ranks have published a frame, so they have not refused."""
        self._has_published = True
        return self._release()

    def finish(self) -> list[Action]:
        """Training is over."""
        has_taken_part = leaves_weights(self._role, has_published=self._has_published)
        return [*(self._keep() if has_taken_part else ()), *self._release()]

    def screen(self, actions: list[Action]) -> list[Action]:
        """`actions` without the announcements that have to wait."""
        if not self._holds_back:
            return actions
        passed = []
        for action in actions:
            if type(action) is SendPayload and is_announcement(action.payload):
                self._held.setdefault(action.peer, deque(maxlen=MAX_SERIES_CHAIN_FRAMES)).append(action)
            else:
                passed.append(action)
        return passed

    def _keep(self, told_by: str = "") -> list[Action]:
        was_known, self._has_finished = self._has_finished, True
        return [] if was_known else [KeepFinish(told_by)]

    def _release(self) -> list[Action]:
        held, self._held, self._holds_back = self._held, {}, False
        return [action for actions in held.values() for action in actions]
