"""Types that the protocol and the transport share for a link: its two connections (*lanes*), and estimates of its
bandwidth and round-trip time."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import IntEnum

_LONGER_FACTOR = 3.0
"""Round trips that are this many times longer than before are not due to this window's own queue: the route has changed."""
_RATE_MEMORY_S = 10.0
_MIN_ROUND_TRIP_S = 0.02
"""Between neighbours the peer itself takes longer than the wire, and so short a queue does no harm."""
_MIN_TIME_S = 1e-6
_MIN_BUSY_S = 1.0


class Lane(IntEnum):
    """The two connections between a pair of peers: one for small control messages and one for bulk data, so that bulk
    never delays control."""

    CONTROL = 0
    BULK = 1


@dataclass(slots=True)
class _Extreme:
    """The smallest (or greatest) of the values seen since the last turn but one."""

    is_greatest: bool
    now: float | None = None
    before: float | None = None

    def see(self, value: float) -> None:
        self.now = self._better(self.now, value)

    def turn(self) -> None:
        """Forget what was seen before the previous turn."""
        self.before, self.now = self.now, None

    @property
    def value(self) -> float | None:
        """The extreme; None if nothing was seen."""
        return self.before if self.now is None else self._better(self.before, self.now)

    def _better(self, old: float | None, new: float) -> float:
        if old is None:
            return new
        return max(old, new) if self.is_greatest else min(old, new)


@dataclass(slots=True)
class Goodput:
    """The rate that recent transfers have achieved: their bytes, divided by the time in which any were outstanding.

    Older transfers fade. A long pause counts like a short one, so that the first chunk after it does not decide alone.
    """

    _num_bytes: float = 0.0
    _busy_s: float = 0.0
    _added_s: float = -math.inf
    bytes_per_s: float | None = None
    """None until a transfer has ended, or has gone on for a while: a cap lets its first chunk pass at once."""

    def add(self, num_bytes: int, busy_s: float, now_s: float, *, is_more_due: bool = False) -> None:
        """`num_bytes` have moved, `busy_s` after the bytes before them, or after they were asked for if that was later."""
        kept = math.exp(-min((now_s - self._added_s) / _RATE_MEMORY_S, 1.0))
        self._num_bytes = kept * self._num_bytes + num_bytes
        self._busy_s = kept * self._busy_s + busy_s
        self._added_s = now_s
        if not is_more_due or self._busy_s >= _MIN_BUSY_S:
            self.bytes_per_s = self._num_bytes / max(self._busy_s, _MIN_TIME_S)


@dataclass(slots=True)
class LinkEstimate:
    """A link's bandwidth and its round-trip time without queueing, estimated from traffic."""

    goodput: Goodput = field(default_factory=Goodput)
    """What people are shown. Flow control needs the best rate instead, which a single chunk may reach."""
    _transfer_s: _Extreme = field(default_factory=lambda: _Extreme(is_greatest=False))
    _answer_s: _Extreme = field(default_factory=lambda: _Extreme(is_greatest=False))
    _rate_bytes_per_s: _Extreme = field(default_factory=lambda: _Extreme(is_greatest=True))
    _rate_turned_s: float | None = None

    def observe(self, round_trip_s: float, num_bytes: int, duration_s: float, now_s: float) -> None:
        """Something arrived `round_trip_s` after it was asked for or sent, and with it `num_bytes` within `duration_s`."""
        self._transfer_s.see(max(round_trip_s, _MIN_TIME_S))
        if self._rate_turned_s is None:
            self._rate_turned_s = now_s
        elif now_s - self._rate_turned_s >= _RATE_MEMORY_S / 2:
            self._rate_turned_s = now_s
            self._rate_bytes_per_s.turn()
        self._rate_bytes_per_s.see(num_bytes / max(duration_s, _MIN_TIME_S))

    def observe_rtt(self, round_trip_s: float) -> None:
        """Something small was answered after this long."""
        self._answer_s.see(round_trip_s)

    def forget_rtt(self) -> None:
        """Forget the round trips that were seen before the previous call."""
        self._transfer_s.turn()
        self._answer_s.turn()

    @property
    def rate_bytes_per_s(self) -> float | None:
        """The best rate of the last few seconds in which anything arrived; None if nothing ever has."""
        return self._rate_bytes_per_s.value

    @property
    def round_trip_s(self) -> float | None:
        """The shortest recent round trip; None if there was none."""
        seen_s = [s for s in (self._transfer_s.value, self._answer_s.value) if s is not None]
        return min(seen_s, default=None)

    @property
    def is_longer(self) -> bool:
        """Whether all round trips since the last `forget_rtt` were far longer than those before it."""
        before_s, now_s = self._transfer_s.before, self._transfer_s.now
        return before_s is not None and now_s is not None and now_s > _LONGER_FACTOR * before_s

    @property
    def product_bytes(self) -> float:
        """The bandwidth-delay product; 0 while nothing has arrived.

        It uses the shortest transfer rather than the shortest answer to a ping: a chunk is only there when its last byte is.
        """
        round_trip_s = max(self._transfer_s.value or 0.0, _MIN_ROUND_TRIP_S)
        return (self.rate_bytes_per_s or 0.0) * round_trip_s
