"""A checkpoint on its way to this site's disk: the manifest, and then one file after the other.

Pieces are appended in order, so the length of a file says where to resume. Those that arrive early wait in memory. A file
counts once it matches its hash.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from collections.abc import Iterator

from p2pcodistill.core.files.atomic import sync
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES, piece_bytes
from p2pcodistill.errors import ChecksumError, NoRoomError, OversizedError
from p2pcodistill.federated.global_model.checkpoints.store import (
    MANIFEST_FILE,
    CheckpointStore,
    File,
    Manifest,
    digest_of_file,
)

MAX_PIECES_AHEAD = 256
"""How far requests may run ahead of what has been written: two full windows. This caps the pieces in memory."""


class Download:
    """Fetches the checkpoint `digest` into `store`, unless it has over `max_bytes`. All methods may raise OSError."""

    def __init__(self, store: CheckpointStore, digest: str, max_bytes: int) -> None:
        self._store = store
        self._digest = digest
        self._max_bytes = max_bytes
        self._folder = store.incoming(digest)
        self._manifest: Manifest | None = None
        self._missing: dict[str, File] = {}
        self._num_written: dict[str, int] = {}  # the pieces of each missing file
        self._early: dict[tuple[str, int], bytes] = {}  # by the hash of a file, and the index

    @property
    def is_done(self) -> bool:
        """Whether the checkpoint is in the store."""
        return self._manifest is not None and not self._missing

    @property
    def done_share(self) -> float:
        """How much has been written, from 0 to 1."""
        if self._manifest is None:
            return 0.0
        num_left = sum(file.num_bytes for file in self._missing.values())
        num_left -= PIECE_BYTES * sum(self._num_written.values())
        return 1 - num_left / max(1, self._manifest.num_bytes)

    def begin(self, manifest_bytes: int) -> None:
        """Go on with another peer, which says that the manifest has this size."""
        self._early.clear()
        if self._manifest is None:
            self._missing = {MANIFEST_FILE: File(manifest_bytes, self._digest)}
            self._num_written = {MANIFEST_FILE: 0}

    def wanted(self) -> Iterator[tuple[File, list[int]]]:
        """The next files, each with the pieces that may be asked for."""
        num_ahead = 0
        for name, file in self._missing.items():
            unwritten = range(self._num_written[name], math.ceil(file.num_bytes / PIECE_BYTES))
            near = unwritten[: MAX_PIECES_AHEAD - num_ahead]
            yield file, [index for index in near if (file.digest, index) not in self._early]
            num_ahead += len(near)
            if num_ahead == MAX_PIECES_AHEAD:
                return

    def put(self, file_digest: str, index: int, data: bytes) -> None:
        """Take a wanted piece. Raises RefusedError if one is wrong, or shows that the checkpoint cannot be taken."""
        if len(data) > PIECE_BYTES:
            raise OversizedError(f"it sent a piece of over {PIECE_BYTES:,} bytes")
        self._early[file_digest, index] = data
        while self._missing:
            name, file = next(iter(self._missing.items()))
            following = self._early.pop((file.digest, self._num_written[name]), None)
            if following is None:
                return
            self._append(name, file, following)

    def _append(self, name: str, file: File, data: bytes) -> None:
        index = self._num_written[name]
        if len(data) != piece_bytes(file.num_bytes, index):
            raise ChecksumError(f"its copy of {name} is gone, or has another size")
        path = self._folder / name
        with path.open("ab") as partial:
            partial.truncate(index * PIECE_BYTES)
            partial.write(data)
        if piece_bytes(file.num_bytes, index + 1):
            self._num_written[name] += 1
            return
        self._num_written[name] = 0
        if digest_of_file(path) != file.digest:
            path.unlink()
            raise ChecksumError(f"{name} does not match its hash")
        sync(path)
        del self._missing[name]
        if self._manifest is None:
            self._plan(Manifest.decode(path.read_bytes(), self._digest))
        if not self._missing:
            sync(self._folder)
            self._store.commit(self._folder, self._digest)
            self._store.pin(self._digest)

    def _plan(self, manifest: Manifest) -> None:
        if manifest.num_bytes > self._max_bytes:
            raise OversizedError(
                f"it has {manifest.num_bytes:,} bytes, over the cap of this site's store: set max_frame_bytes = "
                f"{manifest.num_bytes // 4} in this site's file, which raises that cap"
            )
        missing = {name: file for name, file in manifest.files.items() if not self._find(name, file)}
        num_needed = sum(file.num_bytes - self._num_held_bytes(name, file) for name, file in missing.items())
        if num_needed > shutil.disk_usage(self._folder).free:
            raise NoRoomError(f"it needs {num_needed:,} free bytes in {self._store.folder}: make room there")
        self._manifest = manifest
        self._missing = missing
        for name, file in missing.items():
            self._num_written[name] = self._num_held_bytes(name, file) // PIECE_BYTES

    def _find(self, name: str, file: File) -> bool:
        """Whether an earlier download has left this file whole, or a damaged copy of the checkpoint has it."""
        path = self._folder / name
        for found in (path, self._store.path(self._digest) / name):
            with contextlib.suppress(OSError):
                if digest_of_file(found) == file.digest:
                    if found != path:
                        os.link(found, path)
                    sync(path)
                    return True
        return False

    def _num_held_bytes(self, name: str, file: File) -> int:
        """A missing file that has its full length is wrong, and begins again."""
        path = self._folder / name
        num_bytes = path.stat().st_size if path.exists() else 0
        return num_bytes if num_bytes < file.num_bytes else 0
