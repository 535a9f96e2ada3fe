"""`idle_core_ratio`: processor time of idle nodes: eight on a ring, connected, with no exchange in progress.

The figure is the largest share of a core that any node process takes, over half a minute. Workers are not counted.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.figure import print_figure
from benchmarks.sites.bulk import events_of, wait_for
from benchmarks.sites.site_pair import SITES, running_nodes, write_node_files

NUM_SITES = 8
DURATION_S = 30.0
_SETTLE_S = 5.0


def main() -> None:
    """Measure and print the figure."""
    sites = (*SITES, *(f"site-{index}" for index in range(NUM_SITES - len(SITES))))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_node_files(folder, "benchmarks.sites.bulk", {"topology": "ring"}, sites=sites)
        with running_nodes(folder, sites) as nodes:
            for site in sites:
                wait_for((folder / f"{site}-joined").exists, f"the worker of {site} has joined")
                wait_for(
                    lambda s=site: len(events_of(folder / s, "peer-connected")) >= 2, f"{site} has peers"
                )
            time.sleep(_SETTLE_S)
            processes = [psutil.Process(node.pid) for node in nodes.values()]
            before_s = [_cpu_s(process) for process in processes]
            time.sleep(DURATION_S)
            ratios = [
                (_cpu_s(process) - s) / DURATION_S for process, s in zip(processes, before_s, strict=True)
            ]
    value = round(max(ratios), 4)
    print_figure(
        "idle_core_ratio",
        value,
        "of a core, the busiest node",
        on=f"{NUM_SITES} nodes on a ring on loopback, {DURATION_S:g} s",
        ratios=[round(ratio, 4) for ratio in ratios],
    )


def _cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)


if __name__ == "__main__":
    main()
