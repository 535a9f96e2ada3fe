"""Retries the node's writes to a full disk at the end of a run, when stopping would cost the site its final model."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from p2pcodistill.core.runfolder import RETRY_S, WRITE_PATIENCE_S, awaiting_disk, is_full_disk
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import WarningWithdrawn, WorkerWarned


class FullDiskRetries:
    """Handles the write errors of `events` and of the store. Errors of the log that waiting cannot cure go to `fail`."""

    def __init__(self, events: EventLog, state: CoreState, fail: Callable[[OSError], None]) -> None:
        self._events, self._state, self._fail = events, state, fail
        self._since_s, self._warning = 0.0, ""
        events.on_error = self._take

    def _is_worth_retrying(self, error: OSError) -> bool:
        state = self._state
        return is_full_disk(error) and (state.loop_ended is not None or state.step == state.num_steps)

    async def store(self, source: Path, write: Callable[[], Awaitable[None]]) -> None:
        """Await `write`, which moves the frame at `source` into the store. Raises its last OSError."""
        deadline_s, warning = time.monotonic() + WRITE_PATIENCE_S, ""
        try:
            while True:
                try:
                    return await write()
                except OSError as error:
                    if not (self._is_worth_retrying(error) and time.monotonic() < deadline_s):
                        raise
                    if not await asyncio.to_thread(source.exists):
                        raise
                    if not warning:
                        warning = awaiting_disk("its last checkpoint", error)
                        self._events.write(WorkerWarned(warning))
                await asyncio.sleep(RETRY_S)
        finally:
            if warning:
                self._events.write(WarningWithdrawn(warning))

    def _take(self, error: OSError) -> None:
        if self._is_worth_retrying(error) and not self._warning:
            self._since_s, self._warning = time.monotonic(), awaiting_disk("the event log", error)
            self._events.write(WorkerWarned(self._warning))
        elif (
            not (self._warning and is_full_disk(error)) or time.monotonic() - self._since_s > WRITE_PATIENCE_S
        ):
            self._fail(error)

    def retry(self) -> None:
        """Call this now and then."""
        if self._warning and self._events.flush():
            warning, self._warning = self._warning, ""
            self._events.write(WarningWithdrawn(warning))

    async def drained(self) -> None:
        """Wait until no event is left in memory. Raises what `fail` raises."""
        while self._warning:
            await asyncio.sleep(RETRY_S)
            self.retry()
