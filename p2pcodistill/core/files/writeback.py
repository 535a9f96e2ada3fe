"""Starts the kernel's writeback of a large file while the rest of it is still being computed, so that the final `fsync`
is short."""

from __future__ import annotations

import ctypes
import sys
from typing import BinaryIO

WRITEBACK_BYTES = 4 << 20
_SYNC_FILE_RANGE_WRITE = 2  # of Linux: begin to write what is dirty, and do not wait for the disk


class EarlyWriteback:
    """Writes to `file`. That makes nothing durable, and reports no error of the disk: it only leaves less for `fsync`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._num_bytes = self._num_begun_bytes = 0

    def write(self, data: bytes) -> int:
        """Append `data`, and return its size. Raises OSError."""
        num_bytes = self._file.write(data)
        self._num_bytes += num_bytes
        if self._num_bytes - self._num_begun_bytes >= WRITEBACK_BYTES:
            # A page that is being written may block its writer.
            end = self._num_bytes - self._num_bytes % WRITEBACK_BYTES
            _begin_writeback(self._file.fileno(), self._num_begun_bytes, end - self._num_begun_bytes)
            self._num_begun_bytes = end
        return num_bytes


def _begin_writeback(descriptor: int, offset: int, num_bytes: int) -> None:
    if sys.platform == "linux" and (call := getattr(ctypes.CDLL(None), "sync_file_range", None)):
        call(descriptor, ctypes.c_int64(offset), ctypes.c_int64(num_bytes), _SYNC_FILE_RANGE_WRITE)
