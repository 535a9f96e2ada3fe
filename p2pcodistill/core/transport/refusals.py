"""Counts refused connections and messages, and reports them at a bounded rate, so that a flood does not fill the log."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from p2pcodistill.core.transport.base import RefusalCause, Rejected, UnknownKey

MAX_INTERVAL_S = 60.0
_FLOOD = 20.0
"""More than this in an interval of the original length is reported early, once: whoever sends them is to be quarantined."""


@dataclass(slots=True)
class _Tally:
    reported_s: float  # minus infinity before the first time
    interval_s: float
    num_unreported: int = 0
    why: str = ""
    cause: RefusalCause | UnknownKey | None = None
    was_flood: bool = False


class RefusalLog:
    """Reports the first refusal of a kind at once, and those that follow as one `Rejected` after `interval_s`, then after
    twice as long, and so on up to a minute.

    A kind is a peer (or an unknown sender) and a reason, so there are few. The latest `why` and `cause` stand for all
    refusals that are counted with them.
    """

    def __init__(self, report: Callable[[Rejected], None], interval_s: float) -> None:
        self._report = report
        self._interval_s = interval_s
        self._tallies: dict[tuple[str | None, str], _Tally] = {}

    def note(
        self,
        peer: str | None,
        reason: str,
        why: str,
        now_s: float,
        cause: RefusalCause | UnknownKey | None = None,
    ) -> None:
        """Something was refused."""
        tally = self._tallies.get((peer, reason))
        if tally is None or (tally.num_unreported == 0 and now_s - tally.reported_s >= 2 * tally.interval_s):
            tally = self._tallies[peer, reason] = _Tally(float("-inf"), self._interval_s)
        tally.num_unreported += 1
        tally.why, tally.cause = why, cause
        self._report_if_due(peer, reason, tally, now_s)

    def flush(self, now_s: float) -> None:
        """Report what has been counted, where the interval is over. Call this about once an interval."""
        for (peer, reason), tally in self._tallies.items():
            self._report_if_due(peer, reason, tally, now_s)

    def _report_if_due(self, peer: str | None, reason: str, tally: _Tally, now_s: float) -> None:
        elapsed_s = now_s - tally.reported_s
        is_flood = tally.num_unreported * self._interval_s > _FLOOD * elapsed_s
        is_early = is_flood and not tally.was_flood
        if not tally.num_unreported or elapsed_s < (self._interval_s if is_early else tally.interval_s):
            return
        tally.was_flood = is_flood
        self._report(Rejected(peer, reason, tally.why, tally.num_unreported, tally.cause))
        if tally.reported_s >= 0:  # it goes on
            tally.interval_s = min(2 * tally.interval_s, max(self._interval_s, MAX_INTERVAL_S))
        tally.reported_s = now_s
        tally.num_unreported = 0
