"""A checkpoint on its way to this site's disk: the manifest, and then one file after the other.

Pieces are appended in order, so the length of a file says where to resume. A file counts once it matches its hash.
"""

from __future__ import annotations

import contextlib
import os
import shutil

from p2pcodistill.core.files.atomic import sync
from p2pcodistill.errors import ChecksumError, NoRoomError, OversizedError
from p2pcodistill.federated.global_model.checkpoints.store import (
    MANIFEST_FILE,
    CheckpointStore,
    File,
    Manifest,
    digest_of_file,
)

PIECE_BYTES = 256 << 10


class Download:
    """Fetches the checkpoint `digest` into `store`, unless it has over `max_bytes`. All methods may raise OSError."""

    def __init__(self, store: CheckpointStore, digest: str, max_bytes: int) -> None:
        self._store = store
        self._digest = digest
        self._max_bytes = max_bytes
        self._folder = store.incoming(digest)
        self._manifest: Manifest | None = None
        self._missing: dict[str, File] = {}
        self.next_index = 0
        """The first piece of `file` that has not arrived."""

    @property
    def file(self) -> File | None:
        """The file that is being fetched; None once the checkpoint is in the store."""
        return next(iter(self._missing.values()), None)

    @property
    def done_share(self) -> float:
        """How much has arrived, from 0 to 1."""
        num_left = sum(file.num_bytes for file in self._missing.values()) - self.next_index * PIECE_BYTES
        return 0.0 if self._manifest is None else 1 - num_left / max(1, self._manifest.num_bytes)

    def piece_bytes(self, index: int) -> int:
        """The size of a piece of `file`; 0 beyond its end."""
        return 0 if self.file is None else max(0, min(PIECE_BYTES, self.file.num_bytes - index * PIECE_BYTES))

    def begin(self, manifest_bytes: int) -> None:
        """Go on with a peer which says that the manifest has this size."""
        if self._manifest is None:
            self._missing = {MANIFEST_FILE: File(manifest_bytes, self._digest)}
            self.next_index = 0

    def append(self, data: bytes) -> None:
        """Take the next piece. Raises RefusedError if it is wrong, or shows that the checkpoint cannot be taken."""
        name, file = next(iter(self._missing.items()))
        if len(data) != self.piece_bytes(self.next_index):
            raise ChecksumError(f"its copy of {name} is gone, or has another size")
        path = self._folder / name
        with path.open("ab") as partial:
            partial.truncate(self.next_index * PIECE_BYTES)
            partial.write(data)
        self.next_index += 1
        if self.piece_bytes(self.next_index):
            return
        self.next_index = 0
        if digest_of_file(path) != file.digest:
            path.unlink()
            raise ChecksumError(f"{name} does not match its hash")
        sync(path)
        del self._missing[name]
        if self._manifest is None:
            self._plan(Manifest.decode(path.read_bytes(), self._digest))
        if self._missing:
            self.next_index = self._num_held_bytes(*next(iter(self._missing.items()))) // PIECE_BYTES
        else:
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
