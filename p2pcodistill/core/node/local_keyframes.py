"""Rebuilds another site's complete checkpoint (*keyframe*) locally instead of downloading it, if this site has the chain
of differences that it replaces.

The members of a global model forward each other's checkpoints, so each needs the chain that the publisher has signed, and
periodically the keyframe with which a new chain begins. The students of a teacher that is sent in fragments keep its
chains in the same way. That keyframe equals what the old chain decodes to. So the ranks write it, and only the chunks
whose hashes differ from those in the publisher's manifest are downloaded.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from p2pcodistill.core.checkpoint.manifest import SignedManifest, Version, digest_chunk
from p2pcodistill.core.checkpoint.store.store import AnyStore
from p2pcodistill.core.gossip.events import FetchBegun
from p2pcodistill.core.group.link_messages import CopyWanted, ReferenceReady
from p2pcodistill.core.node.world import World

PATIENCE_S = 30.0
_SLOW_BYTES_PER_S = 2e6
"""The ranks have longer for a large frame: they first have to decode what it copies."""


@dataclass(frozen=True, slots=True)
class _Asked:
    signed: SignedManifest
    begun: FetchBegun
    due_s: float


class LocalKeyframes:
    """Defers a download while the ranks write its frame. `feed` then passes the chunks in the store to gossip."""

    def __init__(self, world: World, feed: Callable[[FetchBegun], Awaitable[None]]) -> None:
        self._world, self._feed = world, feed
        self._asked: dict[tuple[str, Version], _Asked] = {}
        self._given_up: dict[str, Version | None] = {}
        """For each origin, the checkpoint of which the ranks have not made a copy in time."""

    async def ask(self, signed: SignedManifest, begun: FetchBegun) -> bool:
        """Ask the ranks for a frame whose download has `begun`, if they can make it. Returns whether they were asked."""
        world, origin, copied = self._world, signed.manifest.origin, signed.manifest.copied
        if copied is None or not world.ranks.is_heard or self._given_up.get(origin) == copied:
            return False
        if [stored.version for stored in world.store.chain(origin)[-1:]] != [copied]:
            return False
        due_s = world.clock() + PATIENCE_S + signed.num_bytes / _SLOW_BYTES_PER_S
        self._asked[origin, signed.version] = _Asked(signed, begun, due_s)
        await world.ranks.send(CopyWanted(origin, *signed.version, copied.step))
        return True

    async def take(self, ready: ReferenceReady, source: Path | bytes) -> bool:
        """Store what matches of a frame of the ranks, and let its download go on. Returns whether it had been asked for."""
        asked = self._asked.pop((ready.origin, Version(ready.incarnation, ready.step)), None)
        if asked is None:
            return False
        stored = await self._world.aside(store_matching, self._world.store, asked.signed, source)
        await self._feed(FetchBegun(asked.signed.frame_id, stored.union(asked.begun.present)))
        return True

    def give_up(self, now_s: float) -> list[FetchBegun]:
        """The downloads that go on without the ranks, which have ended or take too long."""
        is_heard = self._world.ranks.is_heard
        overdue = [key for key, asked in self._asked.items() if now_s >= asked.due_s or not is_heard]
        self._given_up |= {key[0]: self._asked[key].signed.manifest.copied for key in overdue}
        return [self._asked.pop(key).begun for key in overdue]


def store_matching(store: AnyStore, signed: SignedManifest, source: Path | bytes) -> frozenset[int]:
    """Store and return the chunks of `source` that have the signed hashes, and discard it."""
    manifest, stored = signed.manifest, set()
    # The download may have been abandoned, or the disk be full. Fetching the rest deals with both.
    with (
        contextlib.suppress(KeyError, OSError),
        source.open("rb") if isinstance(source, Path) else io.BytesIO(source) as file,
    ):
        for index, digest in enumerate(manifest.chunk_digests):
            data = file.read(length := manifest.chunk_range(index)[1])
            if len(data) == length and digest_chunk(data) == digest:
                store.put_chunk(signed.frame_id, index, data)
                stored.add(index)
    store.medium.discard(source)
    return frozenset(stored)
