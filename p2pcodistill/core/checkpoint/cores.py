"""The number of CPU cores available for encoding and hashing checkpoints. The node uses this too, so it imports no torch."""

from __future__ import annotations

import os
from pathlib import Path

_QUOTA_PATH = Path("/sys/fs/cgroup/cpu.max")


def usable_cores(num_sharing: int = 1) -> int:
    """The cores that this process may run on, or its container's quota if that is less. Of several processes that are
    sharing the machine and the quota, each gets at most its part."""
    num_cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    if num_sharing > 1:
        num_cores = min(num_cores, max(1, (os.cpu_count() or 1) // num_sharing))
    try:
        quota_us, period_us = map(int, _QUOTA_PATH.read_text().split())
    except OSError, ValueError:  # no such file, or "max"
        return num_cores
    return min(num_cores, max(1, quota_us // period_us // num_sharing))
