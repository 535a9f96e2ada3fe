"""Sums a site's network traffic and elapsed time across the restarts of its node, each of which is marked by
`NodeStarted`."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupStarted, NodeStarted, TrafficMeasured
from p2pcodistill.core.telemetry.training_events import AttemptBegun, TrainingRefused


@dataclass(frozen=True, slots=True)
class RunTotals:
    """The totals that `status` shows, for rank 0. The node sends them in its welcome, and whenever the traffic has changed.
    The averaging steps and the seconds of waiting are those of earlier launches, so only the welcome has them."""

    num_bytes_sent: int = 0
    num_bytes_received: int = 0
    num_averaged_earlier: int = 0
    waiting_earlier_s: float = 0.0


@dataclass(slots=True)
class TrafficTotals:
    """Bytes sent and received across restarts of a node, from counters that begin at 0 with each start."""

    _earlier: tuple[int, int] = (0, 0)
    _before_launch: tuple[int, int] = (0, 0)
    _left_out: tuple[int, int] = (0, 0)
    _left_out_before_launch: tuple[int, int] = (0, 0)
    _current: tuple[int, int] = (0, 0)
    _earlier_by_peer: dict[str, int] = field(default_factory=dict)
    _current_by_peer: dict[str, int] = field(default_factory=dict)

    def update(self, event: Event) -> None:
        """Take any event into account."""
        if isinstance(event, NodeStarted):
            self._note_start()
        elif isinstance(event, GroupStarted):
            self._before_launch, self._left_out_before_launch = self._totals, self._left_out
        elif isinstance(event, AttemptBegun) and not event.is_resumed:
            self._left_out = self._before_launch
        elif isinstance(event, TrainingRefused):
            self._left_out = self._left_out_before_launch
        elif isinstance(event, TrafficMeasured):
            measured = (event.num_bytes_sent, event.num_bytes_received)
            if measured[0] < self._current[0] or measured[1] < self._current[1]:
                self._note_start()  # the record of its start was torn when the machine went down
            self._current, self._current_by_peer = measured, event.num_bytes_sent_by_peer

    def _note_start(self) -> None:
        self._earlier = self._totals
        self._earlier_by_peer = self.num_bytes_sent_by_peer
        self._current, self._current_by_peer = (0, 0), {}

    @property
    def _totals(self) -> tuple[int, int]:
        return self._earlier[0] + self._current[0], self._earlier[1] + self._current[1]

    @property
    def num_bytes_sent_by_peer(self) -> dict[str, int]:
        """The bytes of all attempts for each peer that was sent any."""
        return dict(Counter(self._earlier_by_peer) + Counter(self._current_by_peer))

    @property
    def num_bytes_sent(self) -> int:
        """Bytes handed to the transport in the last attempt."""
        return self._totals[0] - self._left_out[0]

    @property
    def num_bytes_received(self) -> int:
        """Bytes received from the transport in the last attempt."""
        return self._totals[1] - self._left_out[1]


class Elapsed:
    """Seconds since the first record, without the pauses in which a simulation was stopped.

    With `counts_pauses`, the pauses count, because a fault had stopped this site while the others continued.
    """

    def __init__(self, *, counts_pauses: bool = False) -> None:
        self._counts_pauses = counts_pauses
        self._last_s: float | None = None
        self._seconds = 0.0

    def update(self, event: Event, time_unix_s: float) -> float:
        """The seconds up to `event`, which was recorded at `time_unix_s`. Events come in the order of their records."""
        is_pause = isinstance(event, NodeStarted) and not self._counts_pauses
        if self._last_s is not None and not is_pause:
            self._seconds += time_unix_s - self._last_s
        self._last_s = time_unix_s
        return self._seconds
