"""Shows what a site's ranks print, by following their log. They never write to the screen, so a reader that pauses cannot
hold them up."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

_POLL_S = 0.1
_MAX_PIECE_BYTES = 1 << 16
_MAX_LAST_WAIT_S = 5.0


class LogEcho:
    """Writes what is added to the log at `path` from now on to a file `descriptor`. A stream's buffer would stay locked
    while its reader pauses, and so stop the node at its next line."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self._path, self._descriptor = path.absolute(), descriptor
        self._offset_bytes = path.stat().st_size if path.exists() else 0

    def pass_on(self) -> None:
        """Write what is new, even part of a line, as of a progress bar."""
        # The log comes with the first launch, and the reader may have gone.
        with contextlib.suppress(OSError), self._path.open("rb", buffering=0) as log:
            if log.seek(0, os.SEEK_END) < self._offset_bytes:  # the node has emptied it
                self._offset_bytes = 0
            while piece := os.pread(log.fileno(), _MAX_PIECE_BYTES, self._offset_bytes):
                self._offset_bytes += os.write(self._descriptor, piece)


@contextlib.contextmanager
def echoing(path: Path, stream: TextIO) -> Iterator[None]:
    """Within this context, a thread passes on what is added to the log at `path`."""
    echo, left = LogEcho(path, stream.fileno()), threading.Event()

    def follow() -> None:
        while not left.wait(_POLL_S):
            echo.pass_on()
        echo.pass_on()

    thread = threading.Thread(target=follow, name="tee", daemon=True)
    thread.start()
    try:
        yield
    finally:
        left.set()
        thread.join(_MAX_LAST_WAIT_S)
