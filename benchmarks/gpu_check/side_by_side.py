"""Runs as many checks at once as a machine has room for."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

import psutil

_PROCESSES_A_CORE = 1.5
"""Sites often wait for each other."""
_GPU_BYTES, _HOST_BYTES = 2e9, 2.5e9
"""What a process of a check may take, CUDA's own memory included."""


def count_places(free_gpu_bytes: float) -> int:
    """How many training processes can run at once."""
    by_cores = _PROCESSES_A_CORE * len(os.sched_getaffinity(0))
    by_memory = min(free_gpu_bytes / _GPU_BYTES, psutil.virtual_memory().available / _HOST_BYTES)
    return max(1, int(min(by_cores, by_memory)))


def side_by_side[Result](
    jobs: Mapping[str, tuple[int, Callable[[], Result]]], num_places: int
) -> Iterator[tuple[str, Result]]:
    """Start each job once its number of places is free, and last those that need all. Yields results as they come."""
    waiting = sorted(jobs, key=lambda name: jobs[name][0] >= num_places)
    running: dict[Future[Result], str] = {}
    with ThreadPoolExecutor(num_places) as threads:
        while waiting or running:
            num_taken = sum(jobs[name][0] for name in running.values())
            if waiting and (not running or num_taken + jobs[waiting[0]][0] <= num_places):
                name = waiting.pop(0)
                running[threads.submit(jobs[name][1])] = name
            else:
                for done in wait(running, return_when=FIRST_COMPLETED).done:
                    yield running.pop(done), done.result()
