"""Flow control for downloads: how many bytes may be outstanding at one peer, and when that peer counts as stalled."""

from __future__ import annotations

from dataclasses import dataclass

from p2pcodistill.core.transport.bandwidth import LinkEstimate
from p2pcodistill.core.transport.streams import MAX_STREAMS

MAX_PATIENCE_FACTOR = 32
"""Each stall in a row doubles the time until the next is declared, up to this many stall timeouts."""
SLOW_FACTOR = 12
"""A peer that let a request stall is slow for this many stall timeouts, unless it sends something it was asked for."""
DRAG_FACTOR = 3
"""What is under way for more stall timeouts than this is asked of somebody else, once nothing else is left to fetch."""
MIN_WINDOW_CHUNKS = 2
"""One chunk arrives while the request for the next chunk travels."""
FIRST_WINDOW_BYTES = 512 << 10
"""The smallest window until this much has arrived: the first chunks only show how few of them were asked for."""
_PRODUCTS = 2.25
"""Bandwidth-delay products in a window: more is asked for while at least one of them is under way."""
_LARGE_REQUEST_BYTES = 4 << 20
_MAX_PARALLEL_S = 1.5
"""A chunk for each parallel stream counts for no more than so many seconds, should the link become thin."""
_PROBE_PRODUCTS = 0.75
_PROBE_INTERVAL_S = 30.0
_MIN_PROBE_INTERVAL_ROUND_TRIPS = 40
_EARLY_PROBE_S = 5.0


@dataclass(slots=True)
class _Asked:
    """A chunk under way. When it was asked for, `num_delivered_bytes` had arrived, the last of them at `delivered_s` (or, if
    nothing was under way, at that same moment). `of_probe`: it was asked for while the window was small or empty."""

    num_bytes: int
    asked_s: float
    num_delivered_bytes: int
    delivered_s: float
    of_probe: bool


class FlowControlWindow:
    """The requests that one peer has not answered in this session: at most `window_bytes`, and less on a slower link.

    Limiting the outstanding bytes keeps queues short everywhere. The window follows the link's bandwidth-delay product.
    Each chunk gives a sample of the bandwidth (the bytes that arrived between its request and itself) and of the
    round-trip time (how long that took). A little more than twice their product keeps the link full while the next
    request is in flight, with little queueing. So the window of a long, fast link grows with every round trip until the
    link is full, and that of a slow one stays at two chunks. Once chunks arrive out of order, they come on parallel
    streams, each of which needs its own two chunks.

    Queueing lengthens the measured round trips, which would enlarge the window, and so the queue. So the window is
    periodically reduced for one round trip, to measure the link without a queue.
    """

    def __init__(
        self,
        *,
        window_bytes: int,
        stall_timeout_s: float,
        link: LinkEstimate | None = None,
        num_late_bytes: int = 0,
    ) -> None:
        """`link` is what earlier sessions with the peer showed, `num_late_bytes` what one on this connection left over."""
        self.patience_s = stall_timeout_s
        """How long the peer may stay silent. It follows what the link shows: asking a slow peer again too early would only
        add to its queue."""
        self._stall_timeout_s = stall_timeout_s
        self._max_bytes = window_bytes
        self._asked: dict[tuple[str, int], _Asked] = {}
        self.num_asked_bytes = 0
        self._num_delivered_bytes = 0
        self._delivered_s = 0.0
        self._max_chunk_bytes = 0
        self._progress_s: float | None = None
        self._deadline_from_s = 0.0
        self._slow_until_s = float("-inf")
        self.link = link or LinkEstimate()
        """What is known of the link."""
        self.num_late_bytes = num_late_bytes
        """What was given up and may still arrive, because the peer may already have sent it."""
        self.is_suspect = False
        """Whether the peer has fallen silent altogether."""
        self._is_parallel = False
        self._is_probing = False
        self._probed_s: float | None = None

    @property
    def window_bytes(self) -> int:
        """How much may be under way now."""
        product_bytes = self.link.product_bytes
        parallel_bytes = 0
        if self._is_parallel:
            most_bytes = round(_MAX_PARALLEL_S * (self.link.rate_bytes_per_s or 0.0))
            parallel_bytes = min(MAX_STREAMS * self._max_chunk_bytes, most_bytes)
        if self._is_probing:
            window_bytes = max(self._max_chunk_bytes, parallel_bytes, round(_PROBE_PRODUCTS * product_bytes))
        else:
            window_bytes = max(MIN_WINDOW_CHUNKS * self._max_chunk_bytes, round(_PRODUCTS * product_bytes))
            window_bytes += MIN_WINDOW_CHUNKS * parallel_bytes
        if self._num_delivered_bytes < FIRST_WINDOW_BYTES:
            window_bytes = max(window_bytes, FIRST_WINDOW_BYTES)
        return min(window_bytes, self._max_bytes)

    @property
    def credit_bytes(self) -> int:
        """How much more may be asked for. With nothing under way, it is enough for any chunk: its size is yet to be seen."""
        if not self._asked:
            return self._max_bytes
        return self.window_bytes - self.num_asked_bytes

    @property
    def is_low(self) -> bool:
        """Whether it is time to ask for more: half the window is free, or enough for a large request."""
        return not self._asked or self.credit_bytes >= min(self.num_asked_bytes, _LARGE_REQUEST_BYTES)

    def ask(self, frame_id: str, index: int, num_bytes: int, now_s: float) -> None:
        """Spend credit on a chunk. There must be enough of it."""
        assert num_bytes <= self.credit_bytes
        if self._progress_s is None:
            self._progress_s = self._deadline_from_s = now_s
        if not self._asked:
            self._delivered_s = now_s
        of_probe = self._is_probing or not self._asked
        asked = _Asked(num_bytes, now_s, self._num_delivered_bytes, self._delivered_s, of_probe)
        self._asked[frame_id, index] = asked
        self.num_asked_bytes += num_bytes
        self._max_chunk_bytes = max(self._max_chunk_bytes, num_bytes)

    def receive(self, frame_id: str, index: int, now_s: float) -> bool:
        """A chunk arrived: its credit returns, and the deadline moves. False, with no effect, if it was not asked for."""
        if not self.is_asked(frame_id, index):
            return False
        oldest_id, oldest_index = next(iter(self._asked))
        self._is_parallel |= oldest_id == frame_id and oldest_index < index
        asked = self._asked.pop((frame_id, index))
        self._slow_until_s = float("-inf")
        if self._progress_s is not None:
            self.patience_s = max(self._stall_timeout_s, 2 * (now_s - self._progress_s))
            self._progress_s = self._deadline_from_s = now_s
        self.num_asked_bytes -= asked.num_bytes
        self._num_delivered_bytes += asked.num_bytes
        num_bytes = self._num_delivered_bytes - asked.num_delivered_bytes
        self.link.observe(now_s - asked.asked_s, num_bytes, now_s - asked.delivered_s, now_s)
        self.link.goodput.add(
            asked.num_bytes, now_s - self._delivered_s, now_s, is_more_due=bool(self._asked)
        )
        self._delivered_s = now_s
        self._probe(asked, now_s)
        return True

    def is_asked(self, frame_id: str, index: int) -> bool:
        """Whether this chunk is under way."""
        return (frame_id, index) in self._asked

    def is_stalled(self, now_s: float) -> bool:
        """Whether something is under way and nothing has arrived for too long."""
        return bool(self._asked) and now_s - self._deadline_from_s >= self.patience_s

    def is_dragging(self, now_s: float) -> bool:
        """Whether something has been under way for too long, whatever else has arrived meanwhile."""
        oldest = next(iter(self._asked.values()), None)
        return oldest is not None and now_s - oldest.asked_s >= DRAG_FACTOR * self._stall_timeout_s

    def is_slow(self, now_s: float) -> bool:
        """Whether the peer recently let a request stall, and has since sent nothing that it was asked for."""
        return now_s < self._slow_until_s

    def stall(self, now_s: float, *, is_only_source: bool = True) -> None:
        """Give up what is under way (see `void`) and, if nobody else has it, be more patient next time."""
        if is_only_source:
            longest_s = MAX_PATIENCE_FACTOR * self._stall_timeout_s
            self.patience_s = max(self.patience_s, min(2 * self.patience_s, longest_s))
        self._deadline_from_s = now_s
        self._slow_until_s = now_s + SLOW_FACTOR * self._stall_timeout_s

    def void(self, frame_id: str | None = None) -> list[tuple[str, int]]:
        """Forget what is under way, of one frame or of all, so that its credit returns. Returns the (frame, index) pairs in
        the order in which they were asked for."""
        voided = [key for key in self._asked if frame_id in (None, key[0])]
        for key in voided:
            num_bytes = self._asked.pop(key).num_bytes
            self.num_asked_bytes -= num_bytes
            self.num_late_bytes += num_bytes
        return voided

    def take_late(self, num_bytes: int) -> bool:
        """Whether a chunk that is not under way may be the answer to a void request. Each request is answered once.

        Bytes are counted rather than chunks remembered: that takes no memory however long a peer stalls, and a chunk that
        was asked for has the size that its manifest says.
        """
        num_bytes = max(num_bytes, 1)  # nobody ever asks for an empty chunk
        if num_bytes > self.num_late_bytes:
            return False
        self.num_late_bytes -= num_bytes
        return True

    def rest(self) -> None:
        """Nothing more is to be asked for now; with nothing under way there is no deadline."""
        if not self._asked:
            self._progress_s = None

    def _probe(self, arrived: _Asked, now_s: float) -> None:
        """Make the window small when the interval is over, and large again once a chunk asked for since then arrives."""
        if self._probed_s is None:
            self._probed_s = now_s
        elif not self._is_probing:
            least_s = _MIN_PROBE_INTERVAL_ROUND_TRIPS * (self.link.round_trip_s or 0.0)
            due_s = _EARLY_PROBE_S if self.link.is_longer else max(_PROBE_INTERVAL_S, least_s)
            self._is_probing = now_s - self._probed_s >= due_s
        if self._is_probing and arrived.of_probe:
            self._is_probing = False
            self._probed_s = now_s
            self.link.forget_rtt()
