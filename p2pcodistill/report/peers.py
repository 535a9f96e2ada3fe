"""What a site reported about each of its peers: what their link carried, and when the peer was ignored."""

from __future__ import annotations

from dataclasses import dataclass

from p2pcodistill.assembly.simulation_events import LinkCarried
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    LinkMeasured,
    NodeStarted,
    PeerDisconnected,
    PeerQuarantined,
    PeerSuspected,
    Refused,
)
from p2pcodistill.core.telemetry.state.refusals import ABSENCES


@dataclass(slots=True)
class PeerHistory:
    """One peer, across restarts of the node. Rates and the round trip are the latest, so that a link that has become slow is
    shown as such. None: never measured."""

    upload_mbit: float | None = None
    download_mbit: float | None = None
    round_trip_ms: float | None = None
    num_connection_losses: int = 0
    max_queued_bytes: int = 0
    """The most bytes of chunks that the peer had asked for and not yet received."""
    num_refusals: int = 0
    """How many things from the peer were refused."""
    num_quarantines: int = 0
    """How often the peer was ignored for a while."""
    num_suspicions: int = 0
    """How often it did not answer although it was connected."""
    num_packets_lost: int | None = None
    """Packets that the simulated link lost and sent again, in both directions; None: the link was not simulated."""
    _num_earlier_losses: int = 0

    @property
    def is_measured(self) -> bool:
        """Whether anything is known about the link."""
        known = (self.upload_mbit, self.download_mbit, self.round_trip_ms)
        return any(value is not None for value in known) or self.num_connection_losses > 0

    def measure(self, link: LinkMeasured) -> None:
        """Take a measurement of the link into account."""
        self.upload_mbit = _newest(self.upload_mbit, link.upload_mbit)
        self.download_mbit = _newest(self.download_mbit, link.download_mbit)
        self.round_trip_ms = _newest(self.round_trip_ms, link.round_trip_ms)
        self.num_connection_losses = max(0, self._num_earlier_losses + link.num_connection_losses)
        self.max_queued_bytes = max(self.max_queued_bytes, link.queued_bytes)

    def leave_finished(self) -> None:
        """The peer has finished and left. The node counts that among the connections that have ended, but none was lost."""
        self._num_earlier_losses -= 1

    def note_start(self) -> None:
        """The node starts again, and counts from 0."""
        self._num_earlier_losses = self.num_connection_losses


def note_peers(peers: dict[str, PeerHistory], event: Event, state: SiteState) -> None:
    """Add what `event` says about a peer of the site whose state is `state`; other events change nothing."""
    match event:
        case NodeStarted():
            for peer in peers.values():
                peer.note_start()
        case LinkMeasured():
            _of(peers, event.peer).measure(state.as_measured(event))
        case PeerDisconnected(has_finished=True):
            _of(peers, event.peer).leave_finished()
        case Refused(peer=str(name)) if event.reason not in ABSENCES:
            _of(peers, name).num_refusals += event.num_times
        case PeerQuarantined():
            _of(peers, event.peer).num_quarantines += 1
        case PeerSuspected():
            _of(peers, event.peer).num_suspicions += 1
        case LinkCarried():
            for name in event.sites:
                if name != state.site and (
                    event.num_packets_lost or name in peers
                ):  # else nothing is known of it
                    peer = _of(peers, name)
                    peer.num_packets_lost = (peer.num_packets_lost or 0) + event.num_packets_lost


def _of(peers: dict[str, PeerHistory], name: str) -> PeerHistory:
    return peers.setdefault(name, PeerHistory())


def _newest(known: float | None, measured: float | None) -> float | None:
    return known if measured is None else measured
