"""Breaks a site's run time down by activity, such as training, validation or waiting. It covers all launches since the
training last began at step 0."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupStarted, NodeStarted, PeerConnected, PeerDisconnected
from p2pcodistill.core.telemetry.training_events import TeachersAwaited, TimeSpent, WaitEnded

ACTIVITIES = ("training", "teachers", "validation", "exchanges", "waiting")


@dataclass(slots=True)
class TimeTotals:
    """The sums of `TimeSpent`. They lack launches that have not measured their time, as tasks in virtual time do not."""

    seconds: dict[str, float] = field(default_factory=dict)
    """By activity."""
    _earlier: dict[str, float] = field(default_factory=dict)  # the seconds before this launch
    _waits_s: dict[str, float] = field(default_factory=dict)  # by phase
    _wait: tuple[str, float] | None = None  # the present one's phase and beginning
    _awaited: tuple[str, ...] = ()
    _lost: set[str] = field(default_factory=set)  # the peers whose link is down, and that have not finished

    def update(self, event: Event, time_s: float) -> None:
        """Take `event`, which was recorded at `time_s`, into account; most kinds change nothing."""
        match event:
            case TimeSpent():
                for name in ACTIVITIES:  # what is not finite travels as None
                    spent_s = max(0.0, getattr(event, f"{name}_s") or 0.0)
                    self.seconds[name] = self.seconds.get(name, 0.0) + spent_s
            case TeachersAwaited():
                self.note_wait(event.teachers, event.phase, time_s)
            case WaitEnded():
                self.note_wait((), "", time_s)
            case PeerDisconnected(has_finished=False):
                self._lost.add(event.peer)
                self._note_outage()
            case PeerConnected():
                self._lost.discard(event.peer)
            case NodeStarted():
                self._lost.clear()
            case GroupStarted():
                self._wait, self._earlier = None, dict(self.seconds)

    def begin_attempt(self) -> None:
        """Forget the time of earlier launches. This one may have waited for other sites before its first step."""
        own = {name: each - self._earlier.get(name, 0.0) for name, each in self.seconds.items()}
        self.seconds, self._earlier, self._waits_s = own if any(own.values()) else {}, {}, {}

    def note_wait(self, members: Sequence[str], phase: str, time_s: float) -> None:
        """From `time_s` on, the site waits for these `members` in this `phase`. No members end the wait."""
        if self._wait is not None:
            last, since_s = self._wait
            self._waits_s[last] = self._waits_s.get(last, 0.0) + time_s - since_s
        self._wait, self._awaited = (phase, time_s) if members else None, tuple(members)
        self._note_outage()

    def _note_outage(self) -> None:
        """The whole wait counts, since a failure is noticed late, and a peer that is back has yet to catch up."""
        if self._wait is not None and self._wait[0] != "start" and not self._lost.isdisjoint(self._awaited):
            self._wait = "outage", self._wait[1]

    @property
    def total_s(self) -> float:
        """All that was measured."""
        return sum(self.seconds.values())

    @property
    def busy_s(self) -> float:
        """The same without waiting: what compares with the time of a site that trains alone."""
        return self.total_s - self.seconds.get("waiting", 0.0)

    @property
    def shares(self) -> dict[str, float]:
        """Of `total_s`, by activity; empty until the site has trained."""
        is_known = self.seconds.get("training")
        return {name: each / self.total_s for name, each in self.seconds.items()} if is_known else {}

    @property
    def main_wait(self) -> str | None:
        """The phase of the waits that has taken longest, or `outage` for waits for a peer whose link was lost."""
        return max(self._waits_s, key=self._waits_s.__getitem__, default=None)
