"""The files in which the store keeps compressed checkpoints (*frames*) and their manifests, and their recovery after a
crash.

    manifests/<frame_id>.manifest    msgpack [body, signature] of every frame below
    frames/<frame_id>.frame          a complete frame: gets this name when it is whole, and is only ever unlinked after that
    frames/<frame_id>.part           a frame being fetched, see `partial`
    *.tmp                            any of these being written; worthless after a crash

A complete frame is *stamped*: its file and its manifest's have the same modification time, set back by a second. Any
later write to either changes that. So a file that has been verified once need not be hashed again while it is unmodified.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgpack

from p2pcodistill.core.checkpoint.manifest import (
    MAX_MANIFEST_BYTES,
    Manifest,
    SignedManifest,
    digest_chunk,
    digest_chunks,
    verify_manifest,
)
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.store.backend import FrameRecord
from p2pcodistill.core.checkpoint.store.partial import PartialFrame
from p2pcodistill.core.files.atomic import move, sync, write_whole
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.identity import SIGNATURE_BYTES, PublicIdentity
from p2pcodistill.errors import (
    MalformedError,
    OversizedError,
    RefusedError,
    SignatureError,
    UnknownPeerError,
)

_MAX_MANIFEST_FILE_BYTES = MAX_MANIFEST_BYTES + SIGNATURE_BYTES + 16
_STAMP_AGE_NS = 10**9
"""Otherwise, a write within the same tick of the file system's clock would go unnoticed."""


@dataclass(frozen=True, slots=True)
class StoredFrame(FrameRecord):
    """A complete frame, and the file that holds its bytes."""

    path: Path


class FrameFiles:
    """The files in one store's folder: the `StorageBackend` of a real site. All methods raise OSError."""

    def __init__(self, folder: Path) -> None:
        """Create missing folders."""
        self._folder = folder
        self._frames_folder = folder / "frames"
        self._manifests_folder = folder / "manifests"
        for needed in (folder, self._frames_folder, self._manifests_folder):
            make_folder(needed)
        self._stamps_ns: dict[str, int] = {}  # of frames hashed by this process

    # --- frames that the ranks hand over -----------------------------------------------------------------------------

    def size_of(self, source: Path) -> int:
        """See `StorageBackend`."""
        return source.stat().st_size

    def sync_source(self, source: Path) -> None:
        """See `StorageBackend`."""
        sync(source)

    def discard(self, source: Path) -> None:
        """See `StorageBackend`."""
        source.unlink(missing_ok=True)

    def duplicate(self, stored: StoredFrame) -> Path:
        """See `StorageBackend`."""
        copy = stored.path.with_suffix(".again.tmp")
        copy.unlink(missing_ok=True)
        try:
            os.link(stored.path, copy)
        except OSError:  # a file system without hard links
            shutil.copy(stored.path, copy)
        return copy

    # --- writing -----------------------------------------------------------------------------------------------------

    def stage(self, signed: SignedManifest, source: Path) -> None:
        """See `StorageBackend`. Moves the file, or copies it from another file system."""
        staged = self._staged_path(signed.frame_id)
        move(source, staged)
        try:
            self._write_manifest(signed)
            self.sync_manifest(signed.frame_id)
        except OSError:
            move(staged, source)  # for another attempt
            raise
        sync(staged)  # not retried: after a failed fsync, the next one may succeed although the data are lost

    def open_partial(self, signed: SignedManifest, *, is_new: bool) -> PartialFrame:
        """See `StorageBackend`."""
        partial = PartialFrame(self._part_path(signed.frame_id), signed)
        try:
            if is_new:
                self._write_manifest(signed)
            else:
                partial.find_chunks()
        except BaseException:
            partial.close()
            raise
        return partial

    def flush(self, frame_id: str) -> None:
        """See `StorageBackend`. Uses its own descriptor, as each descriptor reports an error only once."""
        sync(self._part_path(frame_id))

    def sync_manifest(self, frame_id: str) -> None:
        """See `StorageBackend`."""
        sync(self._manifest_path(frame_id))
        sync(self._manifests_folder)

    def admit(self, signed: SignedManifest, *, is_staged: bool, is_local: bool) -> StoredFrame:
        """See `StorageBackend`."""
        staged = (self._staged_path if is_staged else self._part_path)(signed.frame_id)
        stored = StoredFrame(signed, is_local, self._frame_path(signed.frame_id))
        stamp_ns = staged.stat().st_mtime_ns - _STAMP_AGE_NS
        for path in (staged, self._manifest_path(signed.frame_id)):
            os.utime(path, ns=(stamp_ns, stamp_ns))
        staged.replace(stored.path)
        self._stamps_ns[signed.frame_id] = stored.path.stat().st_mtime_ns
        return stored

    def sync_frames(self) -> None:
        """See `StorageBackend`."""
        sync(self._frames_folder)

    def unlink(self, frame_id: str) -> None:
        """See `StorageBackend`."""
        self._stamps_ns.pop(frame_id, None)
        for path_of in (self._frame_path, self._part_path, self._staged_path, self._manifest_path):
            path_of(frame_id).unlink(missing_ok=True)

    # --- reading -----------------------------------------------------------------------------------------------------

    def read_chunk(self, stored: StoredFrame, index: int, *, verify: bool) -> bytes | None:
        """See `StorageBackend`. If this process has hashed a frame and nobody has touched its file since, the chunk is not
        hashed again unless `verify`: the receiver checks it anyway."""
        manifest = stored.signed.manifest
        offset, num_bytes = manifest.chunk_range(index)
        try:
            descriptor = os.open(stored.path, os.O_RDONLY)
            try:
                data = os.pread(descriptor, num_bytes, offset)
                changed_ns = os.fstat(descriptor).st_mtime_ns
            finally:
                os.close(descriptor)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EIO):
                raise
            return None
        is_untouched = changed_ns == self._stamps_ns.get(stored.signed.frame_id) and len(data) == num_bytes
        is_sound = (is_untouched and not verify) or digest_chunk(data) == manifest.chunk_digests[index]
        return data if is_sound else None

    def describe(self, chain: Sequence[StoredFrame]) -> CheckpointOffer:
        """See `StorageBackend`."""
        files = tuple(ChainFile(*stored.version, stored.path.name) for stored in chain)
        return CheckpointOffer(
            chain[-1].signed.manifest.origin, *chain[-1].version, str(self._frames_folder), files
        )

    def heal(
        self,
        keys: Mapping[str, PublicIdentity],
        own_keys: Sequence[PublicIdentity],
        *,
        no_local_of: Collection[str],
        former_keys: Mapping[str, Sequence[PublicIdentity]],
    ) -> tuple[dict[str, StoredFrame], dict[str, SignedManifest]]:
        """Find the complete and the partial frames, by id.

        `keys` are those of all members. With one of `own_keys`, present or past, this site has signed its local keyframes.
        Frames that members have signed with their `former_keys` count, too.

        Files that belong to neither, or that the disk can no longer read, are removed; their frames will be fetched again.
        So are local keyframes of the origins `no_local_of`.
        """
        complete: dict[str, StoredFrame] = {}
        partial: dict[str, SignedManifest] = {}
        for path in sorted(self._manifests_folder.iterdir()):
            frame_id = path.stem
            try:
                signed, is_local = _read_verified(path, keys, own_keys, former_keys)
                stored = StoredFrame(signed, is_local, self._frame_path(frame_id))
                is_whole = stored.path.exists() and self._is_whole(stored)
            except RefusedError:
                continue
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                continue
            is_suspect = is_local and signed.manifest.origin in no_local_of
            if is_suspect or path != self._manifest_path(signed.frame_id):
                continue
            if is_whole:
                complete[frame_id] = stored
            elif not stored.path.exists() and self._part_path(frame_id).exists():
                partial[frame_id] = signed
        known = {self._frame_path(frame_id) for frame_id in complete}
        known |= {self._part_path(frame_id) for frame_id in partial}
        known |= {self._manifest_path(frame_id) for frame_id in (*complete, *partial)}
        unfinished = self._folder.glob("*.tmp")
        for path in (*unfinished, *self._frames_folder.iterdir(), *self._manifests_folder.iterdir()):
            if path not in known:
                path.unlink()
        return complete, partial

    def _is_whole(self, stored: StoredFrame) -> bool:
        """Whether a frame's file from an earlier process is whole: it is stamped, or its hashes match."""
        manifest, status = stored.signed.manifest, stored.path.stat()
        if status.st_size != manifest.num_bytes:
            return False
        if status.st_mtime_ns == self._manifest_path(stored.signed.frame_id).stat().st_mtime_ns:
            return True
        return digest_chunks(stored.path, manifest.chunk_bytes) == manifest.chunk_digests

    def _write_manifest(self, signed: SignedManifest) -> None:
        write_whole(self._manifest_path(signed.frame_id), msgpack.packb((signed.body, signed.signature)))

    def _frame_path(self, frame_id: str) -> Path:
        return self._frames_folder / f"{frame_id}.frame"

    def _part_path(self, frame_id: str) -> Path:
        return self._frames_folder / f"{frame_id}.part"

    def _staged_path(self, frame_id: str) -> Path:
        return self._frames_folder / f"{frame_id}.tmp"

    def _manifest_path(self, frame_id: str) -> Path:
        return self._manifests_folder / f"{frame_id}.manifest"


def read_manifest(path: Path) -> tuple[bytes, bytes]:
    """Read the body and the signature of a stored manifest; neither has been verified. Raises RefusedError or OSError."""
    with path.open("rb") as file:
        raw = file.read(_MAX_MANIFEST_FILE_BYTES + 1)
    if len(raw) > _MAX_MANIFEST_FILE_BYTES:
        raise OversizedError(f"{path} is larger than a manifest can be")
    try:
        body, signature = msgpack.unpackb(raw, use_list=False, max_array_len=2, max_map_len=0, max_ext_len=0)
    except ValueError, TypeError, msgpack.UnpackException:
        raise MalformedError(f"{path} is not a stored manifest") from None
    if type(body) is not bytes or type(signature) is not bytes:
        raise MalformedError(f"{path} is not a stored manifest")
    return body, signature


def _read_verified(
    path: Path,
    keys: Mapping[str, PublicIdentity],
    own_keys: Sequence[PublicIdentity],
    former_keys: Mapping[str, Sequence[PublicIdentity]],
) -> tuple[SignedManifest, bool]:
    """Read the manifest in `path`, and whether it is that of a local keyframe, which this site signed instead of the origin.

    Raises RefusedError or OSError.
    """
    body, signature = read_manifest(path)
    claimed = Manifest.from_bytes(body)  # only to find the key to verify with
    if claimed.origin not in keys:
        raise UnknownPeerError(f"{path} belongs to {claimed.origin!r}, which is not a member")
    try:
        return verify_manifest(body, signature, keys[claimed.origin]), False
    except SignatureError:
        for former in former_keys.get(claimed.origin, ()):
            with contextlib.suppress(SignatureError):
                return verify_manifest(body, signature, former), False
        for own in own_keys if claimed.base is None else ():
            with contextlib.suppress(SignatureError):
                return verify_manifest(body, signature, own), True
        raise
