"""Run the benchmarks one after the other, each in its own process.

    python -m benchmarks [--store] [NAME ...]           # without a name: all that need no data of yours
    python -m benchmarks [--store] NAME ARGUMENT ...    # the first lines of a benchmark's file give its arguments

With `--store`, each run that ends well goes into its benchmark's summary. `make docs` writes RESULTS.md from the summaries.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence

from benchmarks import summary

_MODULES = (
    "learning.natural_sites",
    "learning.random_jobs",
    "learning.architectures",
    "learning.photos",
    "traffic.graphs",
    "traffic.compression",
    "learning.weak_links",
    "learning.unlike_sites",
    "learning.written_text",
    "learning.skewed_labels",
    "learning.versus_flower",
    "learning.versus_torchft",
    "learning.outer_optimizer",
    "learning.sparse_steps",
    "learning.model_sizes",
    "traffic.goodput",
    "traffic.wan_goodput",
    "traffic.head_membership",
    "traffic.codec_quality",
    "traffic.newcomer",
    "traffic.common_start",
    "cost.node_start",
    "cost.idle",
    "cost.teachers",
    "cost.fused_loss",
    "cost.global_model_cost",
    "cost.table_rows",
    "large_models.rehearsal",
    "large_models.large_exchange",
    "large_models.fragment_owners",
    "large_models.training_checkpoint",
    "large_models.large_fine_tuning",
    "large_models.exchange_vs_hivemind",
    "survival.resent",
    "survival.slow_links",
    "survival.global_model_delay",
    "survival.fragment_turns",
    "departures",
    "survival.disjoint_labels",
    "survival.faults",
    "privacy",
)
BENCHMARKS = {module.rpartition(".")[2]: f"benchmarks.{module}" for module in _MODULES}
"""The module of each benchmark, by its name."""
_ONLY_IF_NAMED = (
    "natural_sites",
    "random_jobs",
    "architectures",
    "photo_graphs",
    "weak_links",
    "common_start",
    "head_membership",
    "fragment_turns",
    "rehearsal",
    "large_fine_tuning",
    "privacy",
)
_WITH_ARGUMENTS = (
    "natural_sites",
    "random_jobs",
    "architectures",
    "photos",
    "graphs",
    "compression",
    "weak_links",
    "common_start",
    "rehearsal",
    "slow_links",
    "wan_goodput",
    "unlike_sites",
    "head_membership",
    "large_exchange",
    "fragment_owners",
    "training_checkpoint",
    "fragment_turns",
    "large_fine_tuning",
    "skewed_labels",
    "faults",
    "versus_flower",
    "versus_torchft",
    "outer_optimizer",
    "sparse_steps",
    "model_sizes",
    "codec_quality",
    "table_rows",
    "privacy",
)


def main(words: list[str]) -> int:
    """Run the named benchmarks, or all. Returns 2 for an unknown name, 1 if a benchmark failed to run."""
    if words in (["-h"], ["--help"]):
        print(f"{__doc__}\nThe benchmarks: {', '.join(BENCHMARKS)}")
        return 0
    names, arguments = [word for word in words if word != "--store"], []
    if len(names) > 1 and names[0] in _WITH_ARGUMENTS and names[1] not in BENCHMARKS:
        names, arguments = names[:1], names[1:]
    unknown = [name for name in names if name not in BENCHMARKS]
    if unknown:
        print(f"no benchmark {unknown[0]!r}: choose from {', '.join(BENCHMARKS)}", file=sys.stderr)
        return 2
    names = names or [name for name in BENCHMARKS if name not in _ONLY_IF_NAMED]
    statuses = [(_run_and_store if "--store" in words else _run)(name, arguments) for name in names]
    return int(any(statuses))


def _command(name: str, arguments: Sequence[str]) -> list[str]:
    return [sys.executable, "-m", BENCHMARKS[name], *arguments]


def _run(name: str, arguments: Sequence[str]) -> int:
    return subprocess.call(_command(name, arguments))


def _run_and_store(name: str, arguments: Sequence[str]) -> int:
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
    return process.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
