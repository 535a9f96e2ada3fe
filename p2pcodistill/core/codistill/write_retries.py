"""Retries a write that fails at the end of a run. Unlike during training, no later checkpoint would replace it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed.full_tensors import require_disk_space
from p2pcodistill.core.runfolder import RETRY_S, awaiting_disk


class WriteRetries:
    """Retries the writes of rank 0. All writes share one timeout, so a disk that stays full delays the end only once. A stop
    request ends the wait."""

    def __init__(
        self, warn: Warner, has_stop_request: Callable[[], bool], sleep: Callable[[float], None] | None
    ) -> None:
        self._warn, self._has_stop_request, self._sleep = warn, has_stop_request, sleep
        self.patience_s = 0.0
        """For how long failed writes are repeated. `join` sets it under a node, which can notify the user."""
        self._waited_s = 0.0

    def __call__[T](self, path: Path, write: Callable[[], T]) -> T:
        """Call `write`, which writes `path`, until it succeeds, and return its result. Raises its last OSError when giving
        up."""
        topic = f"writing {path}"
        try:
            while True:
                try:
                    written = write()
                except OSError as error:
                    if self._sleep is None or self._waited_s >= self.patience_s or self._has_stop_request():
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
        """Wait for `num_bytes` of free disk space before a library writes into `folder`, since one rank alone cannot retry
        that write. After the timeout, this returns anyway, and leaves any error to the library."""
        existing = next(each for each in (folder.absolute(), *folder.absolute().parents) if each.exists())
        with contextlib.suppress(OSError):
            self(folder, lambda: require_disk_space(existing, num_bytes))
