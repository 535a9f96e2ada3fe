"""Plans the downloads from one *origin* (a publishing site): which of its compressed checkpoints (*frames*) to fetch, in
which order, which peers have them, and which chunks have arrived.

A *path* is a sequence of frames that leads from the stored version to a newer one. A *series* is the frames of one large
checkpoint that is sent in fragments.

This module sends nothing: `transfers` carries out the plans.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES, max_chain_frames
from p2pcodistill.core.checkpoint.manifest import (
    FramePart,
    SignedManifest,
    Version,
    digest_chunk,
)
from p2pcodistill.core.gossip.announcements import max_manifest_bytes
from p2pcodistill.core.gossip.messages import CatchUp, Chunk
from p2pcodistill.errors import (
    ChecksumError,
    MalformedError,
)

MAX_REQUESTS_WITHOUT_NEWS = 8
"""How often a path is requested while nothing new is announced and no higher version is reached."""
MAX_BAD_CHUNKS = 3
"""After this many wrong chunks of a frame, a peer is not asked for that frame any more."""


@dataclass(slots=True)
class ChunkSource:
    """The chunks of a frame that one peer can serve: `held`, or all of them if that is None."""

    held: int | None = None
    num_bad_chunks: int = 0
    is_stale: bool = False
    """Whether it fetched part of the frame, and has reported nothing more for a long time: nobody waits for it."""

    @property
    def is_usable(self) -> bool:
        """Whether the peer may be asked."""
        return self.num_bad_chunks < MAX_BAD_CHUNKS


@dataclass(slots=True)
class PlannedFrame:
    """A frame that is to be fetched, and the peers known to hold all or part of it."""

    signed: SignedManifest
    sources: dict[str, ChunkSource]
    lost: list[str] = field(default_factory=list)
    """Peers that have said that they no longer hold it."""
    frame_id: str = field(init=False)
    version: Version = field(init=False)
    """The version that the frame leads to."""
    base: Version | None = field(init=False)
    """The version that the frame builds on; None for a keyframe."""

    def __post_init__(self) -> None:
        manifest = self.signed.manifest
        self.frame_id, self.version, self.base = self.signed.frame_id, manifest.version, manifest.base

    def add(self, peer: str, *, has_all: bool = True) -> None:
        """`peer` holds the whole frame, or (`has_all=False`) will say which chunks it holds as they arrive."""
        source = self.sources.setdefault(peer, ChunkSource(held=None if has_all else 0))
        source.is_stale = False
        if has_all:
            source.held = None
        if peer in self.lost:
            self.lost.remove(peer)

    def lose(self, peer: str) -> None:
        """`peer` no longer holds the frame."""
        if self.sources.pop(peer, None) is not None:
            self.lost.append(peer)

    def has_source_among(self, peers: Collection[str]) -> bool:
        """Whether one of `peers` may be asked."""
        return any(
            peer in peers and source.is_usable and not source.is_stale
            for peer, source in self.sources.items()
        )

    def is_lost(self, ready: Collection[str]) -> bool:
        """Whether it cannot be had: nobody has it, or its origin no longer does and can announce another path."""
        if not any(source.is_usable for source in self.sources.values()):
            return True
        origin = self.signed.manifest.origin
        at_origin = self.sources.get(origin)
        is_dropped = origin in self.lost or (at_origin is not None and not at_origin.is_usable)
        return origin in ready and is_dropped and not self.has_source_among(ready)


@dataclass(slots=True)
class FrameDownload:
    """One frame that is being downloaded into the store. Chunks are requested in order, from `first_index` on, wrapping
    around.

    Sets of chunks are bitmaps (bit i: chunk i), so that "missing here and held there" is a single operation. A broken
    connection loses only what was under way: nothing that arrived is asked for again.
    """

    frame: PlannedFrame
    started_s: float
    first_index: int = 0
    is_begun: bool = False
    is_completing: bool = False
    num_resent_bytes: int = 0
    num_spared_bytes: int = 0
    """What the site has made itself during a pause."""
    num_of_origin: int = 0
    """How many chunks came from the origin itself."""
    leads_further: bool = False
    """Whether storing the frame has taken the chain of its origin to a higher version."""
    hungry_s: float | None = None
    """Since when nothing of it has been under way, going by ticks."""
    held: int = 0
    """The chunks that have arrived."""
    wanted: int = 0
    """The chunks that have neither arrived nor are under way."""
    only: int = 0
    """The chunks after which it pauses, if any."""
    asked_of: dict[int, str] = field(default_factory=dict)
    """The chunks that are under way, and which peer each was last asked of."""
    late_of: dict[str, None] = field(default_factory=dict)
    """Ready peers that let a request for chunks stall; the chunks may still come."""
    frame_id: str = field(init=False)
    origin: str = field(init=False)
    num_chunks: int = field(init=False)
    all_chunks: int = field(init=False)

    def __post_init__(self) -> None:
        manifest = self.frame.signed.manifest
        self.frame_id, self.origin = self.frame.frame_id, manifest.origin
        self.num_chunks = manifest.num_chunks
        self.all_chunks = (1 << self.num_chunks) - 1

    @property
    def is_full(self) -> bool:
        """Whether all chunks have arrived."""
        return self.is_begun and self.held == self.all_chunks

    @property
    def is_arriving(self) -> bool:
        """Whether any chunk has arrived or is under way."""
        return bool(self.held or self.asked_of)

    @property
    def is_paused(self) -> bool:
        """Whether it has to `begin` again."""
        return bool(self.only) and not self.only & ~self.held

    def begin(self, present: Collection[int], only: Collection[int] = ()) -> None:
        """The store is ready, and already holds the chunks `present`."""
        if self.is_paused:
            made = (index for index in present if not self.held >> index & 1)
            self.num_spared_bytes = sum(self.frame.signed.manifest.chunk_range(index)[1] for index in made)
        self.only = sum(1 << index for index in only)
        for index in present:
            self.held |= 1 << index
        self.wanted = (self.only or self.all_chunks) & ~self.held
        self.is_begun = not self.is_paused

    def held_by(self, peers: Collection[str]) -> int:
        """The chunks that any of these sources holds."""
        chunks = 0
        for peer in peers:
            held = self.frame.sources[peer].held
            if held is None:
                return self.all_chunks
            chunks |= held
        return chunks

    def owed_by(self, peers: Collection[str]) -> int:
        """The chunks that are under way from any of these sources."""
        return sum(1 << index for index, peer in self.asked_of.items() if peer in peers)

    def next_of(self, chunks: int) -> int:
        """The first of `chunks`, which must not be empty, in this download's order."""
        onward = chunks >> self.first_index
        return self.first_index + _lowest(onward) if onward else _lowest(chunks)

    def last_of(self, chunks: int) -> int:
        """The last of `chunks`, which must not be empty, in this download's order."""
        before = chunks & ((1 << self.first_index) - 1)
        return (before or chunks).bit_length() - 1

    def ask(self, index: int, peer: str) -> None:
        """A wanted chunk is under way from `peer`."""
        self.asked_of[index] = peer
        self.wanted &= ~(1 << index)

    def want_again(self, index: int, peer: str) -> None:
        """A chunk that was asked of `peer` will not come, or was wrong."""
        if self.asked_of.get(index) == peer:
            del self.asked_of[index]
            self.wanted |= (1 << index) & ~self.held

    def accept(self, chunk: Chunk) -> bool:
        """Record that a chunk has arrived. False if it was already there. Raises MalformedError or ChecksumError."""
        manifest = self.frame.signed.manifest
        if chunk.index >= manifest.num_chunks:
            raise MalformedError(f"chunk {chunk.index} of a frame with {manifest.num_chunks} chunks")
        if self.held >> chunk.index & 1:
            self.num_resent_bytes += len(chunk.data)
            return False
        num_bytes = manifest.chunk_range(chunk.index)[1]
        if len(chunk.data) != num_bytes:
            raise MalformedError(f"chunk {chunk.index} has {len(chunk.data)} bytes instead of {num_bytes}")
        if (chunk.digest or digest_chunk(chunk.data)) != manifest.chunk_digests[chunk.index]:
            raise ChecksumError(f"chunk {chunk.index} does not match its hash")
        self.held |= 1 << chunk.index
        self.wanted &= ~(1 << chunk.index)
        self.asked_of.pop(chunk.index, None)
        self.is_begun = not self.is_paused
        return True


def _lowest(chunks: int) -> int:
    return (chunks & -chunks).bit_length() - 1


class FetchPlan:
    """The download plan for one origin. `held` is the stored version that delta frames may build on; with None, a
    keyframe (a complete checkpoint) is needed.

    A plan is a list of frames, oldest first, that lead from what the store holds to the newest version announced. The
    head is fetched, then the next: of delta frames, the oldest missing one comes first. Only a keyframe may overtake. It
    replaces whatever in the plan has not begun to arrive, but a download that has begun is finished first, so that even
    over a slow link every frame that begins to arrive is completed. A keyframe that copies the last version of the plan
    overtakes nothing, because it can be rebuilt locally once that version has arrived. A series that has begun is
    finished like a download.

    A path is requested if an announced frame does not build on what is held or planned, if the plan has become more
    expensive than a checkpoint, or if a frame in it cannot be had. The path replaces the plan. The origin is asked for it,
    or, if it is not connected, a peer that holds frames of it. This happens between downloads and not during one: over a
    slow link the answer would be out of date when it is needed, and a keyframe made for it would be wasted. Only one such
    request is under way at a time, and only a few are made until something new is announced or the plan moves forward, so
    that a peer that cannot help is not asked in a loop.

    `is_for_others`: the origin is relayed, and `held` is only what those who need it claim to hold. Then nobody but the
    origin is asked for a path.
    """

    def __init__(self, held: Version | None, *, is_for_others: bool = False) -> None:
        self.held = held
        self.is_for_others = is_for_others
        self.frames: list[PlannedFrame] = []
        self.download: FrameDownload | None = None
        self.holders: dict[str, None] = {}
        """The peers other than the origin that have announced frames of it in their current session."""
        self.asked: CatchUp | None = None
        self.asked_of: str | None = None
        self.asked_s = 0.0
        self.late: dict[str, CatchUp] = {}
        """Requests to peers that took so long to answer that another was asked. Their answers are still welcome."""
        self._reached = held  # the highest version that the store's chain has led to
        self._announced = held  # the highest version that was announced
        self._needs_path = False
        self._num_requests = 0  # since the last news
        self._unavailable: dict[str, tuple[str, ...]] = {}  # frames that these peers could not send
        self._is_broken = False  # the chain that was held could not be applied
        self._is_mending = False  # a broken chain is being replaced, and nothing new was announced meanwhile

    @property
    def head(self) -> PlannedFrame | None:
        """The frame to fetch now."""
        return self.frames[0] if self.frames else None

    @property
    def is_head_skippable(self) -> bool:
        """Whether the next frame of the plan can do without the head."""
        if len(self.frames) < 2 or self.frames[1].signed.manifest.copied == self.frames[0].version:
            return False
        return self.frames[1].base in (None, self.held)

    def find(self, frame_id: str) -> PlannedFrame | None:
        """The planned frame with this id."""
        return next((frame for frame in self.frames if frame.frame_id == frame_id), None)

    # --- what peers say ----------------------------------------------------------------------------------------------

    def announce(self, peer: str, signed: SignedManifest, *, has_all: bool = True) -> bool:
        """`peer` holds this frame, the newest of its origin, or a part of it. Returns whether that changes anything."""
        frame_id = signed.frame_id
        if peer == signed.manifest.origin:
            for frame in self.frames:  # it has published them all, and will say which it no longer holds
                if peer not in frame.lost:
                    frame.add(peer)
            if self.is_for_others and self.held is not None and signed.version < self.held:
                self.held = signed.base  # nobody can hold a future version: the claim was false
        planned = self.find(frame_id)
        if planned is not None:
            self.add_source(peer, planned, has_all=has_all)
            return True
        last = self.frames[-1].version if self.frames else self.held
        if peer in self._unavailable.get(frame_id, ()) or (last is not None and signed.version <= last):
            return bool(self.frames)
        self._unavailable.pop(frame_id, None)
        self._announced = max(self._announced or signed.version, signed.version)
        self._is_mending = False
        self._num_requests = 0
        frame = PlannedFrame(signed, {})
        frame.add(peer, has_all=has_all)
        if last is not None and signed.base is None and signed.manifest.copied == last:
            self.frames.append(frame)
            self._shorten(signed)
        elif signed.base is None:
            self._needs_path = False
            self.frames = [*self._fetched_head(), frame]
        elif signed.base == last:
            self.frames.append(frame)
            self._shorten(signed)
        else:
            self._needs_path = True
        return True

    def add_source(self, peer: str, frame: PlannedFrame, *, has_all: bool) -> None:
        """`peer` holds a planned frame, or a part of it. With all of it, it has also fetched the frames that it builds on,
        and will say which it no longer holds."""
        frame.add(peer, has_all=has_all)
        if not has_all or frame is self.head:
            return
        base = frame.base
        for earlier in reversed(self.frames):
            if earlier.version == base and peer not in earlier.lost:
                earlier.add(peer)
                base = earlier.base

    def follow(self, peer: str, path: Sequence[SignedManifest], *, has_all: bool = True) -> None:
        """`peer` answered the request with these frames, oldest first."""
        if self.late.pop(peer, None) is not None:
            if self.frames:
                return  # there is another way by now
            asked = None
        else:
            asked, self.asked = self.asked, None
        frames = [self.find(signed.frame_id) or PlannedFrame(signed, {}) for signed in path]
        for frame in frames:
            frame.add(peer, has_all=has_all)
            if peer != frame.signed.manifest.origin and peer in self._unavailable.get(frame.frame_id, ()):
                del self._unavailable[frame.frame_id]  # it may have fetched the frame since
        if any(peer in self._unavailable.get(frame.frame_id, ()) for frame in frames):
            # There is no way without them. If this path already starts from nothing, only a newer version can help.
            self._needs_path = asked is not None and asked.held is not None
            return
        head = self._fetched_head()
        if head and self.download is not None and not (self.download.is_arriving or self.download.late_of):
            others = [frame for frame in frames if frame is not head[0] and frame.version == head[0].version]
            head = [] if others else head  # nobody sends it, and another frame of the same version will do
        for fetched in (head, []):
            start = fetched[-1].version if fetched else self.held
            onward = [frame for frame in frames if start is None or frame.version > start]
            if onward and onward[0].signed.log_length and not fetched:  # a log may go on after a gap
                self.held = start = onward[0].base or start
            if not onward or onward[0].base in (None, start):
                self.frames = [*fetched, *onward]
                # The peer may be behind. Anything newer is asked for once this path has been fetched.
                self._needs_path = not self.frames and self._is_behind
                return
        self._needs_path = True  # it builds on something that has been lost since

    def forgo(self, *, is_needed: bool = False) -> None:
        """The request will not be answered; `is_needed`: somebody else may be asked."""
        if self.asked is not None:
            self.asked = None
            self._needs_path |= is_needed

    def stop_waiting(self) -> None:
        """The peer that was asked has not answered for a long time, or there is a better one to ask."""
        if self.asked is not None and self.asked_of is not None:
            self.late[self.asked_of], self.asked = self.asked, None
            self._needs_path = True

    def close(self, peer: str, *, is_origin: bool) -> None:
        """A session is over. A new one with the origin begins with an announcement, from which all else follows."""
        self.holders.pop(peer, None)
        self.late.pop(peer, None)
        if self.asked_of == peer:
            self.forgo(is_needed=True)
        if is_origin:
            self._needs_path = self._needs_path and bool(self.holders)
            self._num_requests = 0
            self._unavailable.clear()

    @property
    def is_path_due(self) -> bool:
        """Whether to ask somebody for a path."""
        return self._needs_path and self.asked is None and self._num_requests < MAX_REQUESTS_WITHOUT_NEWS

    def whom_to_ask(self, origin: str, ready: Collection[str]) -> str | None:
        """Whom to ask for a path: the origin if possible, and nobody who has yet to answer an earlier request."""
        peers = (origin,) if self.is_for_others else (origin, *self.holders)
        waited_for = self.asked_of if self.asked is not None else None
        return next((p for p in peers if p in ready and p not in self.late and p != waited_for), None)

    def need_path(self) -> None:
        """Another way has to be found."""
        self._needs_path = True

    def need_path_for(self, request: CatchUp) -> None:
        """A peer that this site relays for needs a path. What it asks for replaces what was planned."""
        self._needs_path = True
        self._num_requests = 0
        self.held, self._is_broken = request.held, request.afresh
        self.frames = self._fetched_head()

    def ask(self, peer: str, now_s: float = 0.0, *, origin: str | None = None) -> CatchUp | None:
        """The request to send to `peer` if one is due, which then counts as sent. `origin` is None if it is the peer."""
        if not self.is_path_due:
            return None
        self._needs_path = False
        self._num_requests += 1
        self.asked_of, self.asked_s = peer, now_s
        self.asked = CatchUp(None if self._unavailable else self.held, self._is_broken, origin)
        return self.asked

    # --- what becomes of its head ------------------------------------------------------------------------------------

    def store(self, frame_id: str, version: Version, held: Version | None) -> bool:
        """A frame is in the store, whose chain now leads to `held`. Returns whether that is further than before."""
        # If the chain does not reach `version`, it has become too long or has lost a frame: nothing can build on it.
        self.held = held if held is not None and held >= version else None
        self._unavailable.clear()
        self._is_broken = False
        self.frames = [
            frame
            for frame in self.frames
            if frame.frame_id != frame_id and (self.held is None or frame.version > self.held)
        ]
        num_left = len(self.frames)
        self._drop_dangling()
        if not self.frames and (self.held is None or num_left or self._is_behind):
            self._needs_path = True
        if held is None or (self._reached is not None and held <= self._reached):
            return False
        self._reached = held
        self._num_requests = 0
        return True

    def give_up_download(self, ready: Collection[str]) -> bool:
        """Whether the download is in vain while these peers are connected; the plan has then moved past it."""
        download = self.download
        if download is None or not download.is_begun or download.is_completing:
            return False
        head = download.frame
        if head is not self.head:
            return True
        if download.is_full:
            return False
        if head.is_lost(ready):
            self.lose_head()
            return True
        if head.signed.part is not FramePart.WHOLE and not head.has_source_among(ready):
            for start, frame in enumerate(self.frames):
                if frame.base is None and frame.has_source_among(ready):
                    del self.frames[:start]  # nobody can finish the series, but a later chain is to be had
                    return True
        if head.signed.part is FramePart.RECORD or not self.is_head_skippable:
            return False
        # Peers that stalled may still send what they were asked for. On a link that takes longer than the stall timeout for
        # one chunk, starting again with each version would mean never completing any.
        late = download.late_of
        others = [peer for peer in ready if peer not in late] if late else ready
        is_coming = download.is_arriving or (
            late and not any(f.has_source_among(others) for f in self.frames[1:])
        )
        if is_coming and (head.has_source_among(ready) or not self.frames[1].has_source_among(ready)):
            return False
        self.skip_head()
        return True

    def skip_head(self) -> None:
        """The head has been overtaken."""
        self.frames.pop(0)

    def refuse_head(self) -> None:
        """The store does not accept the head. It is tried again when something new is announced."""
        self.frames.pop(0)
        self._drop_dangling()

    def retry(self) -> None:
        """The store may accept by now what it has refused."""
        if not self.frames:
            self._needs_path, self._num_requests = True, 0

    def lose_head(self) -> None:
        """Nobody can send the head."""
        head = self.frames.pop(0)
        self._unavailable[head.frame_id] = (*head.lost, *head.sources)
        if len(self._unavailable) > MAX_CHAIN_FRAMES:  # no path has so many
            del self._unavailable[next(iter(self._unavailable))]
        self._drop_dangling()
        if not self.frames:
            self._needs_path = True

    def break_chain(self) -> None:
        """What is held turned out to be unusable."""
        self.held = self._reached = None
        self._is_broken = True
        self._drop_dangling()
        if not self.frames and not self._is_mending:
            self._needs_path = True
        self._is_mending = True

    # --- inside ------------------------------------------------------------------------------------------------------

    def _shorten(self, newest: SignedManifest) -> None:
        """Drop the waiting delta frames, and leave them to a later path, if they are larger than the checkpoint or too many:
        the origin will not have kept them all, and a keyframe costs less. The same if the manifests would take too much
        memory."""
        if len(self.frames) == 1:
            return
        starts = (
            index
            for index, frame in enumerate(self.frames)
            if frame.base is None and not frame.signed.manifest.copied
        )
        num_kept = max(1 + max(starts, default=0), len(self._fetched_head()))
        waiting = self.frames[num_kept:]
        num_bytes = sum(frame.signed.num_bytes for frame in waiting if not frame.signed.manifest.copied)
        is_dear = newest.part is FramePart.WHOLE and num_bytes > newest.manifest.num_fp16_bytes
        is_large = sum(len(frame.signed.body) for frame in self.frames) > max_manifest_bytes(newest)
        if len(waiting) >= max_chain_frames(newest) or is_dear or is_large:
            self.frames = self.frames[:num_kept]
            self._needs_path = True

    @property
    def _is_behind(self) -> bool:
        """Whether a newer version than the one held has been announced."""
        return self._announced is not None and (self.held is None or self.held < self._announced)

    def _fetched_head(self) -> list[PlannedFrame]:
        """The head if it is being fetched, else nothing. A fragment comes with the rest of its series, if planned."""
        if self.download is None or self.download.frame is not self.head:
            return []
        for index, frame in enumerate(self.frames):
            if index and frame.base != self.frames[index - 1].version:
                break
            if frame.signed.part is not FramePart.FRAGMENT:
                return self.frames[: index + 1]
        return self.frames[:1]

    def _drop_dangling(self) -> None:
        """Drop frames that no longer build on what is held."""
        while self.frames and self.frames[0].base not in (None, self.held):
            self.frames.pop(0)
