"""Token buckets: a burst and a rate, and no more."""

from __future__ import annotations

from p2pcodistill.core.transport.rate_limit import TokenBucket


def test_a_token_bucket_is_a_burst_and_a_rate() -> None:
    bucket = TokenBucket(2.0, 10.0)
    assert [bucket.take(100.0) for _ in range(12)] == [True] * 10 + [False] * 2
    assert [bucket.take(101.0) for _ in range(3)] == [True, True, False]
    assert [bucket.take(1e6) for _ in range(11)] == [True] * 10 + [False]
    assert bucket.take(2e6, cost=9.5) and not bucket.take(2e6)
