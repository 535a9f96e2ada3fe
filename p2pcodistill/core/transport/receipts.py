"""Acknowledgements (*receipts*) for bulk data, from which a sender derives the bytes in flight and the link's bandwidth.

A receiver periodically reports how many bytes of bulk payloads it has read from a stream so far. From that, the sender
computes how much is still queued: in this process, on the link or at the receiver. It limits that amount, and measures
the link's throughput.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from p2pcodistill.core.transport.bandwidth import LinkEstimate
from p2pcodistill.errors import MalformedError

MIN_UNDER_WAY_BYTES = 4 << 20
MAX_UNDER_WAY_BYTES = 64 << 20
_PRODUCTS = 4.0
"""Bandwidth-delay products of the link that may be under way. A well-behaved receiver gives less credit than that."""
_ROUND_TRIP_MEMORY_S = 60.0
"""The shortest round trip is forgotten after one to two times as long, as the route may have changed."""
RECEIPT_INTERVAL_S = 0.02
RECEIPT_INTERVAL_BYTES = 1 << 20


@dataclass(slots=True)
class _Sent:
    """A payload. When it was sent, `num_sent_bytes` had been sent including itself, and receipts had come for
    `num_received_bytes`, the last at `received_s` (or, if nothing was under way, at that same moment)."""

    num_sent_bytes: int
    sent_s: float
    num_received_bytes: int
    received_s: float


class InFlightPayloads:
    """The unacknowledged bulk payloads on one stream, or on all streams of a channel. Their receipts update the estimate
    `link`."""

    def __init__(self, link: LinkEstimate) -> None:
        self.link = link
        self.num_sent_bytes = 0
        self._num_received_bytes = 0
        self._received_s = 0.0
        self._forgot_s = float("-inf")
        self._sent: deque[_Sent] = deque()
        self.last_rate_bytes_per_s: float | None = None
        """The rate while the last acknowledged payload was under way."""

    @property
    def num_under_way(self) -> int:
        """The payloads that have not been acknowledged."""
        return len(self._sent)

    @property
    def num_under_way_bytes(self) -> int:
        """What was sent and has not been acknowledged."""
        return self.num_sent_bytes - self._num_received_bytes

    def has_room(self, num_bytes: int, num_streams: int = 1) -> bool:
        """Whether this much more may be sent; a single payload always may. Each further stream adds room for two."""
        most_bytes = max(MIN_UNDER_WAY_BYTES, _PRODUCTS * self.link.product_bytes)
        most_bytes = min(most_bytes + 2 * (num_streams - 1) * num_bytes, MAX_UNDER_WAY_BYTES)
        return self.num_under_way_bytes == 0 or self.num_under_way_bytes + num_bytes <= most_bytes

    def send(self, num_bytes: int, now_s: float) -> None:
        """A payload was sent."""
        if not self.num_under_way_bytes:
            self._received_s = now_s
        self.num_sent_bytes += num_bytes
        self._sent.append(_Sent(self.num_sent_bytes, now_s, self._num_received_bytes, self._received_s))

    def acknowledge(self, num_received_bytes: int, now_s: float) -> bool:
        """The peer has received this much in all. Returns whether that is at least one payload more than before.

        Raises MalformedError if it cannot be true.
        """
        if not self._num_received_bytes <= num_received_bytes <= self.num_sent_bytes:
            raise MalformedError(
                f"a receipt for {num_received_bytes} bytes, of {self.num_sent_bytes} that were sent"
            )
        if num_new_bytes := num_received_bytes - self._num_received_bytes:
            self.link.goodput.add(num_new_bytes, now_s - self._received_s, now_s)
        self._num_received_bytes = num_received_bytes
        last = None
        while self._sent and self._sent[0].num_sent_bytes <= num_received_bytes:
            last = self._sent.popleft()
        if last is not None:
            if now_s - self._forgot_s >= _ROUND_TRIP_MEMORY_S:
                self._forgot_s = now_s
                self.link.forget_rtt()
            num_bytes = num_received_bytes - last.num_received_bytes
            self.link.observe(now_s - last.sent_s, num_bytes, now_s - last.received_s, now_s)
            self.last_rate_bytes_per_s = num_bytes / max(now_s - last.received_s, RECEIPT_INTERVAL_S)
        self._received_s = now_s
        return last is not None


class Receipts:
    """Bulk payloads received on one stream, and when to acknowledge them."""

    def __init__(self) -> None:
        self.num_bytes = 0
        """The number to put in a receipt that is sent now."""
        self._num_told_bytes = 0
        self._told_s = float("-inf")

    def receive(self, num_bytes: int) -> None:
        """A payload has arrived."""
        self.num_bytes += num_bytes

    def wait_s(self, now_s: float) -> float | None:
        """How long the next receipt may wait; None if there is nothing to acknowledge."""
        num_untold_bytes = self.num_bytes - self._num_told_bytes
        if not num_untold_bytes:
            return None
        if num_untold_bytes >= RECEIPT_INTERVAL_BYTES:
            return 0.0
        return max(0.0, self._told_s + RECEIPT_INTERVAL_S - now_s)

    def tell(self, now_s: float) -> None:
        """A receipt with that number was sent."""
        self._num_told_bytes, self._told_s = self.num_bytes, now_s
