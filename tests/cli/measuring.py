"""Lets `--check-peers` measure a link briefly, also on a busy machine."""

import time
from types import SimpleNamespace

import pytest

from p2pcodistill.cli.checking import check_peers

_LONGEST_TICK_S = 0.005


def measure_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Measure for a fifth of a second. The clock skips stalls of this process, which would look like a dead link."""
    last_s, now_s = time.monotonic(), 0.0

    def monotonic() -> float:
        nonlocal last_s, now_s
        before_s, last_s = last_s, time.monotonic()
        now_s += min(last_s - before_s, _LONGEST_TICK_S)
        return now_s

    monkeypatch.setattr(check_peers, "MEASURE_S", 0.2)
    monkeypatch.setattr(check_peers, "time", SimpleNamespace(monotonic=monotonic))
