"""`natural_sites`: unequal sites, each with a source of its own, train by epochs in our ways and with a server.

    python -m benchmarks natural_sites JOB DATA [ARM ...] [SEED ...] [nodes]

| JOB | DATA |
|---|---|
| speakers | the word `download`, or what examples/speakers.py reads |
| air | the unpacked Beijing Multi-Site Air Quality data, https://archive.ics.uci.edu/dataset/501 |
| office | Office-Caltech10 as SOURCE/CLASS/*.jpg, with the sources amazon, webcam, dslr and caltech |
| reviews | the unpacked Sentiment Labelled Sentences, https://archive.ics.uci.edu/dataset/331 |

By default, all `ARMS` run with the seeds 0, 1 and 2. The arm `flower` only runs if it is named, after `make bench-peers`.
Our ways run in virtual time, or at real nodes with the word `nodes`. `reviews` always uses nodes, as the `Trainer` has a
loop of its own. Each finished run is kept in runs/natural_sites/, so the same command with the same code resumes.
The arm `averaged` also tests the consensus model. With `--store`, the stored figures of all other arms and seeds stay.
"""

from __future__ import annotations

import functools
import gc
import itertools
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks.figure import print_figure
from benchmarks.kept_runs import KeptRuns, cpu_s
from benchmarks.learning import natural_arms as arms
from benchmarks.learning.late_links import TABLES
from benchmarks.learning.natural_jobs import JOBS, Hand, Job, deal, make_learner, read
from benchmarks.sites.processes import FLOWER

ARMS = ("alone", *TABLES, "fedavg", "tuned", "best_server", "equal_server", "pooled")


def measure(job: Job, hands: Sequence[Hand], seed: int, arm: str, *, at_nodes: bool) -> dict[str, Any]:
    """The figures of each site, and the processor time of all, with the start of any processes."""
    make_learner(job, hands[0], seed, 0)  # the first one imports parts of the libraries, which takes seconds
    start_s = cpu_s()
    if arm in ("alone", "pooled"):
        sites = getattr(arms, arm)(job, hands, seed)
    elif arm == "flower" or (arm in TABLES and at_nodes):
        sites = arms.in_processes(job, hands, seed, arm)
    elif arm in TABLES:
        sites = arms.in_virtual_time(job, hands, seed, TABLES[arm])
    else:
        sites = arms.with_server(job, hands, seed, arm)
    each = {key: [round(site[key], 4) for site in sites] for key in sites[0] if key != "lag_steps"}
    return each | {"cpu_s": round(cpu_s() - start_s, 1)}


def main(arguments: list[str]) -> None:
    """Make the named runs that have not been kept, and print all."""
    if len(arguments) < 2 or arguments[0] not in JOBS:
        raise SystemExit(__doc__)
    job, data, words = JOBS[arguments[0]], arguments[1], arguments[2:]
    known = (*ARMS, "flower")
    if unknown := [word for word in words if word not in (*known, "nodes") and not word.isdecimal()]:
        raise SystemExit(f"{unknown[0]!r} is no seed, and none of {', '.join(known)} and nodes")
    if "flower" in words and not FLOWER.exists():
        raise SystemExit("Flower is missing: name the other arms, or run make bench-peers")
    torch.set_num_threads(1)
    seeds = [int(word) for word in words if word.isdecimal()] or [0, 1, 2]
    sources = functools.cache(lambda: read(job, data))
    kept = KeptRuns("natural_sites", f"{job} {Path(data).resolve()}")

    def run(seed: int, arm: str, at_nodes: bool) -> dict[str, Any]:
        return measure(job, deal(job, sources(), seed), seed, arm, at_nodes=at_nodes)

    for seed, arm in itertools.product(seeds, [word for word in words if word in known] or ARMS):
        at_nodes = arm in TABLES and ("nodes" in words or job.name == "reviews")
        case = f"{job.name}-{arm}{'-nodes' * at_nodes} seed {seed}"
        each = kept.result(case, run, seed, arm, at_nodes)
        mean, unit = round(statistics.fmean(each["own"]), 4), "test error on the site's own source"
        print_figure("natural_sites", mean, unit, on=f"sites with {job.num_rows} rows", case=case, **each)


if __name__ == "__main__":
    gc.freeze()  # or else each full collection walks all that PyTorch has imported
    main(sys.argv[1:])
