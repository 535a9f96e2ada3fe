"""Tunes the memory allocator for libzmq, which allocates several chunk-sized buffers for each message, and soon frees
them again."""

from __future__ import annotations

import ctypes

LARGEST_BUFFER_BYTES = 8 << 20
"""Above the largest message."""
MAX_KEPT_BYTES = 32 << 20
"""How much free memory each thread keeps."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # of glibc's malloc.h


def keep_freed_buffers() -> bool:
    """Let this process keep memory that was freed, up to MAX_KEPT_BYTES, rather than return it to the system.

    Mapping fresh pages for every message takes an eighth of the processor time of a transfer. False if the C library has no
    such setting.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except OSError, AttributeError, TypeError:
        return False
    return bool(
        mallopt(_M_MMAP_THRESHOLD, LARGEST_BUFFER_BYTES) and mallopt(_M_TRIM_THRESHOLD, MAX_KEPT_BYTES)
    )
