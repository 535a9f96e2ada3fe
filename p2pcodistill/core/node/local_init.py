"""Avoids downloading those initial weights of a teacher that this site has itself, such as a common pretrained model.

They are published as an ordinary complete checkpoint (*keyframe*), whose manifest gives the length of its footer. The
node downloads that footer first, and the ranks write their own initial weights in the layout that it describes. As in
`local_keyframes`, a locally written chunk is only used if it has the hash that the teacher has signed, and all others are
downloaded. So a wrong guess costs bandwidth, and cannot change a weight.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from pathlib import Path

from p2pcodistill.core.checkpoint.manifest import SignedManifest
from p2pcodistill.core.gossip.events import FetchBegun
from p2pcodistill.core.group.link_messages import ReferenceReady, StartWanted
from p2pcodistill.core.node.local_keyframes import store_matching
from p2pcodistill.core.node.world import World

PATIENCE_S = 120.0
"""For the ranks to load their model, make their first update, and answer."""


@dataclass(slots=True)
class _Held:
    signed: SignedManifest
    footer_chunks: range
    wanted: StartWanted | None = None


class LocalInitialWeights:
    """Defers these downloads while the ranks write their version. `feed` then passes the chunks in the store to gossip."""

    def __init__(self, world: World, feed: Callable[[FetchBegun], Awaitable[None]]) -> None:
        self._world, self._feed = world, feed
        self._held: dict[str, _Held] = {}  # by the id of the frame
        self._unanswered_s: float | None = None  # since when; fragments do not each get the whole patience

    async def begin(self, signed: SignedManifest, begun: FetchBegun) -> FetchBegun:
        """The download of a teacher's start has `begun`. Returns the events for gossip instead."""
        manifest = signed.manifest
        first = max(0, manifest.num_bytes - manifest.start_footer_bytes) // manifest.chunk_bytes
        if begun.present.issuperset(range(first)):
            return begun
        self._held[signed.frame_id] = held = _Held(signed, range(first, manifest.num_chunks))
        await self.note_chunk(signed.frame_id)
        return replace(begun, only=frozenset(held.footer_chunks))

    async def note_chunk(self, frame_id: str) -> None:
        """A chunk of any frame has been stored. Ask the ranks if it completes a footer."""
        held, world = self._held.get(frame_id), self._world
        if held is None or held.wanted is not None:
            return
        chunks = [world.store.read_chunk(frame_id, index) or b"" for index in held.footer_chunks]
        if all(chunks):
            manifest, now_s = held.signed.manifest, world.clock()
            footer = b"".join(chunks)[-manifest.start_footer_bytes :]
            held.wanted = StartWanted(manifest.origin, *manifest.version, footer, now_s)
            self._unanswered_s = now_s if self._unanswered_s is None else self._unanswered_s
            await world.ranks.send(held.wanted)

    def abandon(self, frame_id: str) -> None:
        """The download of any frame has ended."""
        self._held.pop(frame_id, None)

    async def take(self, ready: ReferenceReady, source: Path | bytes) -> None:
        """Store what matches of the ranks' guess, and let its download go on."""
        self._unanswered_s, answered = None, (ready.origin, ready.incarnation, ready.step)
        for frame_id, held in self._held.items():
            if held.wanted and (held.wanted.origin, *held.signed.version) == answered:
                del self._held[frame_id]
                stored = await self._world.aside(store_matching, self._world.store, held.signed, source)
                await self._feed(FetchBegun(frame_id, stored))
                return
        self._world.store.medium.discard(source)

    async def tick(self, finished: Collection[str]) -> list[FetchBegun]:
        """Ask again, as the ranks may be new. Returns the downloads that go on without them. A teacher that has
        `finished` may be gone before they have started."""
        ranks, released = self._world.ranks, []
        for frame_id, held in [*self._held.items()]:
            if (wanted := held.wanted) is None:
                continue
            since_s = wanted.asked_s if self._unanswered_s is None else self._unanswered_s
            if self._world.clock() - since_s >= PATIENCE_S or (
                wanted.origin in finished and not ranks.is_heard
            ):
                self.abandon(frame_id)
                released.append(FetchBegun(frame_id, frozenset()))
            else:
                await ranks.send(wanted)
        return released
