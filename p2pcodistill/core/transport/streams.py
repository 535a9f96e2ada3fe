"""Parallel TCP streams for the bulk data to one peer: how many would help, and which one takes the next payload.

On a high-latency link, one stream is limited by its buffers and by each packet loss. The sender then wants more, and the
side that has dialled the channel connects them. They carry bulk both ways, and last as long as the channel. Each has its
own receipts, so payloads overtake each other, and the receiver holds nothing to put them in order. This module does no
I/O: time is passed in.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pcodistill.core.transport.bandwidth import Lane, LinkEstimate
from p2pcodistill.core.transport.bottleneck import LONG_ROUND_TRIP_S, Bottleneck, BottleneckFinder
from p2pcodistill.core.transport.receipts import RECEIPT_INTERVAL_S, InFlightPayloads, Receipts
from p2pcodistill.core.transport.tcp import TcpState
from p2pcodistill.errors import MalformedError

MAX_STREAMS = 12
"""With Linux's default of 4 MiB for each send buffer, so many carry all that a receiver asks for in a round trip."""
_GROWTH_FACTOR = 4
FULL_STREAM_BYTES = 1_250_000
"""In a round trip. It is half of what such a buffer carries, since further streams take a while to connect and speed up."""
_THIN_BYTES_PER_S = 50e6 / 8
"""Up to this rate, the link is taken to be the limit, and not the buffers of its streams."""
_START_BYTES_PER_S = 1e6
"""The rate that is assumed until the first receipt, and for the slow start after a pause."""
_MAX_ROUND_TRIPS = 2.0
"""How far ahead one of several streams is given work. If it then slows down, the end of the frame waits for it."""
_TRIAL_S, _TRIAL_ROUND_TRIPS = 3.0, 30
"""Where losses cannot be seen, a number of streams is tried for at least this long, so that TCP can reach its full rate."""
_TRIAL_GAIN = 1.3
_MIN_LOSSY_BYTES = 12_000
"""In a round trip. A stream carries so much even if 2 % of its packets are lost, so a slower link is just thin."""
_LIMITS_OF_A_STREAM = (Bottleneck.SEND_BUFFER, Bottleneck.RECEIVE_BUFFER, Bottleneck.CONGESTION_CONTROL)


@dataclass(slots=True)
class Stream:
    """One connection. While `receipt_is_due`, a timer runs for its next receipt."""

    descriptor: int | None = None
    deliveries: InFlightPayloads = field(default_factory=lambda: InFlightPayloads(LinkEstimate()))
    receipts: Receipts = field(default_factory=Receipts)
    receipt_is_due: bool = False
    offsets_bytes: deque[int] = field(default_factory=deque)
    """For each payload under way: what all streams had sent before it."""
    allowed_bytes_per_s: float | None = None
    """What a loss-based congestion control allows now, where that is known. Receipts show a loss much later."""


class Streams:
    """The streams of one channel. `link` is this site's estimate of the link with that peer, across channels."""

    def __init__(self, link: LinkEstimate) -> None:
        self.by_number: dict[int, Stream] = {Lane.BULK: Stream()}
        self.deliveries = InFlightPayloads(link)
        """Of all streams together."""
        self.max_streams: int | None = None
        """What both sides allow; None until the peer has said so."""
        self.num_wanted = 1
        self.greeting_round_trip_s = math.inf
        self.observed_s = -math.inf
        self._finder = BottleneckFinder()
        self._trial: tuple[float, int] | None = None  # when it began, and what had arrived then
        self._fewer_bytes_per_s = 0.0

    @property
    def round_trip_s(self) -> float:
        """From end to end, also through a proxy."""
        return min(self.greeting_round_trip_s, self.deliveries.link.round_trip_s or math.inf)

    @property
    def num_unconfirmed_bytes(self) -> int:
        """What was sent from the oldest payload on that has no receipt. All before it have arrived."""
        num_sent_bytes = self.deliveries.num_sent_bytes
        oldest = [stream.offsets_bytes[0] for stream in self.by_number.values() if stream.offsets_bytes]
        return num_sent_bytes - min(oldest, default=num_sent_bytes)

    @property
    def bottleneck(self) -> Bottleneck | None:
        """What has held up the last uploads, if that is known."""
        found = self._finder.usual
        if found in _LIMITS_OF_A_STREAM and len(self.by_number) == self.max_streams != MAX_STREAMS:
            return Bottleneck.OPEN_FILES
        return found

    def add(self, number: int) -> None:
        """A further stream has joined."""
        self.by_number[number] = Stream()
        self._trial = None
        self._finder = BottleneckFinder()

    def want(self, num_streams: int) -> None:
        """Either side has use for this many streams."""
        self.num_wanted = max(self.num_wanted, min(num_streams, self.max_streams or 1))

    def choose(self, num_bytes: int) -> int | None:
        """The stream that will be free soonest; None if there is no room for this much more."""
        if not self.deliveries.has_room(num_bytes, len(self.by_number)):
            return None
        if len(self.by_number) == 1:
            return Lane.BULK
        max_wait_s = _MAX_ROUND_TRIPS * (self.round_trip_s + RECEIPT_INTERVAL_S)
        waits_s = {}
        for number, stream in self.by_number.items():
            deliveries = stream.deliveries
            best_bytes_per_s = (
                stream.allowed_bytes_per_s or deliveries.link.rate_bytes_per_s or _START_BYTES_PER_S
            )
            rate_bytes_per_s = (
                stream.allowed_bytes_per_s or deliveries.last_rate_bytes_per_s or _START_BYTES_PER_S
            )
            if deliveries.num_under_way_bytes <= num_bytes + max_wait_s * best_bytes_per_s:
                waits_s[number] = deliveries.num_under_way_bytes / rate_bytes_per_s
        return min(waits_s, key=waits_s.__getitem__, default=None)

    def send(self, number: int, num_bytes: int, now_s: float) -> None:
        """A payload was sent on this stream."""
        if not self.deliveries.num_under_way_bytes:
            self._finder.pause()
            self._trial = None
            for stream in self.by_number.values():
                if stream.allowed_bytes_per_s is not None:
                    stream.allowed_bytes_per_s = _START_BYTES_PER_S
        stream = self.by_number[number]
        stream.offsets_bytes.append(self.deliveries.num_sent_bytes)
        stream.deliveries.send(num_bytes, now_s)
        self.deliveries.send(num_bytes, now_s)

    def acknowledge(self, number: int, num_received_bytes: int, now_s: float) -> bool:
        """See `InFlightPayloads.acknowledge`, for one stream."""
        stream = self.by_number.get(number)
        if stream is None:
            raise MalformedError(f"a receipt for stream {number}, which is not connected")
        is_more = stream.deliveries.acknowledge(num_received_bytes, now_s)
        while len(stream.offsets_bytes) > stream.deliveries.num_under_way:
            stream.offsets_bytes.popleft()
        num_under_way_bytes = sum(each.deliveries.num_under_way_bytes for each in self.by_number.values())
        self.deliveries.acknowledge(self.deliveries.num_sent_bytes - num_under_way_bytes, now_s)
        return is_more

    def observe(self, states: Sequence[TcpState], now_s: float) -> None:
        """Want more streams if the present ones hold a transfer back. `states` are theirs, as far as the system reports
        them."""
        self.observed_s = now_s
        num_streams = len(self.by_number)
        if len(states) == num_streams and self._sees_whole_way(states[0]):
            self._finder.observe(states, now_s)
            for stream, state in zip(self.by_number.values(), states, strict=True):
                if state.is_loss_based:
                    window_bytes = state.congestion_window_packets * state.packet_bytes
                    stream.allowed_bytes_per_s = 1e6 * window_bytes / max(state.round_trip_us, 1)
        elif self.round_trip_s >= LONG_ROUND_TRIP_S and num_streams >= self.num_wanted:
            self._try_more(now_s)
        if self.round_trip_s >= LONG_ROUND_TRIP_S and (self._are_full() or self._are_held_back()):
            self.want(_GROWTH_FACTOR * num_streams)

    def _try_more(self, now_s: float) -> None:
        """Losses cannot be seen. So during a long transfer, the streams double for as long as that raises the rate."""
        num_bytes = self.deliveries.num_sent_bytes - self.deliveries.num_under_way_bytes
        start_s, num_start_bytes = self._trial = self._trial or (now_s, num_bytes)
        if now_s - start_s >= max(_TRIAL_S, _TRIAL_ROUND_TRIPS * self.round_trip_s):
            self._trial = None
            rate_bytes_per_s = (num_bytes - num_start_bytes) / (now_s - start_s)
            if rate_bytes_per_s > max(
                _TRIAL_GAIN * self._fewer_bytes_per_s, _MIN_LOSSY_BYTES / self.round_trip_s
            ):
                self._fewer_bytes_per_s = rate_bytes_per_s
                self.want(2 * len(self.by_number))

    def _sees_whole_way(self, state: TcpState) -> bool:
        """Behind a proxy or a forwarded port, TCP only knows the first part."""
        return self.round_trip_s < 2 * state.min_round_trip_us / 1e6 + LONG_ROUND_TRIP_S

    def _are_full(self) -> bool:
        rate_bytes_per_s = self.deliveries.last_rate_bytes_per_s or 0.0
        if rate_bytes_per_s <= _THIN_BYTES_PER_S:
            return False
        return rate_bytes_per_s * self.round_trip_s > self.num_wanted * FULL_STREAM_BYTES

    def _are_held_back(self) -> bool:
        if self._finder.usual is Bottleneck.CONGESTION_CONTROL and self.num_wanted == 1:
            return self._finder.has_random_losses  # a thin link has a slow start, too
        return self._finder.usual in _LIMITS_OF_A_STREAM
