"""Runs the checks in order, each in a process of its own: a crash or a time limit ends one check, not those after it.

`python -m benchmarks.gpu_check` runs all and takes at most eight minutes; with the name of a check, it runs that one. Each
finding is a line of JSON, printed at once. The exit status is 1 if anything has not passed.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence

import torch

from benchmarks.gpu_check import speed, values
from benchmarks.gpu_check.global_model import global_model
from benchmarks.gpu_check.student import GPU, Finding, Scale

CHECKS: dict[str, tuple[Callable[[Scale], Iterator[Finding]], float]] = {
    "device": (values.device, 30),
    "frames": (values.frames, 70),
    "snapshots": (values.snapshots, 30),
    "teachers": (values.teachers, 45),
    "losses": (values.losses, 45),
    "reference_loop": (values.reference_loop, 50),
    "global_model": (global_model, 30),
    "process_groups": (values.process_groups, 50),
    "step_times": (speed.step_times, 150),
    "loss_parts": (speed.loss_parts, 50),
    "teacher_stream": (speed.teacher_stream, 40),
    "exchange_stall": (speed.exchange_stall, 80),
    "member_exchange": (speed.member_exchange, 80),
    "codec": (speed.codec, 70),
    "profile": (speed.profile, 70),
}
"""What each checks, and its time limit in seconds: about twice what it should need."""
MAX_TOTAL_S = 460.0
"""For all of them. Starting takes some seconds before that, and ending what has been stopped some after it."""


def main(names: Sequence[str]) -> int:
    """Run the named check, or all. Returns the exit status; 2 for a name that does not exist, or without a GPU."""
    if unknown := [name for name in names if name not in CHECKS]:
        print(f"no check {unknown[0]!r}: choose from {', '.join(CHECKS)}", file=sys.stderr)
        return 2
    if not torch.cuda.is_available():
        print("PyTorch finds no GPU here: is its build for CUDA, and the driver loaded?", file=sys.stderr)
        return 2
    end_s = time.monotonic() + MAX_TOTAL_S
    has_passed = [run(name, GPU) for name in names] or [run_apart(name, end_s) for name in CHECKS]
    return 0 if all(has_passed) else 1


def run(name: str, scale: Scale) -> bool:
    """Run a check in this process and print its findings. Returns whether none has failed."""
    has_passed, start_s = True, time.perf_counter()
    check, _ = CHECKS[name]
    try:
        for finding in check(scale):
            _print(name, finding, start_s)
            has_passed = has_passed and finding.passed is not False
            start_s = time.perf_counter()
    except Exception as error:
        traceback.print_exc()
        _print(name, Finding("error", f"{type(error).__name__}: {error}", "none", False), start_s)
        return False
    return has_passed


def run_apart(name: str, end_s: float) -> bool:
    """Run a check in a new process, and end it at its time limit or at `end_s`, by `time.monotonic`."""
    _, limit_s = CHECKS[name]
    limit_s = max(0.0, min(limit_s, end_s - time.monotonic()))
    start_s = time.perf_counter()
    try:
        status = subprocess.run(
            [sys.executable, "-m", "benchmarks.gpu_check", name], timeout=limit_s
        ).returncode
    except subprocess.TimeoutExpired:
        _print(name, Finding("time limit", "exceeded", f"at most {limit_s} s", False), start_s)
        return False
    if status not in (0, 1):
        _print(name, Finding("exit status", status, "0 or 1", False), start_s)
    return status == 0


def _print(check: str, finding: Finding, start_s: float) -> None:
    line = {
        "check": check,
        "name": finding.name,
        "value": finding.value,
        "expected": finding.expected,
        "passed": finding.passed,
        "seconds": time.perf_counter() - start_s,
    }
    rounded = json.loads(json.dumps(line), parse_float=lambda digits: float(f"{float(digits):.3g}"))
    print(json.dumps(rounded), flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
