"""`rehearsal`: the time and the host memory of each phase of a large job, at two real nodes.

    python -m benchmarks rehearsal [MILLIONS]      # by default 200, which takes 19 GB; and a tenth of that

One site has two DDP ranks, and the other a single rank. With `--average --wait --cross-site`, they join, make a common
start and four exchanges, finish, test each other's models, and load their results. Nearly all weights are ballast, which
takes a random step before each exchange. So the sites stand in for ones with GPUs: their steps cost nothing, and sleep until
the exchange is complete. `make gpu-check` runs the same on GPUs, to see that it works.

Times of phases are wall times, with both sites on one machine. `cross-site` is the part of `finish()` from its first call
of `test`. Memory is the anonymous memory of a site's node and ranks together, read every 20 ms, less that before `join`,
when the weights and their gradients exist. Without a GPU, it includes the copies that would be the device's.

The cost of an exchange is processor time, in *passes*: one pass casts as many weights from float32 to float16. It is the
mean of the four exchanges, less what steps take without one. The *stall* is the part of the slowest rank's training thread.
About every fifth exchange also renews the chain of frames, which here usually falls into `finish`.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import tomli_w
import torch

from benchmarks.figure import print_figure
from benchmarks.large_models.echo_exchange import anonymous_bytes
from benchmarks.sites.site_pair import SITES, running_nodes, write_node_files
from p2pcodistill.core.telemetry.log import EventTail

INTERVAL_STEPS, NUM_EXCHANGES = 40, 4
SETTINGS_FILE = "rehearsal.json"
NUM_RANKS = dict(zip(SITES, (2, 1), strict=True))
_PHASES = {
    "join": ("join", "start"),
    "start": ("start", "exchange 1"),
    "exchanges": ("exchange 1", "finish"),
    "finish": ("finish", "cross-site"),
    "cross-site": ("cross-site", "load_weights"),
    "load_weights": ("load_weights", "end"),
}
"""The marks between which each lies."""
_SAMPLE_S, _PATIENCE_S = 0.02, 3600.0
_SETTINGS = {
    "cross_site": True,
    "linger_s": 1.0,
    "codistillation": {
        "averaging_share": "auto",
        "wait_s": _PATIENCE_S,
        "final_average_wait_s": _PATIENCE_S,
        "exchange_interval_steps": INTERVAL_STEPS,
        "agreement_interval_steps": 1,
        "shares_initial_weights": True,
    },
}


@dataclass(frozen=True, slots=True)
class SiteCost:
    """What one site has taken. Memory is in bytes a weight, and the rest is for one exchange."""

    phases_s: dict[str, float]
    peaks: dict[str, float]
    estimate: float
    """The peak that `join` expects."""
    processor_s: float
    stall_s: float
    bits: float
    """Of the median exchange's frames, for each weight."""


def measure(num_weights: int, num_gpus: int = 0, *, limit_s: float = _PATIENCE_S) -> dict[str, SiteCost]:
    """Rehearse once. Raises RuntimeError if a site fails, leaves out a mean or a test, or if its ranks differ."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_node_files(folder, "benchmarks.large_models.rehearsal_site", _SETTINGS)
        for site, num_ranks in NUM_RANKS.items():
            table = tomllib.loads((file := folder / f"{site}.toml").read_text())
            table["group"]["num_ranks"] = num_ranks
            file.write_text(tomli_w.dumps(table))
        with running_nodes(folder) as nodes:
            pids = {site: node.pid for site, node in nodes.items()}
            settings = {"num_weights": num_weights, "num_gpus": num_gpus, "nodes": pids}
            (folder / SETTINGS_FILE).write_text(json.dumps(settings))
            samples = _watch(folder, nodes, limit_s)
        return {site: _cost_of(folder, site, samples[site]) for site in SITES}


def _watch(
    folder: Path, nodes: Mapping[str, subprocess.Popen[bytes]], limit_s: float
) -> dict[str, list[tuple[float, int]]]:
    """The memory of each site over time, until its node has ended."""
    samples: dict[str, list[tuple[float, int]]] = {site: [] for site in nodes}
    pids: dict[str, list[int]] = {}
    deadline_s = time.monotonic() + limit_s
    while any(node.poll() is None for node in nodes.values()):
        for site, node in nodes.items():
            if node.returncode or time.monotonic() > deadline_s:
                raise RuntimeError(f"{site} failed or hung:\n{(folder / f'{site}.log').read_text()[-3000:]}")
            if not (folder / f"start.{site}").exists():  # by then, it has all its processes
                with contextlib.suppress(psutil.NoSuchProcess):
                    pids[site] = [node.pid, *(each.pid for each in psutil.Process(node.pid).children(True))]
            samples[site].append((time.time(), sum(map(anonymous_bytes, pids.get(site, ())))))
        time.sleep(_SAMPLE_S)
    return samples


def _cost_of(folder: Path, site: str, samples: Sequence[tuple[float, int]]) -> SiteCost:
    ranks = [json.loads(file.read_text()) for file in sorted(folder.glob(f"{site}-*.json"))]
    events = [*EventTail(folder / site / "events.jsonl").read()]

    def named(name: str) -> list[Any]:
        return [each for each in events if each["event"] == name]

    steps = range(INTERVAL_STEPS, (NUM_EXCHANGES + 1) * INTERVAL_STEPS)
    num_means = sum(each["step"] in steps for each in named("weights-averaged"))
    num_tests, num_alike = len(named("model-tested")), sum(each["sums"] == ranks[0]["sums"] for each in ranks)
    if (num_means, num_tests, num_alike) != (NUM_EXCHANGES, len(SITES) + 1, NUM_RANKS[site]):
        raise RuntimeError(
            f"{site} took {num_means} means, tested {num_tests} models, and ended with {num_alike} equal ranks:\n"
            + (folder / f"{site}.log").read_text()[-3000:]
        )
    began, num_weights = ranks[0]["began"], ranks[0]["num_weights"]

    def held(since_s: float, until_s: float) -> list[int]:
        """With the last sample before, since a phase may be shorter than the time between two."""
        earlier = [num_bytes for at_s, num_bytes in samples if at_s <= since_s]
        return [earlier[-1], *(num_bytes for at_s, num_bytes in samples if since_s < at_s <= until_s)]

    def beyond_idle_s(rank: Mapping[str, Any]) -> float:
        times_s = [rank["steps"][step - 1] for step in steps]
        return float(sum(times_s) - statistics.median(times_s) * len(times_s))

    before_bytes = held(began["join"], began["join"])[0]
    stalls_s = [beyond_idle_s(rank) for rank in ranks]
    others_s = sum(rank["others_s"][-1] - rank["others_s"][0] for rank in ranks)
    node_s = ranks[0]["node_s"][-1] - ranks[0]["node_s"][0]
    edges_s = [began[f"exchange {number + 1}"] for number in range(NUM_EXCHANGES)] + [began["finish"]]
    sizes_bytes = [
        sum(
            each["num_bytes"] for each in named("frame-published") if since_s <= each["time_unix_s"] < until_s
        )
        for since_s, until_s in itertools.pairwise(edges_s)
    ]
    return SiteCost(
        phases_s={phase: began[end] - began[start] for phase, (start, end) in _PHASES.items()},
        peaks={
            phase: (max(held(began[start], began[end])) - before_bytes) / num_weights
            for phase, (start, end) in _PHASES.items()
        },
        estimate=ranks[0]["estimate_bytes"] / num_weights,
        processor_s=(sum(stalls_s) + others_s + node_s) / NUM_EXCHANGES,
        stall_s=max(stalls_s) / NUM_EXCHANGES,
        bits=8 * statistics.median(sizes_bytes) / num_weights,
    )


def _pass_s(num_weights: int) -> float:
    """The processor time of one pass, into memory that exists."""
    torch.set_num_threads(1)
    weights, halves = torch.ones(num_weights), torch.ones(num_weights, dtype=torch.float16)
    times_s = []
    for _ in range(9):
        start_s = time.thread_time()
        halves.copy_(weights)
        times_s.append(time.thread_time() - start_s)
    return statistics.median(times_s)


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    (largest,) = [*map(float, arguments)] or [200.0]
    for size, millions in (("small", largest / 10), ("large", largest)):
        num_weights, on = round(millions * 1e6), f"{millions:g} million weights"
        pass_s, costs = _pass_s(num_weights), measure(num_weights)
        print_figure("rehearsal_weights", millions, "million", on=on, case=size)
        ddp, single = (costs[site] for site in SITES)
        for phase in _PHASES:
            peaks = {"ddp_bytes": round(ddp.peaks[phase], 1), "single_bytes": round(single.peaks[phase], 1)}
            phase_s = round(max(ddp.phases_s[phase], single.phases_s[phase]), 2)
            print_figure("rehearsal_phase", phase_s, "s", on=on, case=f"{size} {phase}", **peaks)
        for kind, cost in (("ddp", ddp), ("single", single)):
            peak, case = max(cost.peaks.values()), f"{size} {kind}"
            estimated = {"estimate": round(cost.estimate, 1), "ratio": round(cost.estimate / peak, 2)}
            print_figure("rehearsal_peak", round(peak, 1), "bytes a weight", on=on, case=case, **estimated)
            print_figure(
                "rehearsal_exchange",
                round(cost.processor_s / pass_s, 1),
                "passes",
                on=on,
                case=case,
                stall=round(cost.stall_s / pass_s, 1),
                ns_a_weight=round(1e9 * cost.processor_s / num_weights, 1),
                bits=round(cost.bits, 2),
            )


if __name__ == "__main__":
    main(sys.argv[1:])
