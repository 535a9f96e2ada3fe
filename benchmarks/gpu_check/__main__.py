"""Runs the checks in order, each in a process of its own: a crash or a time limit ends one check, not those after it.

`python -m benchmarks.gpu_check` runs all and takes at most a quarter of an hour; with the name of a check, it runs that one.
The checks of several ranks run under torchrun, with two ranks. If you launch this module with torchrun yourself, only these
run, on your ranks. Each finding is a line of JSON, printed at once. The exit status is 1 if anything has not passed.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence

import psutil
import torch
import torch.distributed as dist

from benchmarks.gpu_check import averaging, jobs, ranks, speed, values
from benchmarks.gpu_check.global_model import global_model
from benchmarks.gpu_check.resuming import resuming_on_ranks
from benchmarks.gpu_check.student import GPU, Finding, Scale

CHECKS: dict[str, tuple[Callable[[Scale], Iterator[Finding]], float]] = {
    "device": (values.device, 30),
    "frames": (values.frames, 70),
    "snapshots": (values.snapshots, 30),
    "teachers": (values.teachers, 45),
    "losses": (values.losses, 45),
    "reference_loop": (values.reference_loop, 50),
    "global_model": (global_model, 30),
    "averaging": (averaging.averaging, 60),
    "process_groups": (values.process_groups, 50),
    "cuda_graph": (jobs.cuda_graph, 30),
    "room": (jobs.room, 30),
    "deterministic_text": (jobs.deterministic_text, 30),
    "step_times": (speed.step_times, 150),
    "loss_parts": (speed.loss_parts, 50),
    "teacher_stream": (speed.teacher_stream, 40),
    "exchange_stall": (speed.exchange_stall, 80),
    "member_exchange": (speed.member_exchange, 80),
    "codec": (speed.codec, 70),
    "profile": (speed.profile, 70),
}
"""What each checks, and its time limit in seconds: about twice what it should need."""
RANK_CHECKS: dict[str, tuple[Callable[[ranks.Job], Iterator[Finding]], float]] = {
    "teachers_on_ranks": (ranks.teachers_on_ranks, 160),
    "global_model_on_ranks": (ranks.global_model_on_ranks, 200),
    "averaging_on_ranks": (averaging.averaging_on_ranks, 40),
    "resuming_on_ranks": (resuming_on_ranks, 100),
    "written_text_on_ranks": (jobs.written_text_on_ranks, 60),
    "stops_on_ranks": (ranks.stops_on_ranks, 60),
}
"""The same for several ranks. With fewer GPUs than ranks, they run on CPUs."""
MAX_TOTAL_S = 880.0
"""For all of them. Starting takes some seconds before that, and ending what has been stopped some after it."""
_TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")


def main(names: Sequence[str]) -> int:
    """Run the named check, or all. Returns the exit status; 2 for a name that does not exist, or without a GPU."""
    known = [*RANK_CHECKS] if dist.is_torchelastic_launched() else [*RANK_CHECKS, *CHECKS]
    if unknown := [name for name in names if name not in known]:
        print(f"no check {unknown[0]!r}: choose from {', '.join(known)}", file=sys.stderr)
        return 2
    if dist.is_torchelastic_launched():
        return _run_as_rank(names or known)
    end_s, wanted = time.monotonic() + MAX_TOTAL_S, names or known
    possible = [name for name in wanted if name in RANK_CHECKS or torch.cuda.is_available()]
    has_passed = [run(name, GPU) if names and name in CHECKS else run_apart(name, end_s) for name in possible]
    if len(possible) < len(wanted):
        print(
            "PyTorch finds no GPU here, so only the checks of several ranks can run, on CPUs: is its build for CUDA, and "
            "the driver loaded?",
            file=sys.stderr,
        )
    return 1 if not all(has_passed) else 2 if len(possible) < len(wanted) else 0


def _run_as_rank(names: Sequence[str]) -> int:
    """A rank ends at its first error, because the others may be waiting for it. torchrun then ends those."""
    job, has_passed = ranks.Job.start(), True
    where = f"{dist.get_world_size()} ranks on {job.device.type}, with {dist.get_backend()}"
    for name in names:
        check, _ = RANK_CHECKS[name]
        start_s = time.perf_counter()
        for finding in itertools.chain([Finding("where it runs", where, "none", None)], check(job)):
            if dist.get_rank() == 0:
                _print(name, finding, start_s)
            has_passed, start_s = has_passed and finding.passed is not False, time.perf_counter()
    dist.barrier()
    dist.destroy_process_group()
    return 0 if has_passed else 1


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
    launcher, limit_s = (_TORCHRUN, RANK_CHECKS[name][1]) if name in RANK_CHECKS else ((), CHECKS[name][1])
    limit_s = max(0.0, min(limit_s, end_s - time.monotonic()))
    start_s = time.perf_counter()
    with subprocess.Popen([sys.executable, *launcher, "-m", "benchmarks.gpu_check", name]) as process:
        try:
            status = process.wait(limit_s)
        except subprocess.TimeoutExpired:
            _kill_with_ranks(process.pid)
            _print(name, Finding("time limit", "exceeded", f"at most {limit_s} s", False), start_s)
            return False
    if status not in (0, 1) or (status and launcher):  # a rank's error is only on the standard error
        _print(name, Finding("exit status", status, "0", False), start_s)
    return status == 0


def _kill_with_ranks(pid: int) -> None:
    parent = psutil.Process(pid)
    for process in (*parent.children(recursive=True), parent):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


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
