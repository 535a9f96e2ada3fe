"""A thousand sites in virtual time, without training: the cost of a run, and how it grows.

Each run has its own process, to measure its peak memory. `python -m benchmarks.cost.virtual_1000 TOPOLOGY` makes one run.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time

from benchmarks.figure import print_figure
from p2pcodistill.core.topology.build import build_topology, default_members
from p2pcodistill.simulation.processes.links import neighbour_pairs
from p2pcodistill.simulation.processes.shaping import LinkShape
from p2pcodistill.simulation.synthetic.run import SyntheticRun
from p2pcodistill.simulation.synthetic.site import SyntheticModel, SyntheticSchedule

MODEL = SyntheticModel.of(1_000_000)
SCHEDULE = SyntheticSchedule(num_versions=50, interval_steps=50, step_time_s=0.08, first_step=50)
LINK = LinkShape(bandwidth_mbit=100, latency_ms=30)
LARGE = ("exponential:1000", "ring:1000", "random-regular:1000,4,0")
SMALL = "exponential:10"
_WHAT = f"one core, a model of a million parameters, {SCHEDULE.num_versions} versions each, links of 100 Mbit/s and 30 ms"


def make_run(spec: str) -> SyntheticRun:
    """A run over the default members of the topology `spec`."""
    members = default_members(spec)
    assert members is not None
    topology = build_topology(spec, members)
    shapes = dict.fromkeys(neighbour_pairs(topology), (LINK, LINK))
    return SyntheticRun(topology, MODEL, SCHEDULE, shapes=shapes)


def measure(spec: str) -> None:
    """Make one run, and print its results as JSON."""
    start_s = time.process_time()
    run = make_run(spec)
    run.run()
    duration_s = time.process_time() - start_s
    print(
        json.dumps(
            {
                "seconds": duration_s,
                "peak_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
                "is_complete": run.is_complete,
                "num_deliveries": run.num_deliveries,
                "num_events": run.network.clock.num_events,
                "virtual_s": run.network.clock.now_s,
                "mean_steps_behind": run.steps_behind.mean_steps,
                "gigabytes": sum(run.bytes_by_link().values()) / 1e9,
                "everyone_knows_everyone_s": run.spread.complete_s,
            }
        )
    )


def main() -> None:
    """Print the figures."""
    cost_us, peak_mib = {}, 0.0
    for spec in (SMALL, *LARGE):
        command = [sys.executable, "-m", "benchmarks.cost.virtual_1000", spec]
        result = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
        cost_us[spec] = 1e6 * result["seconds"] / result["num_deliveries"]
        if spec == SMALL:
            continue
        peak_mib, seconds = max(peak_mib, result["peak_mib"]), result.pop("seconds")
        print_figure(
            "virtual_1000_s",
            round(seconds, 1) if result["is_complete"] else None,
            "seconds of one core",
            on=_WHAT,
            case=spec.partition(":")[0],
            topology=spec,
            microseconds_per_delivery=round(cost_us[spec], 1),
            **result,
        )
    print_figure(
        "virtual_1000_gib", round(peak_mib / 1024, 2), "GiB at the peak of the largest run", on=_WHAT
    )
    growth = cost_us[LARGE[0]] / cost_us[SMALL]
    print_figure(
        "virtual_cost_growth",
        round(growth, 2),
        "seconds per delivered version at 1000 sites / at 10",
        on=f"{_WHAT}, exponential graphs",
        microseconds_at_1000=round(cost_us[LARGE[0]], 1),
        microseconds_at_10=round(cost_us[SMALL], 1),
    )


if __name__ == "__main__":
    if len(sys.argv) > 1:
        measure(sys.argv[1])
    else:
        main()
