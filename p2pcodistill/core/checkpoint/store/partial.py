"""A compressed checkpoint (*frame*) that is being downloaded: one file of its full size, with each chunk at its offset."""

from __future__ import annotations

import errno
import os
import sys
import threading
from pathlib import Path

from p2pcodistill.core.checkpoint.manifest import SignedManifest, digest_chunk
from p2pcodistill.core.files.limits import open_patiently

_WRITE_BYTES = 64 << 10
"""The most that is written in one call. The kernel caches the file in pieces as large as each write, and may have to search
for memory for large ones: writes of 512 KiB took five times as long on some machines."""


class PartialFrame:
    """The chunks of one frame that have arrived.

    They are written without fsync. After a crash, the file is hashed to determine which chunks it has.
    """

    def __init__(self, path: Path, signed: SignedManifest) -> None:
        """Open the file, or create it, and reserve disk space for all of it: what does not fit must not be fetched in vain.
        None of its chunks count as present yet. Raises OSError."""
        self.signed = signed
        self.present: set[int] = set()
        """The indices of the chunks that are present."""
        self._writing = threading.Lock()
        self._descriptor = open_patiently(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            os.ftruncate(self._descriptor, signed.num_bytes)
            _reserve(self._descriptor, signed.num_bytes)
        except BaseException:
            os.close(self._descriptor)
            raise

    def find_chunks(self) -> None:
        """Find the chunks left by an earlier process, by their hashes. Raises OSError."""
        for index, digest in enumerate(self.signed.manifest.chunk_digests):
            if digest_chunk(self._read(index)) == digest:
                self.present.add(index)

    def put_chunk(self, index: int, data: bytes) -> None:
        """Write a chunk whose hash has been verified.

        Raises IndexError if the manifest has no such chunk, ValueError if its length differs, OSError.
        """
        offset, length = self.signed.manifest.chunk_range(index)
        if len(data) != length:
            raise ValueError(
                f"chunk {index} of frame {self.signed.frame_id} has {length} bytes, got {len(data)}"
            )
        view = memoryview(data)
        with self._writing:
            while view:  # a disk that is filling up accepts a part, and fails at the next call
                num_written = os.pwrite(self._descriptor, view[:_WRITE_BYTES], offset)
                view = view[num_written:]
                offset += num_written
        self.present.add(index)

    def read_chunk(self, index: int) -> bytes | None:
        """Return a chunk, verified by its hash; None if it is missing. Raises OSError."""
        if index not in self.present:
            return None
        data = self._read(index)
        return data if digest_chunk(data) == self.signed.manifest.chunk_digests[index] else None

    def sync(self) -> None:
        """Flush what has been written to disk. Raises OSError."""
        os.fsync(self._descriptor)

    def close(self) -> None:
        """Close the file, keeping its content. Another thread's write ends first, or fails."""
        with self._writing:
            descriptor, self._descriptor = self._descriptor, -1  # the number may soon be another file's
        os.close(descriptor)

    def _read(self, index: int) -> bytes:
        offset, length = self.signed.manifest.chunk_range(index)
        try:
            return os.pread(self._descriptor, length, offset)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return b""  # a bad sector: the chunk will be fetched again


def _reserve(descriptor: int, num_bytes: int) -> None:
    """Reserve disk space for a file, if its file system can. Raises OSError if there is too little."""
    if not num_bytes or sys.platform != "linux":
        return
    try:
        os.posix_fallocate(descriptor, 0, num_bytes)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
            raise
