"""Bears with a full disk under the event log at the end of a run, when a stop would cost the site its final model."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from p2pcodistill.core.runfolder import RETRY_S, WRITE_PATIENCE_S, awaiting_disk, is_full_disk
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import WarningWithdrawn, WorkerWarned


class FullDiskTolerance:
    """Takes the errors of `events`, and passes those on to `fail` that the node cannot wait out."""

    def __init__(self, events: EventLog, state: CoreState, fail: Callable[[OSError], None]) -> None:
        self._events, self._state, self._fail = events, state, fail
        self._since_s, self._warning = 0.0, ""
        events.on_error = self._take

    def _take(self, error: OSError) -> None:
        state = self._state
        is_ending = state.loop_ended is not None or state.step == state.num_steps
        if is_ending and is_full_disk(error) and not self._warning:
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
