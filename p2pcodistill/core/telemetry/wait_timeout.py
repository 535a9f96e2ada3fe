"""Reports to the node when the ranks' current wait for other sites will time out. An event is only sent if that deadline
has moved."""

from __future__ import annotations

import math
from collections.abc import Callable

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WaitTimeoutChanged

_TOLERANCE_S = 2.0


class TimeoutReporter:
    """Reports `WaitTimeoutChanged` whenever the deadline is more than `_TOLERANCE_S` from the last reported one."""

    def __init__(self, report: Callable[[Event], None]) -> None:
        self._report = report
        self._deadline_s = math.inf

    def begin(self, now_s: float, wait_s: float) -> None:
        """A wait with this limit has just been reported."""
        self._deadline_s = now_s + wait_s

    def update(self, now_s: float, left_s: float) -> None:
        """The wait times out in `left_s` seconds, which may be infinite."""
        if not math.isclose(now_s + left_s, self._deadline_s, rel_tol=0.0, abs_tol=_TOLERANCE_S):
            self._deadline_s = now_s + left_s
            self._report(WaitTimeoutChanged(left_s if math.isfinite(left_s) else None))
