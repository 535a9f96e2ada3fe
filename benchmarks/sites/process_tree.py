"""The wall time, processor time and peak memory of a command, with all processes that it starts."""

from __future__ import annotations

import contextlib
import resource
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

_SAMPLING_SHARE = 0.03
"""The share of one core that the samples may take. Reading the memory of many processes is slow."""
_MIN_INTERVAL_S = 0.25


def measure(command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> dict[str, float]:
    """Run `command` in `folder`. Memory is the highest sampled sum of proportional set sizes. Raises RuntimeError."""
    log, began_s, reaped_before_s = folder / "output.log", time.monotonic(), _reaped_s()
    sampled_s: dict[psutil.Process, float] = {}
    peak_bytes = 0
    with (
        log.open("wb") as output,
        subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        ) as process,
    ):
        while process.poll() is None:
            sample_began_s, num_bytes = time.process_time(), 0
            for each in psutil.Process().children(recursive=True):
                with contextlib.suppress(psutil.Error):  # it has just ended
                    times = each.cpu_times()
                    sampled_s[each] = times.user + times.system
                    num_bytes += each.memory_full_info().pss
            peak_bytes = max(peak_bytes, num_bytes)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(_MIN_INTERVAL_S, (time.process_time() - sample_began_s) / _SAMPLING_SHARE))
    if process.returncode:
        raise RuntimeError(f"{' '.join(command)} has failed:\n{log.read_text()[-3000:]}")
    # Both are lower bounds: samples miss the end of each process, and the kernel's sum misses orphans.
    processor_s = max(sum(sampled_s.values()), _reaped_s() - reaped_before_s)
    return {
        "wall_s": round(time.monotonic() - began_s, 1),
        "processor_s": round(processor_s, 1),
        "peak_gb": round(peak_bytes / 1e9, 2),
    }


def _reaped_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
