"""Traffic shaping for uploads: rate limits (*caps*), and fair queueing between peers.

It does no I/O: time is passed in. A cap is a token bucket. Anything that is sent at once (a chunk, or a control message,
which never waits) may overdraw it, and then no bulk data is sent until the bucket has refilled. So the rate is met on
average, whatever the sizes.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass, field

BYTES_PER_MBIT = 125_000.0
BURST_S = 0.25
"""The most that a bucket saves up while nobody sends, as seconds of its rate: late timers must not cost throughput."""
_NO_TIME_S = 1e-6


@dataclass(frozen=True, slots=True)
class UploadCaps:
    """Bytes a second that may be sent: by the site to all peers together (None: unlimited), and to individual peers."""

    site_bytes_per_s: float | None = None
    link_bytes_per_s: Mapping[str, float] = field(default_factory=dict)


class ByteBucket:
    """Lets bytes through at `rate_bytes_per_s`."""

    def __init__(self, rate_bytes_per_s: float) -> None:
        self._rate_bytes_per_s = rate_bytes_per_s
        self._tokens_bytes = 0.0
        self._filled_s: float | None = None

    def spend(self, num_bytes: int, now_s: float) -> None:
        """Record that this many bytes were sent."""
        self._fill(now_s)
        self._tokens_bytes -= num_bytes

    def wait_s(self, now_s: float) -> float:
        """How long until something may be sent; 0 for now."""
        self._fill(now_s)
        wait_s = -self._tokens_bytes / self._rate_bytes_per_s
        return wait_s if wait_s > _NO_TIME_S else 0.0

    def _fill(self, now_s: float) -> None:
        gained_bytes = 0.0 if self._filled_s is None else self._rate_bytes_per_s * (now_s - self._filled_s)
        self._tokens_bytes = min(self._tokens_bytes + gained_bytes, BURST_S * self._rate_bytes_per_s)
        self._filled_s = now_s


class Shaper[Request: Hashable]:
    """A fair queue of several peers' requests, each peer's in order. Of the peers within their caps, the one that has
    received least is next.

    At most `max_requests` wait for each peer. What goes to a peer `through` a relay also counts towards the cap for that
    relay; the caller may update this mapping.
    """

    def __init__(
        self, caps: UploadCaps, *, max_requests: int, through: Mapping[str, str] | None = None
    ) -> None:
        self._through = {} if through is None else through
        self._site = None if caps.site_bytes_per_s is None else ByteBucket(caps.site_bytes_per_s)
        self._links = {peer: ByteBucket(rate) for peer, rate in caps.link_bytes_per_s.items()}
        self._max_requests = max_requests
        self._waiting: dict[str, dict[Request, None]] = {}  # in order, and without duplicates
        # What each peer was given. One that begins to ask again is set level with the one whose turn it was: it gets its
        # share from now on, and nothing for the time in which it did not ask.
        self._served_bytes: dict[str, int] = {}
        self._turn_bytes = 0

    @property
    def is_capped(self) -> bool:
        """Whether there is any cap."""
        return self._site is not None or bool(self._links)

    @property
    def is_idle(self) -> bool:
        """Whether no request waits."""
        return not self._waiting

    def add(self, peer: str, request: Request) -> bool:
        """Queue a request of `peer`, unless it is already waiting. False if too many are."""
        if peer not in self._waiting:
            self._served_bytes[peer] = max(self._served_bytes.get(peer, 0), self._turn_bytes)
        waiting = self._waiting.setdefault(peer, {})
        if request not in waiting and len(waiting) >= self._max_requests:
            return False
        waiting.setdefault(request)
        return True

    def drop(self, peer: str) -> None:
        """Forget what `peer` has asked for."""
        self._waiting.pop(peer, None)

    def num_waiting(self, peer: str) -> int:
        """How many requests of `peer` are waiting."""
        return len(self._waiting.get(peer, ()))

    def next(self, now_s: float, *, blocked: Collection[str] = ()) -> tuple[str, Request] | None:
        """The request to serve now, of a peer that is not `blocked`; None if all have to wait, or nobody asks."""
        if self._site is not None and self._site.wait_s(now_s):
            return None
        peers = [peer for peer in self._waiting if peer not in blocked and not self._link_wait_s(peer, now_s)]
        if not peers:
            return None
        peer = min(peers, key=self._served_bytes.__getitem__)
        return peer, next(iter(self._waiting[peer]))

    def finish(self, peer: str, request: Request) -> None:
        """A request has been served, or cannot be."""
        self._turn_bytes = max(self._turn_bytes, self._served_bytes.get(peer, 0))
        waiting = self._waiting.get(peer, {})
        waiting.pop(request, None)
        if not waiting:
            self.drop(peer)

    def spend(self, peer: str, num_bytes: int, now_s: float) -> None:
        """Record that this many bytes were sent to `peer`, on request or not."""
        self._served_bytes[peer] = self._served_bytes.get(peer, 0) + num_bytes
        for bucket in (self._site, *self._buckets_of(peer)):
            if bucket is not None:
                bucket.spend(num_bytes, now_s)

    def wait_s(self, now_s: float, *, blocked: Collection[str] = ()) -> float | None:
        """How long until there may be a `next`; None: not before somebody asks, or is no longer `blocked`."""
        waits_s = [self._link_wait_s(peer, now_s) for peer in self._waiting if peer not in blocked]
        if not waits_s:
            return None
        return max(min(waits_s), self._site.wait_s(now_s) if self._site else 0.0)

    def _link_wait_s(self, peer: str, now_s: float) -> float:
        if not self._links:
            return 0.0
        return max((bucket.wait_s(now_s) for bucket in self._buckets_of(peer)), default=0.0)

    def _buckets_of(self, peer: str) -> list[ByteBucket]:
        return [self._links[name] for name in (peer, self._through.get(peer, "")) if name in self._links]
