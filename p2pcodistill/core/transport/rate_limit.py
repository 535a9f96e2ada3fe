"""Rate limits, as token buckets."""

from __future__ import annotations


class TokenBucket:
    """Allows something `per_s` times a second, and `burst` times at once."""

    __slots__ = ("_burst", "_num_left", "_per_s", "_taken_s")

    def __init__(self, per_s: float, burst: float) -> None:
        self._per_s, self._burst = per_s, burst
        self._num_left = burst
        self._taken_s = float("-inf")

    def take(self, now_s: float, *, cost: float = 1.0) -> bool:
        """Whether it may happen now, counting as `cost` times; if so, it is counted."""
        num_left = self._num_left + (now_s - self._taken_s) * self._per_s
        if num_left > self._burst:  # faster than `min`: every message is counted
            num_left = self._burst
        self._taken_s = now_s
        is_allowed = num_left >= cost
        self._num_left = num_left - cost if is_allowed else num_left
        return is_allowed


MAX_FRAMES_PER_S = 8.0
MAX_BURST_FRAMES = 1000.0
"""Less than what peers take for a flood (see `gossip.announcements`), yet enough to publish a small model at every step."""


def publishing_rate_limit() -> TokenBucket:
    """How often ranks, real or virtual, may hand a frame to their node."""
    return TokenBucket(MAX_FRAMES_PER_S, MAX_BURST_FRAMES)
