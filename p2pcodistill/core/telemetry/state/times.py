"""What the time of a site's run has gone into, over all launches of its present attempt."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupStarted
from p2pcodistill.core.telemetry.training_events import TeachersAwaited, TimeSpent, WaitEnded

ACTIVITIES = ("training", "teachers", "validation", "exchanges", "waiting")


@dataclass(slots=True)
class TimeTotals:
    """The sums of `TimeSpent`. They are empty in virtual time, and lack launches that have not measured their time."""

    seconds: dict[str, float] = field(default_factory=dict)
    """By activity."""
    _earlier: dict[str, float] = field(default_factory=dict)  # the seconds before this launch
    _waits_s: dict[str, float] = field(default_factory=dict)  # by phase
    _wait: tuple[str, float] | None = None  # the present one's phase and beginning

    def update(self, event: Event, time_s: float) -> None:
        """Take `event`, which was recorded at `time_s`, into account; most kinds change nothing."""
        match event:
            case TimeSpent():
                for name in ACTIVITIES:  # what is not finite travels as None
                    spent_s = max(0.0, getattr(event, f"{name}_s") or 0.0)
                    self.seconds[name] = self.seconds.get(name, 0.0) + spent_s
            case TeachersAwaited() | WaitEnded():
                self.note_wait(event.phase if isinstance(event, TeachersAwaited) else None, time_s)
            case GroupStarted():
                self._wait, self._earlier = None, dict(self.seconds)

    def begin_attempt(self) -> None:
        """Forget the time of earlier launches. This one may have waited for other sites before its first step."""
        own = {name: each - self._earlier.get(name, 0.0) for name, each in self.seconds.items()}
        self.seconds, self._earlier, self._waits_s = own if any(own.values()) else {}, {}, {}

    def note_wait(self, phase: str | None, time_s: float) -> None:
        """From `time_s` on, the site waits in this `phase`; with None, in none."""
        if self._wait is not None:
            last, since_s = self._wait
            self._waits_s[last] = self._waits_s.get(last, 0.0) + time_s - since_s
        self._wait = None if phase is None else (phase, time_s)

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
        """The phase of the waits that has taken longest."""
        return max(self._waits_s, key=self._waits_s.__getitem__, default=None)
