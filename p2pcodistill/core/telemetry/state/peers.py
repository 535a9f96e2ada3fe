"""Tracks from a site's events which peers are connected, relayed, unresponsive, quarantined or finished."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    MemberTrustChanged,
    NodeStarted,
    NodeStopped,
    PeerConnected,
    PeerDisconnected,
    PeerQuarantined,
    PeerRecovered,
    PeerSuspected,
    TeacherRelayed,
)


@dataclass
class Peers:
    """The connections of a site's node. They may also lead to relays, and to sites that it relays for."""

    connected: set[str] = field(default_factory=set)
    known: set[str] = field(default_factory=set)
    """Those that have been connected at any time, except for those that only an earlier attempt has met."""
    finished: set[str] = field(default_factory=set)
    """Those that have left because their training is over."""
    last: set[str] = field(default_factory=set)
    """Those that were connected when the node ended."""
    num_farewells: dict[str, int] = field(default_factory=dict)
    """Per peer: the connections of this node that ended because the peer had finished, and so were not lost."""
    relays: dict[str, str] = field(default_factory=dict)
    """Who relays the checkpoints of each teacher that cannot be reached."""
    spliced: dict[str, str] = field(default_factory=dict)
    """Through which relay the last connection with each peer ran, unless it was direct."""
    suspected: dict[str, float] = field(default_factory=dict)
    """Those that have a session but do not answer, and how many seconds they had been silent when this was noticed."""
    quarantines: dict[str, tuple[float, PeerQuarantined]] = field(default_factory=dict)
    """Until when each peer was last to be ignored, and why."""

    def update(self, event: Event, time_s: float) -> None:
        """Take `event` into account."""
        match event:
            case NodeStarted():
                self.connected, self.last = set(), set()
                self.num_farewells, self.relays, self.spliced = {}, {}, {}
                self.suspected, self.quarantines = {}, {}
            case NodeStopped():
                # A node that is stopped while it closes logs this event twice.
                self.last |= self.connected
                self.connected = set()
            case PeerConnected():
                self.connected.add(event.peer)
                self.known.add(event.peer)
                self.finished.discard(event.peer)
                self.relays.pop(event.peer, None)
                self.spliced.pop(event.peer, None)
                self.spliced |= {} if event.relay is None else {event.peer: event.relay}
            case MemberTrustChanged(is_trusted=False):
                self.relays.pop(event.member, None)
            case TeacherRelayed(teacher, str(relay)):
                self.relays[teacher] = relay
            case TeacherRelayed():
                self.relays.pop(event.teacher, None)
            case PeerDisconnected():
                self.connected.discard(event.peer)
                self.suspected.pop(event.peer, None)
                if event.has_finished:
                    self.finished.add(event.peer)
                    self.num_farewells[event.peer] = self.num_farewells.get(event.peer, 0) + 1
            case PeerSuspected():
                self.suspected[event.peer] = event.silent_s
            case PeerRecovered():
                self.suspected.pop(event.peer, None)
            case PeerQuarantined():
                self.quarantines[event.peer] = time_s + event.duration_s, event

    def missing(self, names: tuple[str, ...]) -> tuple[str, ...]:
        """Those of `names` that have no connection and have not finished."""
        return tuple(name for name in names if name not in self.connected and name not in self.finished)

    def are_out_of_reach(self, names: tuple[str, ...]) -> bool:
        """Whether none of `names` can be reached, although some have not finished."""
        awaited = [name for name in names if name not in self.finished]
        reached = (self.connected - self.suspected.keys()) | self.relays.keys()
        return bool(awaited) and reached.isdisjoint(awaited)


@dataclass(slots=True)
class OfflineSteps:
    """Counts the steps that a site makes without a connection to any teacher."""

    _count: int = 0
    _since: int | None = None

    def update(self, step: int, since: int | None, *, is_start: bool) -> None:
        """The site is at `step`, and its steps after `since` count; None: it is connected. If this `is_start` of a
        launch, the site has jumped to that step."""
        self._count = min(self._count, step) if is_start else self.until(step)
        self._since = since

    def until(self, step: int) -> int:
        """The count once the site is at `step`."""
        return self._count + (0 if self._since is None else max(0, step - self._since))
