"""Handles the limit on open file descriptors. Every connection takes one, even an unauthenticated one until its key has
been checked."""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import sys
import time

from p2pcodistill.core.files.private import FILE_MODE

MAX_WAIT_S = 600.0
"""Strangers may use up files for a while, and training continues meanwhile. After this long, it is more likely that this
process leaks files itself."""
RETRY_S = 0.05
_MACOS_OPEN_MAX = 10240
"""macOS may refuse more, although its hard limit is unlimited."""


def raise_limit() -> int:
    """Raise this process's limit as far as the system allows, and return it: strangers could soon use up the usual 1024."""
    limit, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (most, max(limit, _MACOS_OPEN_MAX)):
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))
            break
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def are_used_up(error_number: int | None) -> bool:
    """Whether this error number means that this process, or the whole machine, has no files left to open."""
    return error_number in (errno.EMFILE, errno.ENFILE)


def open_patiently(path: str | os.PathLike[str], flags: int, mode: int = FILE_MODE) -> int:
    """Like `os.open`, but blocks while open files are used up, for at most MAX_WAIT_S. Raises OSError."""
    until_s = time.monotonic() + MAX_WAIT_S
    while True:
        try:
            return os.open(path, flags, mode)
        except OSError as error:
            if not are_used_up(error.errno) or time.monotonic() >= until_s:
                raise
        time.sleep(RETRY_S)
