"""A site's links with its neighbours, in words."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from p2pcodistill.core.telemetry.node_events import LinkMeasured
from p2pcodistill.core.transport.bottleneck import Bottleneck
from p2pcodistill.report.figure_words import ABSENT, byte_count, number

if TYPE_CHECKING:
    from p2pcodistill.report.history import SiteHistory

MAX_ROWS = 200
_BOTTLENECKS: dict[str | None, str] = {
    Bottleneck.LINK: "the link itself: exchange less often if frames are late",
    Bottleneck.CONGESTION_CONTROL: "this host's TCP, which slows down after losses and pauses: have BBR allowed here",
    Bottleneck.SEND_BUFFER: "this host's send buffers: have net.ipv4.tcp_wmem raised here",
    Bottleneck.RECEIVE_BUFFER: "the peer's host: have net.ipv4.tcp_rmem raised there, unless its node is just busy",
    Bottleneck.HOSTS: "one of the two hosts, as the link has room: give both nodes free cores and a fast disk",
    Bottleneck.OPEN_FILES: "a limit on connections: raise `ulimit -Hn`, and max_streams if it is set, at both sites",
    Bottleneck.WINDOW: "what a node requests in one round trip: exchange less often if frames are late",
    Bottleneck.CAP: "this site's cap: raise max_upload_mbit if frames are late",
    Bottleneck.RELAY: "the way through the relay: a direct link can use several connections",
}


def link_sentence(link: LinkMeasured) -> str:
    """Everything that was measured of one link."""
    parts = []
    if link.upload_mbit is not None:
        parts.append(f"{mbit(link.upload_mbit)} Mbit/s up")
    if link.download_mbit is not None:
        parts.append(f"{mbit(link.download_mbit)} Mbit/s down")
    if link.round_trip_ms is not None:
        parts.append(f"{link.round_trip_ms:.{0 if link.round_trip_ms >= 10 else 1}f} ms round trip")
    if link.num_streams > 1:
        parts.append(f"{link.num_streams} connections")
    if link.queued_bytes:
        parts.append(f"{byte_count(link.queued_bytes)} waiting")
    if link.num_connection_losses:
        parts.append(
            f"lost {link.num_connection_losses} times" if link.num_connection_losses > 1 else "lost once"
        )
    return ", ".join(parts) or "not measured yet"


def bottleneck_sentence(link: LinkMeasured) -> str | None:
    """What holds up the uploads on a link, and the remedy; None if that is not known."""
    if link.bottleneck not in _BOTTLENECKS:
        return None
    return f"uploads are limited by {_BOTTLENECKS[link.bottleneck]} (docs/how-to/sizing.md#distant-sites)"


def rate_mbit(link: LinkMeasured) -> float:
    """The rate of the slower direction; infinite if neither is known."""
    known = [rate for rate in (link.upload_mbit, link.download_mbit) if rate is not None]
    return min(known, default=float("inf"))


def mbit(rate_mbit: float) -> str:
    """A bandwidth with at most three digits."""
    return (
        f"{rate_mbit:.2g}" if rate_mbit < 1 else f"{rate_mbit:.1f}" if rate_mbit < 100 else f"{rate_mbit:.0f}"
    )


def link_rows(sites: Mapping[str, SiteHistory]) -> list[list[str]]:
    """Table cells, a row for each site and peer: rates, round trip, connection losses, most bytes that waited, refusals, how
    often the peer was ignored or did not answer, and packets that a simulated link lost. At most MAX_ROWS; of more, those of
    the slowest links."""
    about = [
        (site, name, peer)
        for site, history in sites.items()
        for name, peer in history.peers.items()
        if peer.is_measured
        or peer.num_refusals
        or peer.num_suspicions
        or peer.num_quarantines
        or peer.num_packets_lost
    ]
    if len(about) > MAX_ROWS:
        about = sorted(about, key=lambda row: row[2].upload_mbit or float("inf"))[:MAX_ROWS]
    return [
        [
            site,
            name,
            ABSENT if peer.upload_mbit is None else mbit(peer.upload_mbit),
            ABSENT if peer.download_mbit is None else mbit(peer.download_mbit),
            number(peer.round_trip_ms),
            str(peer.num_connection_losses),
            byte_count(peer.max_queued_bytes),
            str(peer.num_refusals),
            str(peer.num_quarantines),
            str(peer.num_suspicions),
            ABSENT if peer.num_packets_lost is None else str(peer.num_packets_lost),
        ]
        for site, name, peer in about
    ]
