"""Does codistillation work on this machine's GPUs, and what does joining cost there?

Each check has processes of its own, so a crash or a time limit ends one check and not the others. Checks of values and
habits run side by side, as far as there is room. Costs are measured last, and alone. The checks of several ranks run under
torchrun, with two ranks. If you launch this with torchrun yourself, only these run, on your ranks.

Each finding is a line of JSON on the standard output. The exit status is 1 if anything has not passed.
"""

from __future__ import annotations

import argparse
import functools
import importlib.util
import itertools
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
import torch.distributed as dist

from benchmarks import summary
from benchmarks.cost import gpu_sites
from benchmarks.gpu_check import averaging, jobs, ranks, real_nodes, values
from benchmarks.gpu_check.costs import costs_in_words, measure_costs
from benchmarks.gpu_check.finding import Finding, print_finding, print_findings
from benchmarks.gpu_check.global_model import global_model
from benchmarks.gpu_check.habits.catalogue import HABITS
from benchmarks.gpu_check.habits.trial import VARIABLES, try_habit
from benchmarks.gpu_check.resuming import resuming_on_ranks
from benchmarks.gpu_check.side_by_side import count_places, side_by_side
from benchmarks.gpu_check.student import GPU, TINY, Scale
from benchmarks.origin import ROOT, environment_of_children
from benchmarks.sites.typed_nodes import kill_with_offspring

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
    "compiled_term": jobs.compiled_term,
    "side_streams": jobs.side_streams,
    "deterministic_text": jobs.deterministic_text,
    "room": jobs.room,
}
NODE_CHECKS: dict[str, Callable[[int, float], Iterator[Finding]]] = {
    "readme": real_nodes.readme,
    "rehearsal": real_nodes.rehearse,
}
"""They get the number of GPUs, and their time limit."""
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
GROUPS: dict[str, Sequence[str]] = {
    "nodes": [*NODE_CHECKS],
    "values": [*VALUE_CHECKS],
    "habits": [*HABITS],
    "ranks": [*RANK_CHECKS],
    "costs": gpu_sites.USUAL_CASES,
}
_WITH_TINY = ("values", "sparse", "tiny-teaching")
_LIBRARIES = {"readme": ("sklearn",)} | {name: habit.libraries for name, habit in HABITS.items()}
LIMIT_S = 300.0
"""For each check. It is to end one that hangs, and not one that compiles on the two cores of a notebook."""
_TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")


def main(arguments: Sequence[str], command: str = "python -m benchmarks.gpu_check") -> int:
    """Run the named checks, or all. Returns the exit status; 2 for a name that does not exist, or without a GPU."""
    options = _parse(arguments, command)
    if dist.is_torchelastic_launched():
        return _run_as_rank(options.names or [*RANK_CHECKS])
    if options.tiny:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    if options.here:
        return int(not run(options.names[0], TINY if options.tiny else GPU))
    num_gpus = torch.cuda.device_count() if torch.cuda.is_available() and not options.tiny else 0
    named = options.names or (_WITH_TINY if options.tiny else GROUPS)
    wanted = [*dict.fromkeys(each for name in named for each in GROUPS.get(name, [name]))]
    if not (num_gpus or options.tiny) and {*wanted} - {*RANK_CHECKS}:
        _tell(
            "PyTorch finds no GPU here, so only the checks of several ranks can run, on CPUs: is its build for CUDA, and "
            "the driver loaded? --tiny tries others on the CPU."
        )
        return _run_all([name for name in wanted if name in RANK_CHECKS], {}, 0, options) or 2
    lacks = {name: lack for name in wanted if (lack := _lack_of(name))}
    if num_gpus == 1 and not options.names:
        lacks |= dict.fromkeys(RANK_CHECKS, "it needs two GPUs")
    return _run_all([name for name in wanted if name not in lacks], lacks, num_gpus, options)


def _parse(arguments: Sequence[str], command: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=command, description=__doc__)
    known = [*GROUPS, *NODE_CHECKS, *HABITS, *VALUE_CHECKS, *RANK_CHECKS, *gpu_sites.CASES]
    parser.add_argument(
        "names",
        nargs="*",
        metavar="CHECK",
        choices=[*RANK_CHECKS] if dist.is_torchelastic_launched() else known,
        help=f"checks, or groups of them ({', '.join(GROUPS)}); by default, all",
    )
    parser.add_argument("--tiny", action="store_true", help="try checks on the CPU, with tiny models")
    parser.add_argument("--store", action="store_true", help="in a clone, record the costs for `make docs`")
    parser.add_argument("--limit", type=float, default=LIMIT_S, metavar="SECONDS", help="for each check")
    parser.add_argument("--here", action="store_true", help=argparse.SUPPRESS)  # in the process of a check
    options = parser.parse_intermixed_args(arguments)
    if options.store and not summary.FOLDER.is_dir():
        parser.error("--store needs a clone: leave it out, since the costs are also on the standard output")
    return options


def _lack_of(name: str) -> str:
    if name in gpu_sites.CASES:
        return gpu_sites.lack_of(name)
    missing = [each for each in _LIBRARIES.get(name, ()) if importlib.util.find_spec(each) is None]
    return f"it needs {missing[0]}" if missing else ""


def _run_all(
    names: Sequence[str], lacks: Mapping[str, str], num_gpus: int, options: argparse.Namespace
) -> int:
    start_s, failed = time.perf_counter(), []

    def note(name: str, has_passed: bool) -> None:
        failed.extend([] if has_passed else [name])
        _tell(f"{time.perf_counter() - start_s:4.0f} s  {name}: {'passed' if has_passed else 'FAILED'}")

    cases = [name for name in names if name in gpu_sites.CASES]
    num_places = count_places(torch.cuda.mem_get_info(GPU.device)[0] if num_gpus else math.inf)
    checks = {name: _job_of(name, num_places, num_gpus, options) for name in names if name not in cases}
    for name, has_passed in side_by_side(checks, num_places):
        note(name, has_passed)
    costs = {}
    for case, cost in measure_costs(cases, stores=options.store):
        note(case, cost is not None)
        costs |= {case: cost} if cost else {}

    which = f" These have not: {', '.join(failed)}." if failed else ""
    minutes = (time.perf_counter() - start_s) / 60
    _tell(
        f"\n{len(names) - len(failed)} of {len(names)} checks have passed, in {minutes:.1f} minutes.{which}"
    )
    for lack in dict.fromkeys(lacks.values()):
        _tell(f"Left out, because {lack}: {', '.join(name for name in lacks if lacks[name] == lack)}.")
    for line in costs_in_words(costs):
        _tell(line)
    return 1 if failed else 0


def _job_of(
    name: str, num_places: int, num_gpus: int, options: argparse.Namespace
) -> tuple[int, Callable[[], bool]]:
    """How many places a check takes, and what runs it."""
    if name in HABITS:
        return 3, lambda: print_findings(name, functools.partial(try_habit, name, options.limit))
    if name in NODE_CHECKS:
        return 4, lambda: print_findings(name, functools.partial(NODE_CHECKS[name], num_gpus, options.limit))
    takes_all = name == "room" or name in RANK_CHECKS
    return num_places if takes_all else 1, lambda: run_apart(name, options.limit, is_tiny=options.tiny)


def _tell(text: str) -> None:
    sys.stderr.write(f"{text}\n")


def _run_as_rank(names: Sequence[str]) -> int:
    """A rank ends at its first error, because the others may be waiting for it. torchrun then ends those."""
    job, has_passed = ranks.Job.start(), True
    where = f"{dist.get_world_size()} ranks on {job.device.type}, with {dist.get_backend()}"
    for name in names:
        check = RANK_CHECKS[name]
        start_s = time.perf_counter()
        for finding in itertools.chain([Finding("where it runs", where, "none", None)], check(job)):
            if dist.get_rank() == 0:
                print_finding(name, finding, start_s)
            has_passed, start_s = has_passed and finding.passed is not False, time.perf_counter()
    dist.barrier()
    dist.destroy_process_group()
    return 0 if has_passed else 1


def run(name: str, scale: Scale) -> bool:
    """Run a check of values in this process and print its findings. Returns whether none has failed."""
    return print_findings(name, functools.partial(VALUE_CHECKS[name], scale))


def run_apart(name: str, limit_s: float, *, is_tiny: bool = False) -> bool:
    """Run a check of values or of ranks in a new process, and end it at the time limit."""
    launcher = _TORCHRUN if name in RANK_CHECKS else ()
    command = [sys.executable, *launcher, "-m", "benchmarks.gpu_check", "--here", name, *["--tiny"] * is_tiny]
    start_s = time.perf_counter()
    # In the user's folder, `-m` might find another `benchmarks`.
    process = subprocess.Popen(command, cwd=ROOT, env=environment_of_children() | VARIABLES)
    try:
        status = process.wait(limit_s)
    except subprocess.TimeoutExpired:
        print_finding(name, Finding("time limit", "exceeded", f"at most {limit_s} s", False), start_s)
        return False
    finally:
        kill_with_offspring(process)
    if status not in (0, 1) or (status and launcher):  # a rank's error is only on the standard error
        print_finding(name, Finding("exit status", status, "0", False), start_s)
    return status == 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
