"""Lets a member of a global model download its own published contribution from its peers, if its disk has lost it or was
restored from a backup.

The others have trained on that contribution, so no newer version may replace it. If a peer's hello shows that it has seen
checkpoints of this site, they are therefore requested, and nothing new is announced to that peer until it has answered.
The first answer may come from a peer that was offline itself, so every peer is asked once.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from p2pcodistill.core.checkpoint.manifest import SignedManifest, Version
from p2pcodistill.core.gossip.announcements import Announcements
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.events import Action, DropOwnChain, OfferOwnChain, Report
from p2pcodistill.core.gossip.fetching.transfers import ChunkScheduler
from p2pcodistill.core.gossip.messages import Announce, CatchUp
from p2pcodistill.core.gossip.publishing import FrameAnnouncer
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.core.telemetry import node_events

PATIENCE_S = 60.0
"""A peer that has not answered by then is taken to hold nothing."""
SECOND_OPINION_S = 20.0
"""A site that has lost frames waits so long for its other neighbours, which may have later ones."""


class OwnFrameRecovery:
    """Downloads the lost checkpoints of `site`, whose key is `public`.

    A site that `was_in_touch` with any member before its node started has published on top of what the others held. Any
    other site may have started again on an empty disk, so its version numbers are meaningless.
    """

    def __init__(
        self,
        site: str,
        public: PublicIdentity,
        publishing: FrameAnnouncer,
        announcements: Announcements,
        transfers: ChunkScheduler,
        *,
        neighbours: Collection[str],
        was_in_touch: bool,
    ) -> None:
        self._site, self._public = site, public
        self._publishing, self._announcements, self._transfers = publishing, announcements, transfers
        self._request = CatchUp(None, origin=site)
        self._known = {signed.frame_id for signed in publishing.kept}
        self._held = publishing.kept[-1].version if publishing.kept and was_in_touch else None
        self._is_settled = self._has_doubted = False
        self._holders: dict[str, None] = {}
        self._asked_s: dict[str, float] = {}
        self._neighbours = {*neighbours}
        self._answered: set[str] = set()
        self._awaits_until_s = -math.inf
        self._stored: Version | None = None  # the end of what has been `fetched`
        self._wanted: Version | None = None
        self.fetched: list[SignedManifest] = []
        """What has arrived of a chain that is not complete yet."""

    def open(self, peer: str, now_s: float) -> list[Action]:
        """`peer` became ready. It has seen frames of this site, and can be asked for them."""
        self._holders[peer] = None
        if self._is_settled and peer in self._answered:
            return []
        self._asked_s[peer] = now_s
        self._publishing.withheld.add(peer)
        self._announcements.add(self._site, self._public)
        return [send(peer, self._request)]

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._holders.pop(peer, None)
        self._asked_s.pop(peer, None)

    def publish(self, signed: SignedManifest) -> None:
        """The ranks have published a frame."""
        if not self._is_settled or self._asked_s:
            self._known.add(signed.frame_id)

    def doubt(self, now_s: float) -> list[Action]:
        """The ranks cannot read the frames in the store: ask for them again."""
        if self._has_doubted:  # those of the others are no better
            return []
        self._has_doubted = True
        self._known, self._held, self._is_settled = set(), None, False
        return [action for peer in list(self._holders) for action in self.open(peer, now_s)]

    def tick(self, now_s: float) -> list[Action]:
        """Time has passed."""
        late = [peer for peer, asked_s in self._asked_s.items() if now_s - asked_s >= PATIENCE_S]
        if now_s >= self._awaits_until_s:
            self._awaits_until_s = -math.inf
        return [action for peer in late for action in self.find_nothing(peer)] + self._adopt()

    def find_nothing(self, peer: str) -> list[Action]:
        """`peer` holds nothing that this site lacks."""
        self._answered.add(peer)
        self._transfers.forgo(peer, self._site, is_needed=True)
        if self._asked_s.pop(peer, None) is None or self._wanted is not None:
            return []
        return self._publishing.release(peer)

    def hear(self, peer: str, announce: Announce, now_s: float) -> list[Action]:
        """`peer` announces the next part of a path of this site. Raises RefusedError."""
        asked = self._transfers.asked(peer, self._site) or (self._request if peer in self._asked_s else None)
        self._announcements.versions.pop(self._site, None)  # which of the paths is the newest is decided here
        accepted = self._announcements.collect(peer, self._site, announce, asked, now_s)
        if accepted is None:
            return []
        last = accepted.frames[-1]
        actions: list[Action] = []
        if self._wanted is None:
            if not self._is_lost(last):
                self._is_settled = True
                return self.find_nothing(peer)
            self._is_settled = False
            self._awaits_until_s = now_s + SECOND_OPINION_S
            for signed in self._publishing.kept:
                self._publishing.lose(signed.frame_id)
            self._transfers.disown(self._site)
            actions = [Report(node_events.ContributionSought(peer)), DropOwnChain()]
        self._asked_s.pop(peer, None)
        self._answered.add(peer)
        self._wanted = max(last.version, self._wanted or last.version)
        self._transfers.announce(peer, last)
        self._transfers.follow(peer, accepted.frames)
        return actions

    def _is_lost(self, last: SignedManifest) -> bool:
        """Once a peer has agreed with this site, others train on its new frames. Only a longer chain is worth more."""
        if last.frame_id in self._known or (self._held is not None and last.version <= self._held):
            return False
        return not self._is_settled or all(
            last.version.step > own.version.step for own in self._publishing.kept
        )

    def store(self, frame_id: str, held: Version | None) -> list[Action]:
        """A frame of this site has been fetched, and its chain in the store now leads to `held`."""
        if (download := self._transfers.store(frame_id, held)) is None:
            return []
        self.fetched.append(download.frame.signed)
        self._stored = held
        return self._adopt()

    def _adopt(self) -> list[Action]:
        held = self._stored
        if held is None or self._wanted is None or held < self._wanted:
            return []
        if self._awaits_until_s > -math.inf and self._neighbours - self._answered:
            return []
        self._stored = None
        frames, self.fetched = self.fetched, []
        self._held, self._wanted, self._is_settled = held, None, True
        actions = [*self._publishing.adopt(frames), OfferOwnChain()]
        for peer in sorted(self._publishing.withheld - self._asked_s.keys()):
            actions += self._publishing.release(peer)
        return actions
