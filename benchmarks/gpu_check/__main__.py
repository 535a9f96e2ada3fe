"""Runs the checks in order, each in a process of its own: a crash or a time limit ends one check, not those after it.

The checks of several ranks run under torchrun, with two ranks. If you launch this module with torchrun yourself, only these
run, on your ranks. Each finding is a line of JSON, printed at once. The exit status is 1 if anything has not passed.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence

import psutil
import torch
import torch.distributed as dist

from benchmarks.gpu_check import averaging, jobs, ranks, speed, values
from benchmarks.gpu_check.global_model import global_model
from benchmarks.gpu_check.resuming import resuming_on_ranks
from benchmarks.gpu_check.student import GPU, TINY, Finding, Scale

VALUE_CHECKS: dict[str, Callable[[Scale], Iterator[Finding]]] = {
    "device": values.device,
    "frames": values.frames,
    "snapshots": values.snapshots,
    "teachers": values.teachers,
    "losses": values.losses,
    "reference_loop": values.reference_loop,
    "global_model": global_model,
    "averaging": averaging.averaging,
    "process_groups": values.process_groups,
    "cuda_graph": jobs.cuda_graph,
    "room": jobs.room,
    "deterministic_text": jobs.deterministic_text,
}
RANK_CHECKS: dict[str, Callable[[ranks.Job], Iterator[Finding]]] = {
    "teachers_on_ranks": ranks.teachers_on_ranks,
    "offload_on_ranks": ranks.offload_on_ranks,
    "global_model_on_ranks": ranks.global_model_on_ranks,
    "averaging_on_ranks": averaging.averaging_on_ranks,
    "resuming_on_ranks": resuming_on_ranks,
    "written_text_on_ranks": jobs.written_text_on_ranks,
    "stops_on_ranks": ranks.stops_on_ranks,
}
"""With fewer GPUs than ranks, they run on CPUs."""
SPEED_CHECKS: dict[str, Callable[[Scale], Iterator[Finding]]] = {
    "step_times": speed.step_times,
    "loss_parts": speed.loss_parts,
    "teacher_stream": speed.teacher_stream,
    "exchange_stall": speed.exchange_stall,
    "member_exchange": speed.member_exchange,
    "rehearsal": speed.rehearse,
    "codec": speed.codec,
    "profile": speed.profile,
}
CHECKS = VALUE_CHECKS | SPEED_CHECKS
"""Those of one device."""
LIMIT_S = 600.0
"""For each check. It is to end one that hangs, and not one that compiles on the two cores of a notebook."""
_TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")


def main(arguments: Sequence[str]) -> int:
    """Run the named checks, or all. Returns the exit status; 2 for a name that does not exist, or without a GPU."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu_check", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="CHECK", help="by default, all")
    parser.add_argument(
        "--tiny", action="store_true", help="try the checks of one device on the CPU, with tiny models"
    )
    options = parser.parse_args(arguments)
    is_rank = dist.is_torchelastic_launched()
    known = [
        *(
            RANK_CHECKS
            if is_rank
            else CHECKS
            if options.tiny
            else (*VALUE_CHECKS, *RANK_CHECKS, *SPEED_CHECKS)
        )
    ]
    wanted = options.names or known
    if unknown := [name for name in wanted if name not in known]:
        print(f"no check {unknown[0]!r}: choose from {', '.join(known)}", file=sys.stderr)
        return 2
    if is_rank:
        return _run_as_rank(wanted)
    if options.tiny:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
        return _conclude({name: run(name, TINY) for name in wanted})
    num_gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if not num_gpus and CHECKS.keys() & wanted:
        print(
            "PyTorch finds no GPU here, so only the checks of several ranks can run, on CPUs: is its build for CUDA, and "
            "the driver loaded?",
            file=sys.stderr,
        )
        return _conclude({name: run_apart(name) for name in wanted if name in RANK_CHECKS}) or 2
    if num_gpus == 1 and not options.names:
        print("There is one GPU, so the checks of several ranks are left out.", file=sys.stderr)
        wanted = [*CHECKS]
    if len(wanted) == 1 and wanted[0] in CHECKS:
        return 0 if run(wanted[0], GPU.fitting(torch.cuda.mem_get_info(GPU.device)[0])) else 1
    return _conclude({name: run_apart(name) for name in wanted})


def _conclude(has_passed: Mapping[str, bool]) -> int:
    failed = [name for name in has_passed if not has_passed[name]]
    which = f" These have not: {', '.join(failed)}" if failed else ""
    told = f"{len(has_passed) - len(failed)} of {len(has_passed)} checks have passed.{which}"
    print(told if has_passed else "No check has run: --tiny tries them on the CPU.", file=sys.stderr)
    return 1 if failed else 0


def _run_as_rank(names: Sequence[str]) -> int:
    """A rank ends at its first error, because the others may be waiting for it. torchrun then ends those."""
    job, has_passed = ranks.Job.start(), True
    where = f"{dist.get_world_size()} ranks on {job.device.type}, with {dist.get_backend()}"
    for name in names:
        check = RANK_CHECKS[name]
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
    check = CHECKS[name]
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


def run_apart(name: str, limit_s: float = LIMIT_S) -> bool:
    """Run a check in a new process, and end it at the time limit."""
    launcher = _TORCHRUN if name in RANK_CHECKS else ()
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
        "on_target": finding.on_target,
        "seconds": time.perf_counter() - start_s,
    }
    rounded = json.loads(json.dumps(line), parse_float=lambda digits: float(f"{float(digits):.3g}"))
    print(json.dumps(rounded), flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
