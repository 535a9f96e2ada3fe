"""Verifies announcements of new checkpoints, and tracks the newest version of each *origin*, the site that has published
it.

A compressed checkpoint (*frame*) is announced by its origin, and by every peer that has downloaded it from there. An
announcement is trusted for the origin's signature, checked against its key in the member list, whichever peer forwards
it. A known one is not verified again.

This module sends nothing: `fetching` downloads what is accepted, and `relaying` forwards the announcements.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from p2pcodistill.core.checkpoint.chain import max_chain_frames
from p2pcodistill.core.checkpoint.manifest import (
    MAX_CREDIBLE_INCARNATION,
    MAX_MANIFEST_BYTES,
    FramePart,
    SignedManifest,
    Version,
    verify_manifest,
)
from p2pcodistill.core.gossip.messages import Announce, CatchUp
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.core.words import named
from p2pcodistill.errors import (
    FloodedError,
    MalformedError,
    OversizedError,
    RefusedError,
    ReplayedError,
    SchemaMismatchError,
    SignatureError,
    UnknownPeerError,
)

MAX_VERSIONS_PER_S = 10.0
MAX_BURST_VERSIONS = 10_000.0
"""Limits on the new versions of one origin: each is passed to the ranks, and leaves a line in the event log."""
SCHEMA_COST = 100.0
"""A new schema counts as this many versions, because it is written to disk."""
MAX_PLAN_MANIFEST_BYTES = 4 * MAX_MANIFEST_BYTES
"""The cap on all manifests of a plan or a path: no origin can make this site hold more. An honest path costs at most
about as much as two keyframes, and so do its manifests."""
_SERIES_MANIFESTS_FACTOR = 6

Verify: TypeAlias = Callable[[bytes, bytes, PublicIdentity], SignedManifest]


def max_manifest_bytes(signed: SignedManifest) -> int:
    """The cap on all manifests of a plan or a path with this frame. Chains of series are longer."""
    if signed.part is FramePart.WHOLE:
        return MAX_PLAN_MANIFEST_BYTES
    return _SERIES_MANIFESTS_FACTOR * MAX_PLAN_MANIFEST_BYTES


@dataclass(frozen=True, slots=True)
class Accepted:
    """Verified announcements: one frame, or a *path* of frames that build on each other, oldest first.

    `is_new`: the last frame's version was not known before. `pins_schema`: its schema is not the pinned one. `is_behind`: a
    newer version is known.
    """

    frames: tuple[SignedManifest, ...]
    is_new: bool
    pins_schema: bool
    is_behind: bool = False


@dataclass(slots=True)
class _Path:
    """The part of a path that has arrived. Once any of it has been refused, the rest is ignored without a report."""

    frames: list[SignedManifest] = field(default_factory=list)
    num_manifest_bytes: int = 0
    num_more: int = 0
    is_refused: bool = False


class Announcements:
    """The newest known version of each origin whose frames are accepted, and the paths that are being announced.

    An origin announces a version when it is published, and its newest one again in each new session; anything older than
    that is refused. A peer that passes frames on may simply be behind, and on a slow link, the origin's own
    announcement may be overtaken by a peer's. Only a path, which is the answer to a request to
    catch up, may go back to older frames on its way to the newest. Two frames of one version may be the same checkpoint: a
    delta frame, and the keyframe of the reference that it yields.

    An origin's schema (names, shapes and dtypes of its tensors) is pinned. Only a later incarnation may replace it:
    somebody changed the configuration and restarted the workers. The training ranks decide whether it fits this site's
    model.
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
        self._first_hand = dict(self.versions)  # the newest that each origin has announced itself
        self._schemas = dict(pinned_schemas)
        self._paths: dict[tuple[str, str], _Path] = {}  # by peer and origin
        self._buckets: dict[str, TokenBucket] = {}  # of new versions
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
            self._first_hand.pop(origin, None)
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
            self._first_hand.pop(origin, None)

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

    def accept(self, peer: str, origin: str, announce: Announce, now_s: float) -> Accepted:
        """Judge an announcement that `peer` made unasked, and record its version if that is new.

        `origin` is whose checkpoint it is according to the body. Raises RefusedError.
        """
        self._check_origin(peer, origin)
        known = self.newest.get(origin)
        if known is not None and announce.body == known.body and announce.signature == known.signature:
            self._note_speaker(peer, known)
            return Accepted((known,), is_new=False, pins_schema=False)
        signed = self._verify(peer, origin, announce)
        self._note_speaker(peer, signed)
        if self._is_behind(peer, signed):
            return Accepted((signed,), is_new=False, pins_schema=False, is_behind=True)
        if (
            known is not None
            and known.version == signed.version
            and known.manifest.kind == signed.manifest.kind
            and known.body != signed.body
        ):
            raise ReplayedError(
                f"two different checkpoints of {named(origin)} claim to be step {signed.version.step} of incarnation "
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
            signed, before = self._verify(peer, origin, announce), path.frames
            path.num_manifest_bytes += len(announce.body)
            if path.num_manifest_bytes > (max_bytes := max_manifest_bytes(signed)):
                raise OversizedError(
                    f"{peer} announced a path whose manifests are over the cap of {max_bytes} bytes"
                )
            if len(before) + path.num_more >= max_chain_frames(signed):
                raise MalformedError(f"{peer} announced a path of over {max_chain_frames(signed)} frames")
            starts = (signed.base,) if signed.log_length else (None, asked.held)
            if signed.base not in ((before[-1].version,) if before else starts):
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
        last = path.frames[-1]
        self._note_speaker(peer, last)
        if self._is_behind(peer, last):
            if last.version.incarnation < self.known_incarnation(origin):
                raise ReplayedError(f"{peer} announced a path of {origin} to an incarnation that is over")
            return Accepted(tuple(path.frames), is_new=False, pins_schema=False, is_behind=True)
        return self._note(origin, tuple(path.frames), now_s)

    def _note_speaker(self, peer: str, signed: SignedManifest) -> None:
        if peer == signed.manifest.origin:
            self._first_hand[peer] = max(self._first_hand.get(peer, signed.version), signed.version)

    def _is_behind(self, peer: str, signed: SignedManifest) -> bool:
        """Whether a newer version is known, through no fault of `peer`."""
        origin = signed.manifest.origin
        if signed.version >= self.versions.get(origin, signed.version):
            return False
        is_current = signed.version.incarnation == self.known_incarnation(origin)
        return peer != origin or (is_current and signed.version == self._first_hand[origin])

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
            if origin not in self._buckets:
                self._buckets[origin] = TokenBucket(MAX_VERSIONS_PER_S, MAX_BURST_VERSIONS)
            if not self._buckets[origin].take(now_s, cost=SCHEMA_COST if pins_schema else 1.0):
                raise FloodedError(
                    f"{origin} announces more than {MAX_VERSIONS_PER_S:.0f} new versions a second"
                )
        return Accepted(frames, is_new=is_new, pins_schema=pins_schema)
