"""Detects that a site has already finished this run, so that a second training under the same run name does not inherit
the first one's weights.

The site's store records that it has finished. A site with a new run folder can only detect it from a peer that is still
running, in one of two ways:

- The peer returns the site's own signed statement that it has finished.
- The peer has finished itself, and *remembers* the site: it has checkpoints of the site that this folder has never
  announced, or its weights contain training from another folder of the site.

The second also happens to a machine that replaces a lost one. So the site first looks for a teacher that remembers it and
is still training, and exchanges nothing meanwhile. A site that no peer remembers is a late joiner.

Only the training ranks can determine whether they resume or begin at step 0, so they are the ones that refuse to train.
Until they have resumed, the site announces nothing: a peer with a new folder would mistake the old checkpoints for those
of the new training. Members of a global model do announce, since their ranks need each other's checkpoints to resume.
They detect from their own contribution that the run has finished.
"""

from __future__ import annotations

import math
from collections import deque

from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.gossip.codec import finished_text, is_announcement
from p2pcodistill.core.gossip.events import AbandonFrame, Action, CompleteFrame, KeepFinish, SendPayload
from p2pcodistill.core.gossip.messages import Finished
from p2pcodistill.core.gossip.role import Role, StoredState
from p2pcodistill.errors import SignatureError


def leaves_weights(role: Role, *, has_published: bool) -> bool:
    """Whether a training leaves anything to inherit. That of a lone site does not, nor a script that has never joined."""
    return has_published or (bool(role.teachers) and not role.students)


class FinishedRun:
    """Whether the site with this `role` has finished its run before. It looks for teachers for at most `patience_s`."""

    def __init__(self, role: Role, stored: StoredState, *, patience_s: float) -> None:
        self._role, self._patience_s = role, patience_s
        self._has_finished = stored.has_finished
        self._has_published = bool(stored.own_frames)
        self._remembering: set[str] = set()  # teachers that know frames which this site has forgotten
        self._ended: list[str] = []  # those of them that have finished, while the site looks for others
        self._announcing: set[str] = set()  # peers that have announced frames of their own
        self._looks_until_s = math.inf
        self._is_settled = stored.has_finished or role.neighbours_of is not None
        self._holds_back = stored.has_finished and bool(role.students) and role.neighbours_of is None
        self._held: dict[str, deque[Action]] = {}
        self._downloads: dict[str, Action] = {}

    def note_remembering(self, peer: str) -> None:
        """`peer` knows frames of this site that did not come from this folder."""
        if peer in self._role.teachers:
            self._remembering.add(peer)

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._held.pop(peer, None)
        self._remembering.discard(peer)
        self._announcing.discard(peer)

    def note_announced(self, peer: str) -> None:
        """`peer` has announced a frame of its own, so it is not about to refuse."""
        self._announcing.add(peer)

    def note_served(self, peer: str) -> list[Action]:
        """`peer` has sent a chunk of its own. If it had finished, it would have said so before."""
        return self._settle() if peer in self._remembering and peer not in self._ended else []

    def tick(self, now_s: float) -> list[Action]:
        """Time has passed. The chunks of a teacher that trains may be slow, or come from others."""
        if self._holds_back and now_s >= self._looks_until_s + self._patience_s:
            self._holds_back = False  # ranks that have resumed may wait for a peer before they publish again
            return self._release()
        if not self._ended or now_s < self._looks_until_s:
            return []
        is_under_way = (self._remembering & self._announcing).difference(self._ended)
        return self._settle() if is_under_way else self._keep(self._ended[0])

    def hear(self, peer: str, statement: Finished, now_s: float) -> list[Action]:
        """`peer` says that a member has finished, which has been verified unless that is this site."""
        role = self._role
        if statement.member != role.name:
            return self.doubt(statement.member, now_s)
        try:
            text = finished_text(role.run, role.name, statement.incarnation)
            role.identity.public.verify(statement.signature, text)
        except SignatureError:  # the site may have had another key
            return []
        return self._keep(peer)

    def publish(self) -> list[Action]:
        """The ranks have published a frame, so they have not refused."""
        self._has_published, self._holds_back = True, False
        return self._release()

    def finish(self) -> list[Action]:
        """Training is over."""
        has_taken_part = leaves_weights(self._role, has_published=self._has_published)
        self._holds_back = False
        return [*(self._keep() if has_taken_part else ()), *self._release()]

    def screen(self, actions: list[Action]) -> list[Action]:
        """`actions` without the announcements and downloads that have to wait."""
        if not (self._holds_back or self._ended):
            return actions
        passed = []
        for action in actions:
            if type(action) is SendPayload and is_announcement(action.payload):
                self._held.setdefault(action.peer, deque(maxlen=MAX_SERIES_CHAIN_FRAMES)).append(action)
            elif type(action) is CompleteFrame and self._ended:
                self._downloads[action.frame_id] = action
            else:
                if type(action) is AbandonFrame:
                    self._downloads.pop(action.frame_id, None)
                passed.append(action)
        return passed

    def doubt(self, finished: str, now_s: float) -> list[Action]:
        """This member has `finished`, which matters if it remembers the site."""
        if self._is_settled or finished not in self._remembering or finished in self._ended:
            return []
        self._ended.append(finished)
        self._looks_until_s = min(self._looks_until_s, now_s + self._patience_s)
        return self._keep(finished) if len(self._ended) == len(self._role.teachers) else []

    def _keep(self, told_by: str = "") -> list[Action]:
        if self._has_finished:
            return []
        self._has_finished, self._holds_back = True, bool(told_by and self._ended and self._role.students)
        return [KeepFinish(told_by), *self._settle()]

    def _settle(self) -> list[Action]:
        downloads, self._downloads, self._ended, self._is_settled = self._downloads, {}, [], True
        return [*self._release(), *downloads.values()]

    def _release(self) -> list[Action]:
        if self._holds_back or self._ended:
            return []
        held, self._held = self._held, {}
        return [action for actions in held.values() for action in actions]
