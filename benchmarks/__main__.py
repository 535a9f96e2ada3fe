"""Run benchmarks one after the other, each in its own process.

    python -m benchmarks [--store] [--data FOLDER]      # all of RESULTS.md whose data are there; says how long that takes
    python -m benchmarks [--store] NAME ...
    python -m benchmarks [--store] NAME ARGUMENT ...    # the first lines of a benchmark's file give its arguments

With `--store`, each run that ends well goes into its benchmark's summary, and the first form resumes after a stop,
unless the code has changed. To measure its parts again, delete runs/.
`make docs` writes RESULTS.md from the summaries. benchmarks/plan.toml says what FOLDER has to hold.
"""

from __future__ import annotations

import functools
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks import plan, summary
from benchmarks.kept_runs import KeptRuns

_MODULES = (
    "traffic.compression",
    "traffic.graphs",
    "large_models.rehearsal",
    "survival.faults",
    "learning.natural_sites",
    "learning.random_jobs",
    "learning.short_runs",
    "learning.photos",
    "learning.versus_torchft",
    "learning.versus_flower",
    "large_models.exchange_vs_hivemind",
    "learning.tasks",
    "learning.architectures",
    "learning.unlike_sites",
    "learning.finished_teacher",
    "learning.sparse_steps",
    "survival.disjoint_labels",
    "privacy",
    "traffic.head_membership",
    "cost.many_tensors",
    "cost.price",
    "cost.fused_loss",
    "cost.gpu_sites",
    "cost.bus_traffic",
    "cost.loss_traffic",
    "cost.many_sites",
    "cost.node_thread",
    "large_models.large_exchange",
    "traffic.wan_goodput",
)
BENCHMARKS = {module.rpartition(".")[2]: f"benchmarks.{module}" for module in _MODULES}
"""The module of each benchmark, by its name."""
_WITHOUT_ARGUMENTS = ("exchange_vs_hivemind", "unlike_sites", "disjoint_labels", "fused_loss", "loss_traffic")


def main(words: list[str]) -> int:
    """Run the named benchmarks, or all. Returns 2 for words that cannot be used, 1 if a benchmark has failed."""
    if words in (["-h"], ["--help"]):
        print(f"{__doc__}\nThe benchmarks: {', '.join(BENCHMARKS)}")
        return 0
    stores, words = "--store" in words, [word for word in words if word != "--store"]
    if not words:
        return _run_all(None, stores=stores)
    if words[0] == "--data":
        if len(words) == 2 and Path(words[1]).is_dir():
            return _run_all(Path(words[1]).absolute(), stores=stores)
        print("--data takes one folder, with the data that benchmarks/plan.toml lists", file=sys.stderr)
        return 2
    name, *arguments = words
    if name not in BENCHMARKS:
        print(f"no benchmark {name!r}: choose from {', '.join(BENCHMARKS)}", file=sys.stderr)
        return 2
    if name in _WITHOUT_ARGUMENTS and (unknown := [word for word in arguments if word not in BENCHMARKS]):
        print(f"{name} takes no arguments, and there is no benchmark {unknown[0]!r}", file=sys.stderr)
        return 2
    commands = [(each, []) for each in words] if {*words} <= {*BENCHMARKS} else [(name, arguments)]
    statuses = [(_run_and_store if stores else _run)(*command) for command in commands]
    return int(any(statuses))


def _run_all(folder: Path | None, *, stores: bool) -> int:
    kept, parts = KeptRuns("results", str(folder)), plan.parts(folder)
    for lack in dict.fromkeys(part.lack for part in parts if part.lack):
        names = dict.fromkeys(part.name for part in parts if part.lack == lack)
        print(f"leaving out parts of {', '.join(names)}: {lack}", file=sys.stderr)
    possible = [part for part in parts if not part.lack]
    due = [part for part in possible if not (stores and kept.has(part.key))]
    done = f"{len(possible) - len(due)} of {len(possible)} parts are stored. " * (due != possible)
    print(f"{done}Measuring {len(due)} parts takes {plan.duration_of(due)} on two cores.", file=sys.stderr)
    run, failed = functools.partial(_run_and_store, has_to_measure=True) if stores else _run, []
    for place, part in enumerate(due):
        print(
            f"[{place + 1}/{len(due)}] {part.command}; {plan.duration_of(due[place:])} to go", file=sys.stderr
        )
        if run(part.name, part.arguments):
            failed.append(part.command)
        elif stores:
            kept.result(part.key, dict)
    if failed:
        print(
            f"these have failed, and the same command tries them again: {'; '.join(failed)}", file=sys.stderr
        )
    return int(bool(failed))


def _command(name: str, arguments: Sequence[str]) -> list[str]:
    return [sys.executable, "-m", BENCHMARKS[name], *arguments]


def _run(name: str, arguments: Sequence[str]) -> int:
    return subprocess.call(_command(name, arguments))


def _run_and_store(name: str, arguments: Sequence[str], *, has_to_measure: bool = False) -> int:
    run, lines = summary.begin(name, arguments), []  # first, since the checkout may change meanwhile
    with subprocess.Popen(_command(name, arguments), stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            if line.startswith('{"figure": '):
                lines.append(json.loads(line))
    run = run.with_lines(lines)
    if process.returncode or not run.figures:
        why = "failed" if process.returncode else "measured nothing"
        print(f"{name} {why}, so its summary stays as it was", file=sys.stderr)
    else:
        print(f"wrote {summary.store(name, run)}", file=sys.stderr)
    return process.returncode or int(has_to_measure and not run.figures)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
