"""Resumable downloads from peers to this site's disk: a single file, or a checkpoint with its manifest.

Pieces are appended in order, so the length of a file gives the position at which to resume, with any peer and after any
restart. Those that arrive early wait in memory. A file is accepted once it matches its hash. All methods may raise
OSError.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pcodistill.core.files.atomic import sync
from p2pcodistill.core.files.private import private
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES, piece_bytes
from p2pcodistill.errors import ChecksumError, MalformedError, NoRoomError, OversizedError
from p2pcodistill.federated.global_model.checkpoints.store import (
    MANIFEST_FILE,
    CheckpointManifest,
    CheckpointStore,
    FileDigest,
    digest_of_file,
)

MAX_PIECES_AHEAD = 256
"""How far requests may run ahead of what has been written: two full windows. This caps the pieces in memory."""


def read_piece(path: Path, index: int) -> bytes:
    """Raises OSError."""
    with path.open("rb") as file:
        file.seek(index * PIECE_BYTES)
        return file.read(PIECE_BYTES)


def require_disk_space(folder: Path, num_bytes: int) -> None:
    """Raise NoRoomError unless so much is free there."""
    if num_bytes > shutil.disk_usage(folder).free:
        raise NoRoomError(f"it needs {num_bytes:,} free bytes in {folder}: make room there")


class CopiedPieces(NamedTuple):
    """These `pieces` of the file at `path` are copied locally instead of downloaded."""

    path: Path
    pieces: Collection[int]


class FileDownload:
    """Fetches the `file` to `path`, by way of `partial` if that is given. Errors call it `name`."""

    _hash_in_words = "its hash"

    def __init__(
        self,
        name: str,
        file: FileDigest,
        path: Path,
        partial: Path | None = None,
        rebuilt: CopiedPieces | None = None,
    ) -> None:
        self.file, self._name, self._path, self._partial = file, name, path, partial or path
        self.is_done = False
        self._num_pieces = math.ceil(file.num_bytes / PIECE_BYTES)
        num_held = (self._partial.stat().st_size if self._partial.exists() else 0) // PIECE_BYTES
        self._num_written = min(num_held, self._num_pieces - 1)
        self._early: dict[int, bytes] = {}
        self._guess = rebuilt.path if rebuilt else None
        self._rebuilt = {*rebuilt.pieces} if rebuilt else set()
        if not self.ahead(1):  # only a piece that arrives ends a download
            self._rebuilt.discard(self._num_written)

    @property
    def num_left_bytes(self) -> int:
        """What has yet to be written."""
        return max(0, self.file.num_bytes - self._num_written * PIECE_BYTES)

    def ahead(self, max_pieces: int) -> list[int]:
        """The next pieces that have to be fetched and written."""
        lacking = (
            index for index in range(self._num_written, self._num_pieces) if index not in self._rebuilt
        )
        return [*itertools.islice(lacking, max_pieces)]

    def wanted(self, max_pieces: int = 0) -> Iterator[tuple[FileDigest, list[int]]]:
        """The file, with the pieces that may be asked for: of the next so many, or of `MAX_PIECES_AHEAD`."""
        yield (
            self.file,
            [index for index in self.ahead(max_pieces or MAX_PIECES_AHEAD) if index not in self._early],
        )

    def forget_early(self) -> None:
        """Another peer is not to be blamed for what the last one has sent."""
        self._early.clear()

    def put(self, digest: str, index: int, data: bytes) -> None:
        """Take a piece of the file with this `digest`, if it is lacking here. Raises ChecksumError."""
        if digest != self.file.digest or not self._num_written <= index < self._num_pieces:
            return
        if len(data) != piece_bytes(self.file.num_bytes, index):
            raise ChecksumError(f"its copy of {self._name} is gone, or has another size")
        self._early[index] = data
        with open(self._partial, "ab", opener=private) as partial:
            partial.truncate(self._num_written * PIECE_BYTES)
            while self._num_written < self._num_pieces and (piece := self._next_piece()) is not None:
                partial.write(piece)
                self._num_written += 1
        if self._num_written == self._num_pieces:
            self._complete()

    def _next_piece(self) -> bytes | None:
        if self._guess is not None and self._num_written in self._rebuilt:
            return read_piece(self._guess, self._num_written)
        return self._early.pop(self._num_written, None)

    def _complete(self) -> None:
        if self._guess is not None:
            self._guess.unlink(missing_ok=True)
        if digest_of_file(self._partial) != self.file.digest:
            self._partial.unlink()
            self._num_written, self._rebuilt = 0, set()
            raise ChecksumError(f"{self._name} does not match {self._hash_in_words}")
        sync(self._partial)
        self._partial.replace(self._path)
        self.is_done = True


class CheckpointDownload:
    """Fetches the checkpoint `digest` into `store`, unless it has over `max_bytes`: the manifest, and then its files."""

    def __init__(self, store: CheckpointStore, digest: str, max_bytes: int) -> None:
        self._store, self._digest, self._max_bytes = store, digest, max_bytes
        self._folder = store.incoming(digest)
        self._manifest: CheckpointManifest | None = None
        self._missing: list[FileDownload] = []

    @property
    def is_done(self) -> bool:
        """Whether the checkpoint is in the store."""
        return self._manifest is not None and not self._missing

    @property
    def done_share(self) -> float:
        """How much has been written, from 0 to 1."""
        if self._manifest is None:
            return 0.0
        return 1 - sum(each.num_left_bytes for each in self._missing) / max(1, self._manifest.num_bytes)

    def begin(self, manifest_bytes: int) -> None:
        """Go on with another peer, which says that the manifest has this size."""
        if self._manifest is None:
            (path := self._folder / MANIFEST_FILE).unlink(missing_ok=True)
            self._missing = [FileDownload(MANIFEST_FILE, FileDigest(manifest_bytes, self._digest), path)]
        for each in self._missing:
            each.forget_early()

    def wanted(self) -> Iterator[tuple[FileDigest, list[int]]]:
        """The next files, each with the pieces that may be asked for."""
        room = MAX_PIECES_AHEAD
        for each in self._missing:
            yield from each.wanted(room)
            if not (room := room - len(each.ahead(room))):
                return

    def put(self, digest: str, index: int, data: bytes) -> None:
        """Take a wanted piece. Raises RefusedError if one is wrong, or shows that the checkpoint cannot be taken."""
        for each in [*self._missing]:  # two files may be the same
            each.put(digest, index, data)
            if each.is_done:
                self._missing.remove(each)
        if self._missing:
            return
        if self._manifest is None:
            self._plan(CheckpointManifest.decode((self._folder / MANIFEST_FILE).read_bytes(), self._digest))
        if not self._missing:
            sync(self._folder)
            self._store.commit(self._folder, self._digest)
            self._store.pin(self._digest)

    def _plan(self, manifest: CheckpointManifest) -> None:
        if manifest.num_bytes > self._max_bytes:
            raise OversizedError(
                f"it has {manifest.num_bytes:,} bytes, over the cap of this site's store: set max_frame_bytes = "
                f"{manifest.num_bytes // 4} in this site's file, which raises that cap"
            )
        if empty := [name for name, file in manifest.files.items() if not file.num_bytes]:
            raise MalformedError(f"its manifest says that {empty[0]} is empty")
        missing = [
            FileDownload(name, file, self._folder / name)
            for name, file in manifest.files.items()
            if not self._find(name, file)
        ]
        require_disk_space(self._store.folder, sum(each.num_left_bytes for each in missing))
        self._manifest, self._missing = manifest, missing

    def _find(self, name: str, file: FileDigest) -> bool:
        """Whether an earlier download has left this file whole, or a damaged copy of the checkpoint has it. Any other file
        that has its full length is wrong, and begins again."""
        path = self._folder / name
        for found in (path, self._store.path(self._digest) / name):
            with contextlib.suppress(OSError):
                if digest_of_file(found) == file.digest:
                    if found != path:
                        os.link(found, path)
                    sync(path)
                    return True
                if found == path and path.stat().st_size >= file.num_bytes:
                    path.unlink()
        return False
