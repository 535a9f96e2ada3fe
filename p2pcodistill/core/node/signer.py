"""Publishes the compressed checkpoints (*frames*) that rank 0 has encoded: hashes, signs, stores and announces them one
by one, and acknowledges each.

A delta frame is useless without its base, so frames are never skipped or reordered. Rank 0 waits for the answer before it
encodes the next frame, which limits the size of the outbox. A frame is signed under the launch number (*incarnation*)
that is current when it is announced, and dropped if the launch that made it is over.

The first frame of a launch may build on the site's stored chain, although that has an earlier incarnation. Where this is
not safe, the frame is rejected, and the ranks send a keyframe instead.

The ranks also encode keyframes of a teacher's checkpoint, to replace its long chain. These are signed and stored, but not
announced. One that reproduces a frame that is being downloaded supplies that frame's chunks (`local_keyframes`).

A frame of a `log` is appended to the site's newest stored frame without a check of its base, since the ranks verify the
order of a log themselves. Their checkpoints of the sum of all logs are stored, but not announced.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import math
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from p2pcodistill.core.checkpoint.chain import worth_keeping
from p2pcodistill.core.checkpoint.log import CHECKPOINT
from p2pcodistill.core.checkpoint.manifest import (
    DEFAULT_CHUNK_BYTES,
    MAX_CREDIBLE_INCARNATION,
    MIN_CHUNK_BYTES,
    FramePart,
    Manifest,
    SignedManifest,
    Version,
    digest_chunks,
    log_length_of,
    start_footer_bytes_of,
    verify_manifest,
)
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.group.link_messages import GUESS, FrameReady, FrameTaken, ReferenceReady
from p2pcodistill.core.node.local_init import LocalInitialWeights
from p2pcodistill.core.node.local_keyframes import LocalKeyframes
from p2pcodistill.core.node.world import World
from p2pcodistill.core.runfolder import is_full_disk
from p2pcodistill.core.telemetry.node_events import FramePublished, Refused
from p2pcodistill.errors import MalformedError, OversizedError, RefusedError, SignatureError

_MAX_SMALL_CHUNKS = 256

type Retrying = Callable[[Path, Callable[[], Awaitable[None]]], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class _Hashed:
    """A frame of the ranks with its size in bytes, that of its chunks, and their hashes."""

    ready: FrameReady | ReferenceReady
    source: Path | bytes
    num_bytes: int
    chunk_bytes: int
    digests: tuple[bytes, ...]


class Signer:
    """Publishes this site's own frames. `announce` is called as soon as a frame is stored, with `gossip_lock` held.

    `chunk_bytes` returns the chunk size for a frame's size. Each frame comes with its `source`, which is whatever the
    store's backend takes: a file in the outbox, or bytes.
    """

    def __init__(
        self,
        role: Role,
        world: World,
        *,
        gossip_lock: asyncio.Lock,
        announce: Callable[[SignedManifest], Awaitable[None]],
        chunk_bytes: Callable[[int], int],
        copies: LocalKeyframes,
        starts: LocalInitialWeights,
        keep_checkpoint: Callable[[Manifest, Path | bytes], Awaitable[None]],
    ) -> None:
        self._keep_checkpoint = keep_checkpoint
        self._copies, self._starts = copies, starts
        self._role, self._world, self._store = role, world, world.store
        self._gossip_lock, self._announce, self._chunk_bytes = gossip_lock, announce, chunk_bytes
        self._waiting: deque[tuple[FrameReady | ReferenceReady, Path]] = deque()
        self._work = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        self._launch = 0
        self._muted_launch: float = -1
        """The frames of launches up to this one are refused."""
        self._last: Version | None = None
        """The version of this launch's newest frame, the only one that a delta frame can build on."""
        self._is_chain_doubted = False
        """Whether members have shown that the store was lost or is an older copy, and no keyframe has followed."""

    def begin_launch(self) -> None:
        """Drop what the last launch left, because the ranks of a new one publish from now on."""
        self._launch += 1
        self._last = None
        self._waiting.clear()

    def mute(self) -> None:
        """Refuse all frames of the ranks until `unmute`."""
        self._muted_launch, self._last, self._is_chain_doubted = math.inf, None, True

    def unmute(self, *, at_once: bool) -> None:
        """Publish again: `at_once`, or from the next launch on."""
        self._muted_launch = self._launch - at_once

    def submit(self, ready: FrameReady | ReferenceReady, source: Path) -> None:
        """Queue a frame for `run`."""
        self._waiting.append((ready, source))
        self._idle.clear()
        self._work.set()

    @property
    def has_chain(self) -> bool:
        """Whether the ranks of this launch have published anything, so that they could make a keyframe of it."""
        return self._last is not None

    async def drained(self) -> None:
        """Wait until every frame that was submitted is published or refused."""
        await self._idle.wait()

    async def run(self, retrying: Retrying = lambda _source, write: write()) -> None:
        """Publish submitted frames until cancelled. Raises errors of this site's own store, such as a full disk, unless
        `retrying` overcomes them."""
        while True:
            await self._work.wait()
            self._work.clear()
            while self._waiting:
                ready, source = self._waiting.popleft()
                await retrying(source, functools.partial(self._take_in, self._launch, ready, source))
            self._idle.set()

    async def _take_in(self, launch: int, ready: FrameReady | ReferenceReady, source: Path) -> None:
        if launch == self._launch:  # a retry may come after the launch that made the frame
            await self.take(ready, source)

    async def take(self, ready: FrameReady | ReferenceReady, source: Path | bytes) -> None:
        """Publish or refuse one frame, and report which to rank 0. The one before must have been taken."""
        launch = self._launch
        try:
            if isinstance(ready, ReferenceReady) and ready.codec == GUESS:
                await self._starts.take(ready, source)
                return
            if isinstance(ready, ReferenceReady) and await self._copies.take(ready, source):
                return
            frame = await self._hash(ready, source)
            async with self._gossip_lock:  # incarnation and chains stay what they are
                accepted = launch > self._muted_launch
                if isinstance(ready, ReferenceReady):
                    await self._keep(frame, ready.origin, Version(ready.incarnation, ready.step))
                elif launch <= self._muted_launch:
                    self._store.medium.discard(source)
                elif launch == self._launch and ready.codec.startswith(CHECKPOINT):
                    manifest = self._manifest(frame, CHECKPOINT, Version(0, ready.step), base=None)
                    await self._keep_checkpoint(manifest, source)
                elif launch == self._launch:
                    accepted = await self._publish(frame, ready.base_step)
        except FileNotFoundError:
            if launch == self._launch:
                raise
            return  # dropped with the launch that made it
        except RefusedError as error:
            accepted = False
            self._refuse(source, error)
        if isinstance(ready, FrameReady) and launch == self._launch:
            await self._world.ranks.send(FrameTaken(ready.step, ready.base_step, accepted))

    async def renew(self, incarnation: int) -> list[SignedManifest]:
        """Store the own frames worth keeping again under `incarnation`, and return them, oldest first.

        Needs `gossip_lock`. Does nothing until this launch has published something: older frames may have higher steps than
        those that it will publish. A log is never renewed.
        """
        renewed: list[SignedManifest] = []
        self._is_chain_doubted = True
        if self._last is None or any(each.log_length for each in self._store.chain(self._role.name)):
            return renewed
        max_bytes = sys.maxsize if self._role.neighbours_of is not None else None  # members need whole chains
        for stored in worth_keeping(self._store.frames(self._role.name), keyframe_bytes=max_bytes):
            copy = await self._world.aside(self._store.medium.duplicate, stored)
            manifest = dataclasses.replace(
                stored.signed.manifest,
                version=Version(incarnation, stored.version.step),
                base=stored.base and Version(incarnation, stored.base.step),
            )
            signed = self._world.sign(manifest, self._role.identity)
            try:
                await self._world.aside(self._store.adopt, signed, copy, may_evict=False)
            except RefusedError as error:  # the store has no room for both: a new chain will be announced
                self._last = None
                self._refuse(copy, error)
                return renewed
            renewed.append(signed)
        self._last = Version(incarnation, self._last.step)
        return renewed

    async def _hash(self, ready: FrameReady | ReferenceReady, source: Path | bytes) -> _Hashed:
        """Hash the frame, and flush it to disk in parallel, because the store needs it to be durable."""
        medium, aside = self._store.medium, self._world.aside
        try:
            num_bytes = medium.size_of(source)
        except FileNotFoundError:
            name = Path(ready.path).name
            raise MalformedError(f"the ranks announced {name}, which is not in the outbox") from None
        chunk_bytes = self._chunk_bytes(num_bytes)
        if start_footer_bytes_of(ready.codec):  # a chunk travels if any of it differs
            chunk_bytes = min(chunk_bytes, max(MIN_CHUNK_BYTES, num_bytes // _MAX_SMALL_CHUNKS))
        if ready.codec.startswith(CHECKPOINT):
            chunk_bytes = PIECE_BYTES
        elif FramePart.FRAGMENT in ready.codec.split(" "):  # the manifests of a long chain have a cap
            chunk_bytes = max(chunk_bytes, min(DEFAULT_CHUNK_BYTES, num_bytes // _MAX_SMALL_CHUNKS))
        syncing = aside(medium.sync_source, source)
        try:
            digests = await aside(digest_chunks, source, chunk_bytes)
        finally:
            await syncing
        return _Hashed(ready, source, num_bytes, chunk_bytes, digests)

    async def _publish(self, frame: _Hashed, base_step: int | None) -> bool:
        """Returns False if the frame cannot continue the chain of an earlier launch. Raises RefusedError."""
        base = None if base_step is None else self._last
        if log_length_of(frame.ready.codec):
            if base_step is not None and base is None and (last := self._last_stored(frame.ready)):
                base = last.version
        elif base_step is not None and base is None and self._role.neighbours_of is not None:
            if (base := self._earlier_base(frame.ready, base_step)) is None:
                self._store.medium.discard(frame.source)
                return False
        elif base_step is not None and (base is None or base.step != base_step):
            raise MalformedError(
                f"a delta frame builds on step {base_step}, which is not the last one published"
            )
        version = Version(self._store.incarnation, frame.ready.step)
        signed = self._sign(frame, self._role.name, version, base=base)
        await self._world.aside(self._store.adopt, signed, frame.source)
        self._last = version
        self._is_chain_doubted &= base is not None
        manifest = signed.manifest
        step, sizes = version.step // manifest.stride, (manifest.num_bytes, manifest.num_fp16_bytes)
        is_fragment, is_start = signed.part is FramePart.FRAGMENT, bool(manifest.start_footer_bytes)
        self._world.report(
            FramePublished(version.incarnation, step, manifest.kind, *sizes, is_fragment, is_start)
        )
        await self._announce(signed)
        return True

    def _earlier_base(self, ready: FrameReady | ReferenceReady, base_step: int) -> Version | None:
        """The site's newest stored version, if the first frame of a launch may build on it."""
        if self._is_chain_doubted or (last := self._last_stored(ready)) is None:
            return None
        # Steps rise all along a chain, so that it can be renewed under a single incarnation.
        is_next = last.version.step == base_step < ready.step
        return last.version if is_next and last.version == self._store.held(self._role.name) else None

    def _last_stored(self, ready: FrameReady | ReferenceReady) -> SignedManifest | None:
        """The site's newest frame, unless it has other tensors. Members drop what a former key has signed."""
        if not (frames := self._store.frames(self._role.name)):
            return None
        last = frames[-1].signed
        try:
            verify_manifest(last.body, last.signature, self._role.identity.public)
        except SignatureError:
            return None
        return last if last.manifest.schema_hash == ready.schema_hash else None

    async def _keep(self, frame: _Hashed, origin: str, version: Version) -> None:
        """Store a keyframe of a teacher's checkpoint, unless the teacher's chain no longer contains this version."""
        chain = () if origin == self._role.name else self._store.chain(origin)
        # A site only believes that it has reached such an incarnation if it sees its own signature: keep the chain.
        is_proof = version.incarnation > MAX_CREDIBLE_INCARNATION
        if is_proof or version not in [stored.version for stored in chain]:
            self._store.medium.discard(frame.source)
            return
        signed = self._sign(frame, origin, version, base=None)
        try:
            await self._world.aside(self._store.adopt, signed, frame.source, may_evict=False)
        except (OSError, OversizedError) as error:
            if isinstance(error, OSError) and not is_full_disk(error):
                raise
            self._store.medium.discard(frame.source)  # the chain itself will do for a while

    def _sign(self, frame: _Hashed, origin: str, version: Version, *, base: Version | None) -> SignedManifest:
        return self._world.sign(self._manifest(frame, origin, version, base=base), self._role.identity)

    def _manifest(self, frame: _Hashed, origin: str, version: Version, *, base: Version | None) -> Manifest:
        return Manifest(
            run=self._role.run,
            origin=origin,
            version=version,
            base=base,
            codec=frame.ready.codec,
            schema_hash=frame.ready.schema_hash,
            num_fp16_bytes=frame.ready.num_fp16_bytes,
            num_bytes=frame.num_bytes,
            chunk_bytes=frame.chunk_bytes,
            chunk_digests=frame.digests,
        )

    def _refuse(self, source: Path | bytes, error: RefusedError) -> None:
        self._store.medium.discard(source)
        self._world.report(Refused(peer=None, reason=error.reason, why=str(error)))
