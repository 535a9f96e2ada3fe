"""The last part of the check: the benchmark `gpu_sites`, and its figures in words."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace

from benchmarks import summary
from benchmarks.cost import gpu_sites
from benchmarks.cost.gpu_sites import Cost
from benchmarks.gpu_check.finding import Finding, print_error, print_finding

_WAYS = {
    "waiting": "while teachers wait",
    "teaching": "while one teaches",
    "average": "with --average",
    "global": "with --global-model",
    "orthogonal": "with orthogonal steps",
}


def measure_costs(cases: Sequence[str], *, stores: bool) -> Iterator[tuple[str, Cost | None]]:
    """Print each case as it comes; None stands for one that has failed. If it `stores`, each is stored at once."""
    start_s = time.perf_counter()
    run = summary.begin("gpu_sites", ()) if stores and cases else None
    for case, cost in gpu_sites.measure(cases):
        if isinstance(cost, Cost):
            print_finding(case, Finding("cost", asdict(cost), "", None), start_s)
            if run is not None:
                summary.store(
                    "gpu_sites", replace(run, command=f"{run.command} {case}").with_lines([cost.line(case)])
                )
            yield case, cost
        else:
            print_error(case, cost, start_s)
            yield case, None
        start_s = time.perf_counter()


def costs_in_words(costs: Mapping[str, Cost]) -> Iterator[str]:
    """A line for each size, and below it one for each way."""
    size = None
    for case, cost in costs.items():
        if size != (size := case.partition("-")[0]):
            yield (
                f"What joining costs on {cost.gpu}, for {cost.millions:,} million weights in {cost.precision} "
                f"(alone, a step takes {cost.step_ms:.0f} ms and {cost.gpu_gb_alone:.1f} GB):"
            )
        yield (
            f"  {_WAYS[case.partition('-')[2]] + ':':23}{cost.time:.2f} times as long, "
            f"{cost.gpu_gb:.1f} GB more on the GPU, {cost.host_gb:.1f} GB more on the host"
        )
