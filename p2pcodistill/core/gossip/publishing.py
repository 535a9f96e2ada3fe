"""Announces this site's own compressed checkpoints (*frames*) to its peers.

An announcement is a frame's signed manifest. A peer that is behind gets a *path*: the manifests of all frames that it
needs. Peers then request chunks: see `serving`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

from p2pcodistill.core.checkpoint.chain import bypasses, cheapest_path, worth_keeping
from p2pcodistill.core.checkpoint.manifest import MAX_RECALLED_INCARNATION, FramePart, SignedManifest
from p2pcodistill.core.gossip.codec import encode_message, finished_text, send
from p2pcodistill.core.gossip.events import (
    Action,
    RaiseIncarnation,
    Report,
    RequestKeyframe,
    SendPayload,
)
from p2pcodistill.core.gossip.messages import Announce, CatchUp, Finished, NoPath, Payload, Unfollow
from p2pcodistill.core.telemetry import node_events
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.errors import MalformedError, ReplayedError

MAX_FOLLOWERS = 256
"""The cap on the followers of one origin, at the origin itself or at a relay: any further `Follow` is declined."""
MAX_ANSWERS = 32
"""How often a peer is sent a path of one origin before this site holds something new of it; honest ones stop far earlier."""
MAX_FRAMES_PER_REQUEST = 2
"""A keyframe that has not come after this many other frames is requested again, if somebody is still waiting for it."""
BELIEVE_AGAIN_AFTER_S = 3600.0
"""How often a peer's word that this site has forgotten an incarnation is believed: each time, students need a keyframe."""


class FrameAnnouncer:
    """Announces one site's frames to its students, which learn from them, and to the peers that relay them.

    A new version is announced to every student when it is published, and the newest one again at the beginning of a
    session. A student that lacks a frame's base asks to catch up, and is sent the cheapest path. If a keyframe (a
    complete checkpoint) of the newest version would be cheaper, or there is no path, the ranks are asked for one. The
    student is then answered with the next frame that is published, whichever it is, or with the existing frames if the
    ranks cannot make one.

    A peer would refuse frames of an earlier launch (*incarnation*) than the last one that it has seen of this site. So
    nothing is announced to it until the incarnation has been raised.
    """

    def __init__(
        self,
        site: str,
        run: str,
        students: Sequence[str],
        frames: Sequence[SignedManifest],
        *,
        incarnation: int,
        sign: Callable[[bytes], bytes],
        keeps_chain: bool = False,
    ) -> None:
        """`frames` are all frames of this site in its store. `sign` signs with its identity. With `keeps_chain`, the whole
        chain stays on offer and the ranks begin new chains by themselves. They are only asked for a keyframe if a peer has
        no way along the chain. The same holds for any chain of series."""
        self._keeps_chain = keeps_chain
        self._site, self._run, self._sign = site, run, sign
        self.students = tuple(students)
        self.incarnation = incarnation
        """The one that this site publishes under."""
        self.kept: list[SignedManifest] = []
        """The frames that are announced, by version."""
        # If there are two frames of the newest version, the delta frame: everybody is told of the same one.
        self._newest: SignedManifest | None = None
        self._announcement: Payload = ()  # of that frame
        self._keyframe_bytes: int | None = None
        self._keep(frames)
        # The highest incarnation that the store remembers or that anybody was told of: peers tell each other.
        self._told_incarnation = self._newest.version.incarnation if self._newest else 0
        self._first_sure_incarnation = 1 if self._newest else 0  # lower ones may be another store's
        self._statement: Finished | None = None  # once training is over
        self._known: dict[str, int] = {}  # the highest incarnation that each ready peer has seen of this site
        self._credit: dict[str, TokenBucket] = {}  # of peers that claim to know an earlier incarnation
        self.withheld: set[str] = set()
        """Ready peers to which no frames are announced for now."""
        # What each peer that is behind will ask for next. Newer frames may overtake every request on a link with delay.
        self._promised: dict[str, SignedManifest] = {}
        self._followers: dict[str, None] = {}
        self._waiting: dict[str, CatchUp] = {}
        self._num_answers: dict[str, int] = {}  # since the last frame was published
        self._num_published_since_request: int | None = None

    # --- who is told -------------------------------------------------------------------------------------------------

    def open(self, peer: str, known_incarnation: int, now_s: float) -> list[Action]:
        """`peer` became ready. It has seen `known_incarnation` of this site (0: none)."""
        self._known[peer] = known_incarnation
        actions = self._believe(peer, known_incarnation, now_s)
        if peer in self.students:
            actions += self._announce_to(peer)
        if self._statement is not None:
            actions.append(send(peer, self._statement))
        return actions

    def has_forgotten(self, incarnation: int) -> bool:
        """Whether frames of this `incarnation` (0: none) that a peer knows stem from before this store's memory."""
        return incarnation > 0 and not self._first_sure_incarnation <= incarnation <= self._told_incarnation

    def close(self, peer: str) -> None:
        """The session with `peer` is over: if it was waiting for an answer, it will ask again."""
        del self._known[peer]
        self._promised.pop(peer, None)
        self.withheld.discard(peer)
        self._waiting.pop(peer, None)
        self._followers.pop(peer, None)

    def follow(self, peer: str, known_incarnation: int, now_s: float) -> list[Action]:
        """`peer` subscribes to this site's frames, to relay them to somebody who has seen `known_incarnation`."""
        if peer not in self._followers and len(self._followers) >= MAX_FOLLOWERS:
            return [send(peer, Unfollow(self._site))]
        if peer in self._followers and known_incarnation <= self._known[peer]:
            return []  # it has been told
        self._followers[peer] = None
        self._known[peer] = max(self._known[peer], known_incarnation)
        return [*self._believe(peer, known_incarnation, now_s), *self._announce_to(peer)]

    def unfollow(self, peer: str) -> None:
        """`peer` has unsubscribed."""
        self._followers.pop(peer, None)

    def release(self, peer: str) -> list[Action]:
        """`peer` is no longer `withheld`."""
        self.withheld.discard(peer)
        return [*self._announce_to(peer), *self._answer_waiting()]

    def _announce_to(self, peer: str) -> list[Action]:
        newest = self._newest
        if newest is None or newest.version.incarnation < self._known[peer] or peer in self.withheld:
            return []
        self._note_told(newest)
        return [SendPayload(peer, Lane.CONTROL, self._announcement)]

    def _note_told(self, signed: SignedManifest) -> None:
        self._first_sure_incarnation = self._first_sure_incarnation or signed.version.incarnation
        self._told_incarnation = max(self._told_incarnation, signed.version.incarnation)

    # --- frames ------------------------------------------------------------------------------------------------------

    def publish(self, signed: SignedManifest) -> list[Action]:
        """A frame of this site is in the store. It counts if it is new, or a keyframe of the newest version."""
        newest = self._newest
        is_new = newest is None or signed.version > newest.version
        if is_new or (newest is not None and signed.version == newest.version and signed.base is None):
            self._keep([*self.kept, signed])
            self._num_answers.clear()
            if self._num_published_since_request is not None:
                self._num_published_since_request += 1
            if signed.base is None or self._num_published_since_request == MAX_FRAMES_PER_REQUEST:
                self._num_published_since_request = None
        actions: list[Action] = []
        if is_new:
            for peer in dict.fromkeys((*self.students, *self._followers)):
                if peer in self._known:
                    actions += self._announce_to(peer)
        return actions + self._answer_waiting()

    def adopt(self, frames: Sequence[SignedManifest]) -> list[Action]:
        """These frames, which this site once signed, have been fetched from others, and are all that it has."""
        self._keep(frames)
        incarnation = frames[-1].version.incarnation
        return self._raise_to(incarnation + 1) if incarnation >= self.incarnation else []

    def lose(self, frame_id: str) -> None:
        """A frame is no longer in the store, or is damaged: no path may include it."""
        self._set_kept([signed for signed in self.kept if signed.frame_id != frame_id])
        self._promised = {peer: each for peer, each in self._promised.items() if each.frame_id != frame_id}

    @property
    def served(self) -> list[SignedManifest]:
        """The frames that peers may ask for."""
        return [*self.kept, *self._promised.values()]

    def _keep(self, frames: Sequence[SignedManifest]) -> None:
        keyframe = max((s for s in frames if s.base is None), key=lambda s: s.version, default=None)
        if keyframe is not None:
            self._keyframe_bytes = keyframe.num_bytes
        max_bytes = sys.maxsize if self._keeps_chain else self._keyframe_bytes
        self._set_kept(worth_keeping(frames, keyframe_bytes=max_bytes))

    def _set_kept(self, frames: list[SignedManifest]) -> None:
        self.kept = frames
        of_newest = [signed for signed in frames[-2:] if signed.version == frames[-1].version]
        self._newest = of_newest[0] if of_newest else None
        if self._newest is not None:
            self._announcement = encode_message(Announce(self._newest.body, self._newest.signature))

    # --- catching up -------------------------------------------------------------------------------------------------

    def answer(self, peer: str, request: CatchUp) -> list[Action]:
        """`peer` asks for a path to this site's newest version. Raises MalformedError if it keeps asking."""
        if peer not in self.students and peer not in self._followers:
            return [send(peer, NoPath(self._site))]  # a relay may ask before it follows this site again
        self._num_answers[peer] = self._num_answers.get(peer, 0) + 1
        if self._num_answers[peer] > MAX_ANSWERS:
            raise MalformedError(f"{peer} keeps asking to catch up")
        return self._answer(peer, request, at_any_price=self._statement is not None)

    def note_want(self, peer: str, origin: str | None) -> None:
        """`peer` asks for a frame of `origin`, or for one that is gone. Then it turns to the newest, or asks for a path."""
        if origin == self._site:
            self._promised.pop(peer, None)
        elif origin is None and self._newest is not None:
            self._promised[peer] = self._newest

    def forgo_keyframe(self) -> list[Action]:
        """The ranks will not make the keyframe that they may have been asked for: those who wait get what there is."""
        # Those for whom there is nothing go on waiting. To ask the ranks again for them would never end.
        actions = [action for action in self._answer_waiting() if action != RequestKeyframe()]
        self._num_published_since_request = None  # who asks next must not wait for it
        return actions

    def _answer_waiting(self) -> list[Action]:
        waiting = list(self._waiting.items())
        return [action for peer, asked in waiting for action in self._answer(peer, asked, at_any_price=True)]

    def _answer(self, peer: str, request: CatchUp, *, at_any_price: bool) -> list[Action]:
        """Announce a path. If there is none yet, `peer` waits. Unless the path may go `at_any_price`, it also waits if a
        keyframe of the newest version would be cheaper, or is what it asks for."""
        if peer in self.withheld:
            self._waiting[peer] = request
            return []
        self._waiting.pop(peer, None)
        newest = self._newest
        if newest is not None and request.held is not None and request.held >= newest.version:
            return [send(peer, NoPath(self._site))]  # it is not behind
        path = self._find_path(request, self._known[peer], at_any_price)
        if path is None:
            self._waiting[peer] = request
            if newest is None or self._num_published_since_request is not None:
                return []
            self._num_published_since_request = 0
            return [RequestKeyframe()] if self._statement is None else []
        self._note_told(path[-1])
        self._promised[peer] = path[0]
        return announce_path(peer, path, has_all=True)

    def _find_path(
        self, request: CatchUp, known_incarnation: int, at_any_price: bool
    ) -> list[SignedManifest] | None:
        newest = self._newest
        if newest is None or newest.version.incarnation < known_incarnation:
            return None
        path = cheapest_path(self.kept, request.held)
        if path is not None and self._keeps_chain and not newest.log_length:
            # After a restored backup, the peer may hold frames that this site has lost, even under the same versions.
            spans_launches = path[0].version.incarnation < newest.version.incarnation
            is_doubted = request.afresh and spans_launches and not at_any_price
            # Once training is over, no keyframe will come. The peer then drops what it holds, and follows the path.
            is_bypassed = bypasses(path, request.held) and self._statement is None
            return None if is_doubted or is_bypassed else path
        if path is None or at_any_price or newest.part is not FramePart.WHOLE:
            return path
        if request.afresh:
            keyframes = (s for s in self.kept if s.version == newest.version and s.base is None)
            return [keyframe] if (keyframe := next(keyframes, None)) else None
        # A new keyframe would be a lossless one of the reference, whatever this chain began with.
        num_fresh_bytes = max(newest.manifest.num_fp16_bytes, self._keyframe_bytes or 0)
        fetched = [signed for signed in path if not signed.manifest.start_footer_bytes]  # most have the start
        is_cheap = len(fetched) <= 1 or sum(signed.num_bytes for signed in fetched) <= num_fresh_bytes
        return path if is_cheap else None

    # --- incarnations, and the end of training -----------------------------------------------------------------------

    def finish(self) -> list[Action]:
        """This site's training is over."""
        return [*self._say_finished(), *self._answer_waiting()]

    def recall(self, peer: str, recalled: SignedManifest) -> list[Action]:
        """`peer` shows what this site once signed. If this site has no memory of it, it begins a new incarnation."""
        version, newest = recalled.version, self._newest
        is_past = version.incarnation < self.incarnation or (newest is not None and version < newest.version)
        if is_past or any(signed.frame_id == recalled.frame_id for signed in self.kept):
            return []
        why = (
            f"{peer} knows step {version.step} of incarnation {version.incarnation} of this site, which has no memory "
            "of it: unless its store was lost, another node runs with its identity"
        )
        raised: list[Action] = []
        if version.incarnation <= MAX_RECALLED_INCARNATION:
            raised = self._raise_to(version.incarnation + 1)
        else:
            why = f"{peer} knows an incarnation that this site cannot have had: its key was stolen, make a new identity"
        return [Report(node_events.Refused(None, ReplayedError.reason, why)), *raised]

    def _believe(self, peer: str, known_incarnation: int, now_s: float) -> list[Action]:
        """`peer` says that it has seen this incarnation. If that is one that the store does not remember, begin
        a higher one: what was published then must not be mistaken for what is published next."""
        if known_incarnation < self.incarnation or known_incarnation <= self._told_incarnation:
            return []
        if not self._credit.setdefault(peer, TokenBucket(1 / BELIEVE_AGAIN_AFTER_S, 1)).take(now_s):
            self._known[peer] = 0  # it is told what there is, and may show proof
            return []
        return self._raise_to(known_incarnation + 1)

    def _raise_to(self, incarnation: int) -> list[Action]:
        self.incarnation = self._first_sure_incarnation = incarnation
        return [RaiseIncarnation(incarnation), *(self._say_finished() if self._statement else ())]

    def _say_finished(self) -> list[Action]:
        signature = self._sign(finished_text(self._run, self._site, self.incarnation))
        self._statement = Finished(self._site, self.incarnation, signature)
        return [send(peer, self._statement) for peer in self._known]


def announce_path(peer: str, path: Sequence[SignedManifest], *, has_all: bool) -> list[Action]:
    """The messages that announce each version of `path` to `peer`, in order, each with how many more follow."""
    return [
        send(peer, Announce(signed.body, signed.signature, len(path) - 1 - index, has_all))
        for index, signed in enumerate(path)
    ]
