"""How long a frame takes on a link, by a model of TCP without BBR. The benchmark `wan_goodput` checks it."""

from __future__ import annotations

import math

from p2pcodistill.core.gossip.protocol import DEFAULT_WINDOW_BYTES
from p2pcodistill.core.topology.graph import LinkAttributes
from p2pcodistill.core.transport.bottleneck import LONG_ROUND_TRIP_S
from p2pcodistill.core.transport.shaper import BYTES_PER_MBIT
from p2pcodistill.core.transport.streams import FULL_STREAM_BYTES, MAX_STREAMS

MAX_PEER_MBIT = 2000.0
"""What two nodes reach on loopback, where their processors are the limit."""
_INITIAL_WINDOW_PACKETS = 10


def transfer_s(link: LinkAttributes | None, num_bytes: float, packet_bytes: int = 1500) -> float:
    """The seconds from a frame's announcement until it has crossed a link that was idle."""
    if link is None:
        return 0.0
    rate_bytes_per_s = BYTES_PER_MBIT * min(link.bandwidth_mbit or math.inf, MAX_PEER_MBIT)
    round_trip_s = 2 * link.latency_ms / 1000
    if not round_trip_s:
        return num_bytes / rate_bytes_per_s
    window_bytes = min(rate_bytes_per_s * round_trip_s, DEFAULT_WINDOW_BYTES)
    stream_bytes = math.inf
    if link.loss_ratio:  # the square-root law of TCP's congestion window
        stream_bytes = packet_bytes * math.sqrt(1.5 / link.loss_ratio)
    num_streams = 1
    if round_trip_s >= LONG_ROUND_TRIP_S and min(window_bytes, num_bytes) > min(
        stream_bytes, FULL_STREAM_BYTES
    ):
        num_streams = MAX_STREAMS
    window_bytes = min(window_bytes, num_streams * stream_bytes)
    growth = min(window_bytes, num_bytes) / (num_streams * _INITIAL_WINDOW_PACKETS * packet_bytes)
    num_start_round_trips = math.log2(max(growth, 2.0))  # the request, and TCP's slow start
    return round_trip_s * (0.5 + num_start_round_trips + num_bytes / window_bytes)
