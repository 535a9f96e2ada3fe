"""How far each origin is, and this site with it: what it has signed, which frames lead there, what has arrived of them.

A frame is announced by its origin, and by every peer that has fetched it from there. What counts is the origin's signature,
checked against its key in the member list, not who passes the announcement on. A known one is not verified again.

Nothing here sends anything: `transfer` acts on plans, and `sharing` tells others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TypeAlias

from p2pcodistill.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.checkpoint.manifest import (
    MAX_CREDIBLE_INCARNATION,
    MAX_INCARNATION,
    MAX_MANIFEST_BYTES,
    SignedManifest,
    Version,
    digest_chunk,
    verify_manifest,
)
from p2pcodistill.errors import (
    ChecksumError,
    FloodedError,
    MalformedError,
    OversizedError,
    RefusedError,
    ReplayedError,
    SchemaMismatchError,
    SignatureError,
    UnknownPeerError,
)
from p2pcodistill.gossip.codec import finished_text
from p2pcodistill.gossip.messages import Announce, CatchUp, Chunk, Finished
from p2pcodistill.identity import PublicIdentity
from p2pcodistill.transport.rate_limit import Allowance

MAX_VERSIONS_PER_S = 10.0
MAX_BURST_VERSIONS = 10_000.0
"""Limits on the new versions of one origin: each is passed to the ranks, and leaves a line in the event log."""
SCHEMA_COST = 100.0
"""A new schema counts as this many versions, because it is written to disk."""
MAX_REQUESTS_WITHOUT_NEWS = 8
"""How often a path is requested while nothing new is announced and no higher version is reached."""
MAX_PLAN_MANIFEST_BYTES = 4 * MAX_MANIFEST_BYTES
"""Of all manifests of a plan, or of a path: no origin can make this site hold more of them. An honest path costs at most
about as much as two keyframes, and so do its manifests."""
MAX_BAD_CHUNKS = 3
"""After this many wrong chunks of a frame, a peer is not asked for that frame any more."""
MAX_STATEMENTS = 20
"""How many statements of a member are accepted between two of its hellos, each under a higher incarnation: it signs a new
one for each past life that it is told of."""

Verify: TypeAlias = Callable[[bytes, bytes, PublicIdentity], SignedManifest]


@dataclass(frozen=True, slots=True)
class Accepted:
    """Verified announcements: one frame, or a whole path, oldest first.

    `is_new`: the last frame's version was not known before. `pins_schema`: its schema is not the pinned one.
    """

    frames: tuple[SignedManifest, ...]
    is_new: bool
    pins_schema: bool


@dataclass(slots=True)
class _Path:
    """The part of a path that has arrived. Once any of it has been refused, the rest is ignored without a report."""

    frames: list[SignedManifest] = field(default_factory=list)
    num_manifest_bytes: int = 0
    num_more: int = 0
    is_refused: bool = False


class Announcements:
    """The newest version known of each origin whose frames are accepted, and the paths being announced.

    An origin announces a version when it is published, and its newest one again in each new session; anything older than
    that is refused. A peer that passes frames on may simply be behind. Only a path, which is the answer to a request to
    catch up, may go back to older frames on its way to the newest. Two frames of one version may be the same checkpoint: a
    delta frame, and the keyframe of the reference that it yields.

    An origin's schema (names, shapes and dtypes of its tensors) is pinned. Only a later incarnation may replace it:
    somebody changed the configuration and restarted the workers. Whether it fits this site's student is for the ranks to
    decide.
    """

    def __init__(
        self,
        *,
        run: str,
        teachers: Mapping[str, PublicIdentity],
        held: Mapping[str, Version],
        pinned_schemas: Mapping[str, bytes],
        max_chunk_bytes: int,
        max_frame_bytes: int,
        verify: Verify = verify_manifest,
    ) -> None:
        """`held` maps each teacher to the version that its chain in the store leads to."""
        self._run = run
        self._verify_manifest = verify
        self._teachers = dict(teachers)
        self._former: dict[str, PublicIdentity] = {}  # the last keys of those that have new ones
        self.versions = {origin: held[origin] for origin in self._teachers if origin in held}
        """The newest version known of each origin."""
        self.newest: dict[str, SignedManifest] = {}
        """The first frame of each origin's newest version, of those announced since the start."""
        self._schemas = dict(pinned_schemas)
        self._paths: dict[tuple[str, str], _Path] = {}  # by peer and origin
        self._allowances: dict[str, Allowance] = {}  # of new versions
        self._max_chunk_bytes = max_chunk_bytes
        self._max_frame_bytes = max_frame_bytes

    def known_incarnation(self, origin: str) -> int:
        """The highest incarnation under which `origin` is known to have published; 0 if none."""
        newest = self.versions.get(origin)
        return newest.incarnation if newest else 0

    def add(self, origin: str, public: PublicIdentity) -> None:
        """Accept frames of `origin` from now on."""
        self._teachers[origin] = public

    def remove(self, origin: str, *, forgetting: bool = True) -> None:
        """Stop accepting frames of `origin`, and forget what is known of it unless it may come back (`forgetting=False`)."""
        self._teachers.pop(origin, None)
        if forgetting:
            self.versions.pop(origin, None)
            self.newest.pop(origin, None)
            self._schemas.pop(origin, None)

    def disown(self, origin: str, former: PublicIdentity) -> None:
        """`origin` has new keys: do not show others what it signed with the `former` ones, but remember how far it had come.

        An incarnation that it would not believe itself is forgotten too: somebody else must have used the old keys.
        """
        self._former[origin] = former
        self.newest.pop(origin, None)
        if self.known_incarnation(origin) > MAX_CREDIBLE_INCARNATION:
            del self.versions[origin]

    def close(self, peer: str) -> None:
        """The session with `peer` is over, and so are the paths it was announcing."""
        for key in [key for key in self._paths if key[0] == peer]:
            del self._paths[key]

    def _check_origin(self, peer: str, origin: str) -> None:
        if origin in self._teachers:
            return
        if peer not in self._teachers:
            raise UnknownPeerError(f"{peer} announced a checkpoint, but is not a teacher of this site")
        raise UnknownPeerError(
            f"{peer} announced a checkpoint of {origin!r}, which is not a teacher of this site"
        )

    def accept(self, peer: str, origin: str, announce: Announce, now_s: float) -> Accepted | None:
        """Judge an announcement that `peer` made unasked, and record its version if that is new. None if the peer is behind.

        `origin` is whose checkpoint it is according to the body. Raises RefusedError.
        """
        self._check_origin(peer, origin)
        known = self.newest.get(origin)
        if known is not None and announce.body == known.body and announce.signature == known.signature:
            return Accepted((known,), is_new=False, pins_schema=False)
        signed = self._verify(peer, origin, announce)
        newest = self.versions.get(origin)
        if peer != origin and newest is not None and signed.version < newest:
            return None
        if (
            known is not None
            and known.version == signed.version
            and known.manifest.kind == signed.manifest.kind
            and known.body != signed.body
        ):
            raise ReplayedError(
                f"two different checkpoints of {origin} claim to be step {signed.version.step} of incarnation "
                f"{signed.version.incarnation}: are two nodes using its identity?"
            )
        return self._note(origin, (signed,), now_s)

    def collect(
        self, peer: str, origin: str, announce: Announce, asked: CatchUp | None, now_s: float
    ) -> Accepted | None:
        """Judge the next part of a path from `peer`, the answer to `asked`. None while there is more to come.

        `origin` is whose path it is according to the body. Raises RefusedError, once for each path.
        """
        self._check_origin(peer, origin)
        path = self._paths.pop((peer, origin), None)
        if path is None or announce.num_more != path.num_more - 1:
            path = _Path()
        path.num_more = announce.num_more or 0
        if path.num_more:
            self._paths[peer, origin] = path
        if path.is_refused:
            return None
        try:
            if asked is None:
                raise MalformedError(f"{peer} announced a path that nobody asked for")
            path.num_manifest_bytes += len(announce.body)
            if path.num_manifest_bytes > MAX_PLAN_MANIFEST_BYTES:
                raise OversizedError(
                    f"{peer} announced a path whose manifests are over the cap of {MAX_PLAN_MANIFEST_BYTES} bytes"
                )
            signed, before = self._verify(peer, origin, announce), path.frames
            if signed.base not in ((before[-1].version,) if before else (None, asked.held)):
                raise MalformedError(f"{peer} announced a path whose frames do not follow from one another")
            if before and signed.manifest.schema_hash != before[0].manifest.schema_hash:
                raise SchemaMismatchError(f"{peer} announced a path whose frames have different tensors")
            path.frames.append(signed)
        except RefusedError:
            path.frames.clear()
            path.is_refused = True
            raise
        if path.num_more:
            return None
        newest = self.versions.get(origin)
        version = path.frames[-1].version
        if peer != origin and newest is not None and version < newest:
            if version.incarnation < newest.incarnation:
                raise ReplayedError(f"{peer} announced a path of {origin} to an incarnation that is over")
            return Accepted(tuple(path.frames), is_new=False, pins_schema=False)
        return self._note(origin, tuple(path.frames), now_s)

    def verify_own(
        self, peer: str, origin: str, announce: Announce, public: PublicIdentity
    ) -> SignedManifest:
        """Verify a checkpoint of this site's own that `peer` shows. `public` is its key. Raises RefusedError."""
        try:
            signed = self._verify_manifest(announce.body, announce.signature, public)
        except SignatureError as error:
            raise SignatureError(
                f"{peer} announced a checkpoint in the name of {origin!r}: {error}"
            ) from None
        if signed.manifest.run != self._run:
            raise ReplayedError(
                f"{peer} shows a checkpoint of run {signed.manifest.run!r}, not {self._run!r}"
            )
        return signed

    def _verify(self, peer: str, origin: str, announce: Announce) -> SignedManifest:
        try:
            signed = self._verify_manifest(announce.body, announce.signature, self._teachers[origin])
        except SignatureError as error:
            if peer != origin and self._is_of_former_key(origin, announce):  # `peer` need not know yet
                raise ReplayedError(
                    f"{peer} announced a checkpoint that is signed with a former key of {origin}"
                ) from None
            of = "" if peer == origin else f" in the name of {origin!r}"
            raise SignatureError(f"{peer} announced a checkpoint{of}: {error}") from None
        manifest = signed.manifest
        if manifest.run != self._run:
            raise ReplayedError(
                f"{peer} announced a checkpoint that belongs to run {manifest.run!r}, not {self._run!r}"
            )
        if manifest.chunk_bytes > self._max_chunk_bytes:
            raise OversizedError(
                f"{peer} announced chunks of {manifest.chunk_bytes} bytes, over this site's window of "
                f"{self._max_chunk_bytes}"
            )
        if manifest.num_bytes > self._max_frame_bytes:
            raise OversizedError(
                f"{peer} announced a frame of {manifest.num_bytes} bytes, over this site's cap of "
                f"{self._max_frame_bytes}"
            )
        return signed

    def _is_of_former_key(self, origin: str, announce: Announce) -> bool:
        former = self._former.get(origin)
        if former is None:
            return False
        try:
            self._verify_manifest(announce.body, announce.signature, former)
        except SignatureError:
            return False
        return True

    def _note(self, origin: str, frames: tuple[SignedManifest, ...], now_s: float) -> Accepted:
        last = frames[-1]
        version, schema_hash = last.version, last.manifest.schema_hash
        newest = self.versions.get(origin)
        if newest is not None and version < newest:
            raise ReplayedError(
                f"{origin} announced step {version.step} of incarnation {version.incarnation} again, after step "
                f"{newest.step} of incarnation {newest.incarnation}"
            )
        pins_schema = self._schemas.get(origin) != schema_hash
        if pins_schema and origin in self._schemas and version.incarnation == self.known_incarnation(origin):
            raise SchemaMismatchError(
                f"{origin} announced tensors with other names, shapes or dtypes than before in incarnation "
                f"{version.incarnation}: its workers must be restarted after such a change"
            )
        is_new = newest is None or version > newest
        if is_new or origin not in self.newest:
            self.newest[origin] = last
        if is_new:
            self.versions[origin], self._schemas[origin] = version, schema_hash
            if origin not in self._allowances:
                self._allowances[origin] = Allowance(MAX_VERSIONS_PER_S, MAX_BURST_VERSIONS)
            if not self._allowances[origin].take(now_s, cost=SCHEMA_COST if pins_schema else 1.0):
                raise FloodedError(
                    f"{origin} announces more than {MAX_VERSIONS_PER_S:.0f} new versions a second"
                )
        return Accepted(frames, is_new=is_new, pins_schema=pins_schema)


class Finishing:
    """Which other members have finished training. Each says so itself in a signed statement, which others pass on unchanged.

    The signature covers the run, the member and its incarnation. So a statement counts in no other run and for nobody else,
    and no longer once the member has been launched again.
    """

    def __init__(
        self, site: str, run: str, members: Mapping[str, PublicIdentity], versions: Mapping[str, Version]
    ) -> None:
        """`versions` are the newest ones that members are known to have published; they change outside, as do the keys."""
        self._site, self._run, self._members, self._versions = site, run, members, versions
        self._statements: dict[str, Finished] = {}
        self._incarnations: dict[str, int] = {}  # from each member's last hello
        self._heard: dict[str, int] = {}  # the highest that was known of each member before its last hello
        self._num_statements: dict[str, int] = {}  # accepted since each member's last hello

    def greet(self, peer: str, incarnation: int) -> None:
        """`peer` itself said hello under this incarnation: a statement made under another one no longer counts."""
        statement = self._statements.get(peer)
        said = -1 if statement is None else statement.incarnation
        self._heard[peer] = max(said, self._incarnations.get(peer, -1), self._heard.get(peer, -1))
        self._incarnations[peer] = incarnation
        self._num_statements.pop(peer, None)
        if statement is not None and said != incarnation:
            del self._statements[peer]

    def disown(self, member: str) -> None:
        """`member` has new keys: what it said under the old ones does not count."""
        for known in (self._statements, self._incarnations, self._heard, self._num_statements):
            known.pop(member, None)

    def hear(self, peer: str, statement: Finished) -> bool:
        """`peer` brings this statement, its own or another member's. Returns whether it is news.

        Raises UnknownPeerError, MalformedError, FloodedError or SignatureError.
        """
        member, incarnation = statement.member, statement.incarnation
        public = self._members.get(member)
        if public is None:
            raise UnknownPeerError(
                f"{peer} says that {member!r} has finished, but the run has no such member"
            )
        known = self._statements.get(member)
        is_known = known is not None and known.incarnation >= incarnation
        # A new machine may finish under a lower incarnation than the old one: that of its hello, or a later one.
        is_past = incarnation <= self._heard.get(member, -1) and incarnation != self._incarnations[member]
        if is_known or is_past or member == self._site or incarnation < self._launched(member):
            return False  # whoever passes it on may be behind
        if incarnation > max(MAX_INCARNATION, self._launched(member)):
            raise MalformedError(
                f"{peer} says that {member} has finished under incarnation {incarnation}, which is impossible"
            )
        num_statements = self._num_statements.get(member, 0)
        if num_statements >= MAX_STATEMENTS:
            if peer == member:
                raise FloodedError(f"{peer} has said more than {MAX_STATEMENTS} times that it has finished")
            return False  # the peer that passes it on did not sign it
        try:
            _verify_statement(public, statement.signature, finished_text(self._run, member, incarnation))
        except SignatureError:
            raise SignatureError(
                f"{peer} says that {member} has finished, but {member} has not signed that"
            ) from None
        self._statements[member] = statement
        self._num_statements[member] = num_statements + 1
        return True

    def statement_of(self, member: str) -> Finished | None:
        """The statement that the training of `member` is over; None while it trains, as far as is known."""
        statement = self._statements.get(member)
        return None if statement is None or statement.incarnation < self._launched(member) else statement

    def _launched(self, member: str) -> int:
        """The highest incarnation under which `member` is known to have been launched."""
        version = self._versions.get(member)
        return max(self._incarnations.get(member, 0), version.incarnation if version else 0)


@lru_cache(maxsize=4096)
def _verify_statement(public: PublicIdentity, signature: bytes, text: bytes) -> None:
    """Raise SignatureError unless it verifies. Successes are cached, for all sites in this process."""
    public.verify(signature, text)


@dataclass(slots=True)
class Source:
    """Which chunks of a frame a peer can be asked for: `held`, or all of them if that is None."""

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
    sources: dict[str, Source]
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
        source = self.sources.setdefault(peer, Source(held=None if has_all else 0))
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
        """Whether it cannot be had: nobody has it, or its origin no longer does and can tell another path."""
        if not any(source.is_usable for source in self.sources.values()):
            return True
        origin = self.signed.manifest.origin
        at_origin = self.sources.get(origin)
        is_dropped = origin in self.lost or (at_origin is not None and not at_origin.is_usable)
        return origin in ready and is_dropped and not self.has_source_among(ready)


@dataclass(slots=True)
class Download:
    """One frame on its way into the store. Chunks are asked for in order, from `first_index` on, wrapping around.

    Sets of chunks are bitmaps (bit i: chunk i), so that "missing here and held there" is a single operation. A broken
    connection loses only what was under way: nothing that arrived is asked for again.
    """

    frame: PlannedFrame
    started_s: float
    first_index: int = 0
    is_begun: bool = False
    is_completing: bool = False
    num_resent_bytes: int = 0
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
    asked_of: dict[int, str] = field(default_factory=dict)
    """The chunks that are under way, and which peer each was asked of."""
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

    def begin(self, present: Collection[int]) -> None:
        """The store is ready, and already holds the chunks `present`."""
        self.is_begun = True
        for index in present:
            self.held |= 1 << index
        self.wanted = self.all_chunks & ~self.held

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
        if digest_chunk(chunk.data) != manifest.chunk_digests[chunk.index]:
            raise ChecksumError(f"chunk {chunk.index} does not match its hash")
        self.held |= 1 << chunk.index
        self.wanted &= ~(1 << chunk.index)
        self.asked_of.pop(chunk.index, None)
        return True


def _lowest(chunks: int) -> int:
    return (chunks & -chunks).bit_length() - 1


class Plan:
    """The plan for one origin. `held` is the version that delta frames may build on; None: only a keyframe helps.

    A plan is a list of frames, oldest first, that lead from what the store holds to the newest version announced. The head
    is fetched, then the next: of delta frames, the oldest missing one comes first. Only a keyframe may overtake. It
    replaces whatever in the plan has not begun to arrive, but a download that has begun is finished first, so that even
    over a slow link every frame that begins to arrive is completed.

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
        self.download: Download | None = None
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
        return len(self.frames) > 1 and self.frames[1].base in (None, self.held)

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
            planned.add(peer, has_all=has_all)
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
        if signed.base is None:
            self._needs_path = False
            self.frames = [*self._fetched_head(), frame]
        elif signed.base == last:
            self.frames.append(frame)
            self._shorten(max_bytes=signed.manifest.num_fp16_bytes)
        else:
            self._needs_path = True
        return True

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
            start = fetched[0].version if fetched else self.held
            onward = [frame for frame in frames if start is None or frame.version > start]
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
        if not self.is_head_skippable:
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

    def _shorten(self, *, max_bytes: int) -> None:
        """Drop the waiting delta frames, and leave them to a later path, if they are more than `max_bytes` or too many: the
        origin will not have kept them all, and a keyframe costs less. The same if the manifests would take too much
        memory."""
        if len(self.frames) == 1:
            return
        num_kept = 1 + max(
            (index for index, frame in enumerate(self.frames) if frame.base is None), default=0
        )
        waiting = self.frames[num_kept:]
        is_dear = sum(frame.signed.num_bytes for frame in waiting) > max_bytes
        is_large = sum(len(frame.signed.body) for frame in self.frames) > MAX_PLAN_MANIFEST_BYTES
        if len(waiting) >= MAX_CHAIN_FRAMES or is_dear or is_large:
            self.frames = self.frames[:num_kept]
            self._needs_path = True

    @property
    def _is_behind(self) -> bool:
        """Whether a newer version than the one held has been announced."""
        return self._announced is not None and (self.held is None or self.held < self._announced)

    def _fetched_head(self) -> list[PlannedFrame]:
        """The head if it is being fetched, else nothing."""
        is_fetched = self.download is not None and self.download.frame is self.head
        return self.frames[:1] if is_fetched else []

    def _drop_dangling(self) -> None:
        """Drop frames that no longer build on what is held."""
        while self.frames and self.frames[0].base not in (None, self.held):
            self.frames.pop(0)
