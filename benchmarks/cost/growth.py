"""Measures how the time and the memory of a piece of work grow with its input."""

from __future__ import annotations

import multiprocessing
import resource
import time
from collections.abc import Callable
from pathlib import Path


def measure(work: Callable[[Path], None], path: Path, *, warm_up: Path) -> tuple[float, int]:
    """The processor seconds of `work` on `path`, and by how many bytes it raises the peak of memory.

    It runs in a process of its own, after a run on `warm_up` has loaded the libraries.
    """
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(_measure, (work, path, warm_up))


def _measure(work: Callable[[Path], None], path: Path, warm_up: Path) -> tuple[float, int]:
    work(warm_up)
    peak_bytes, start_s = _peak_bytes(), time.process_time()
    work(path)
    return time.process_time() - start_s, _peak_bytes() - peak_bytes


def _peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
