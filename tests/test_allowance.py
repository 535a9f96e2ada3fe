"""Allowances: a burst and a rate, and no more."""

from __future__ import annotations

from p2pcodistill.transport.rate_limit import Allowance


def test_an_allowance_is_a_burst_and_a_rate() -> None:
    allowance = Allowance(2.0, 10.0)
    assert [allowance.take(100.0) for _ in range(12)] == [True] * 10 + [False] * 2
    assert [allowance.take(101.0) for _ in range(3)] == [True, True, False]
    assert [allowance.take(1e6) for _ in range(11)] == [True] * 10 + [False]
    assert allowance.take(2e6, cost=9.5) and not allowance.take(2e6)
