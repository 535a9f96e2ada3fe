"""Retries a write that fails at the end of a run. Unlike during training, no later checkpoint would replace it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed.full_tensors import require_disk_space
from p2pcodistill.core.runfolder import RETRY_S, awaiting_disk


class WriteRetries:
    """The retries at rank 0. All writes share one timeout, so a disk that stays full delays the end only once. A stop
    request ends the wait."""

    def __init__(
        self, warn: Warner, hears_stop: Callable[[], bool], sleep: Callable[[float], None] | None
    ) -> None:
        self._warn, self._hears_stop, self._sleep = warn, hears_stop, sleep
        self.patience_s = 0.0
        """For how long failed writes are repeated. `join` sets it under a node, which can notify the user."""
        self._waited_s = 0.0

    def __call__[T](self, path: Path, write: Callable[[], T]) -> T:
        """What `write` returns once it has written `path`. Raises its last OSError."""
        topic = f"writing {path}"
        try:
            while True:
                try:
                    written = write()
                except OSError as error:
                    if self._sleep is None or self._waited_s >= self.patience_s or self._hears_stop():
                        raise
                    self._warn(awaiting_disk(str(path), error), topic=topic)
                else:
                    self._waited_s = 0.0
                    return written
                self._sleep(RETRY_S)
                self._waited_s += RETRY_S
        finally:
            self._warn.withdraw(topic)

    def await_disk_space(self, folder: Path, num_bytes: int) -> None:
        """Before a library writes into `folder`, which cannot be repeated at one rank alone. If the room does not come, the
        library has the last word."""
        existing = next(each for each in (folder.absolute(), *folder.absolute().parents) if each.exists())
        with contextlib.suppress(OSError):
            self(folder, lambda: require_disk_space(existing, num_bytes))
