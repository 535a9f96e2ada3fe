"""Measures how long each peer takes to deliver chunks, and finds the peers that are much slower than the others.

Flow control uses the best rate that a link has achieved. The choice of a source needs its current rate, whatever limits
it: the link, an upload cap, or an uplink that is shared with other downloaders.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from p2pcodistill.core.gossip.fetching.window import MIN_WINDOW_CHUNKS, FlowControlWindow

SLOW_RATIO = 3.0
"""A source is slow once the others deliver this many times as fast, on average. A detour takes two transfers."""
RECOVERED_RATIO = 1.5
"""It stays slow until the ratio is below this."""
HOP_S = 0.02
"""What a peer needs to store a frame and announce it. A shorter wait is not worth a detour."""
_QUEUE_ROUND_TRIPS = 3
"""A source is asked for as many chunks as it delivers in this many round trips, which keeps its link busy."""
_MEMORY_S = 4.0
_MIN_KEPT = 0.3
"""How much the past still counts after a long pause."""


class DeliveryTime:
    """The time that the chunks in one `window` have recently taken, without the round trips of their requests."""

    def __init__(self, window: FlowControlWindow) -> None:
        self._window = window
        self._shortest_s: float | None = None
        self._num_bytes = 0.0
        self._busy_s = 0.0
        self._counted_s = -math.inf
        self._min_kept = _MIN_KEPT
        self._awaited_s = 0.0  # since when the next chunk could have come
        self._awaited_bytes = 0  # its size, at most

    @property
    def round_trip_s(self) -> float:
        """The shortest of this session; 0 until one is known. The link's own estimate may include a slow chunk's time."""
        known_s = (self._shortest_s, self._window.link.round_trip_s)
        return min((each_s for each_s in known_s if each_s is not None), default=0.0)

    @property
    def is_busy(self) -> bool:
        """Whether any chunk is under way."""
        return self._window.num_asked_bytes > 0

    def ask(self, num_bytes: int, now_s: float) -> None:
        """A chunk is about to enter the window."""
        if not self.is_busy:
            self._awaited_s = now_s + self.round_trip_s
            self._awaited_bytes = 0
        self._awaited_bytes = max(self._awaited_bytes, num_bytes)

    def receive(self, num_bytes: int, now_s: float) -> None:
        """A chunk of the window has arrived."""
        if self._window.link.round_trip_s is not None:
            self._shortest_s = self.round_trip_s
        self._busy_s, self._num_bytes = self._with(num_bytes, now_s)
        self._counted_s = self._awaited_s = now_s
        self._min_kept = _MIN_KEPT

    def stall(self, now_s: float) -> None:
        """The chunks of the window are given up. The first of them would have taken at least until now."""
        self.receive(self._awaited_bytes, now_s)

    def outdate(self) -> None:
        """The peer has been passed over for long, so the next chunk alone is to decide."""
        self._min_kept = 0.0

    def duration_s(self, num_bytes: float, now_s: float) -> float | None:
        """How long this many bytes would take; None if that is unknown. A chunk that is overdue counts as arriving now."""
        samples = [(self._busy_s, self._num_bytes)]
        if self.is_busy and now_s > self._awaited_s:
            samples.append(self._with(self._awaited_bytes, now_s))
        return max((num_bytes * busy_s / size for busy_s, size in samples if size), default=None)

    def room_chunks(self, chunk_bytes: int, now_s: float) -> int:
        """How many more chunks keep the link busy at this pace. The window may still be that of faster times."""
        chunk_s = self.duration_s(chunk_bytes, now_s) or HOP_S
        num_chunks = math.ceil(_QUEUE_ROUND_TRIPS * (self.round_trip_s + HOP_S) / chunk_s)
        return max(MIN_WINDOW_CHUNKS, num_chunks) - self._window.num_asked_bytes // chunk_bytes

    def _with(self, num_bytes: int, now_s: float) -> tuple[float, float]:
        kept = max(math.exp((self._counted_s - now_s) / _MEMORY_S), self._min_kept)
        return kept * self._busy_s + max(0.0, now_s - self._awaited_s), kept * self._num_bytes + num_bytes


def find_slow(
    paces: Mapping[str, DeliveryTime], num_bytes: float, before: Collection[str], now_s: float
) -> set[str]:
    """Those of several peers that are slow for a frame of this size, given those that were so `before`."""
    durations_s = {}
    for peer, pace in paces.items():
        if (duration_s := pace.duration_s(num_bytes, now_s)) is not None:
            durations_s[peer] = duration_s
    if len(durations_s) < 2:  # the others get the benefit of the doubt, or they would never be measured
        durations_s = dict.fromkeys(paces, 0.0) | durations_s
    rates = {peer: 1 / (each_s + paces[peer].round_trip_s + HOP_S) for peer, each_s in durations_s.items()}
    total_rate = sum(rates.values())
    slow = set()
    for peer, duration_s in durations_s.items():
        ratio = duration_s * (total_rate - rates[peer]) / max(1, len(rates) - 1)
        if ratio > SLOW_RATIO or (ratio > RECOVERED_RATIO and peer in before):
            slow.add(peer)
    return slow
