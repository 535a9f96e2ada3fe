"""`compression`: what the default frames save against checkpoints in fp16, and what that costs the saved model.

    python -m benchmarks compression text
    python -m benchmarks compression air DATA

`text` is the pair of the demo. `air` is that job of `natural_sites`, with its DATA. The sites run in virtual time with three
seeds, once only codistilling and once with `--average --wait`. With `fp16`, every checkpoint is a keyframe, which is still
packed without loss. Bytes are all that a site sends. The same command with the same code resumes.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from benchmarks.figure import print_figure
from benchmarks.kept_runs import KeptRuns
from benchmarks.learning import natural_arms, natural_jobs
from benchmarks.learning.late_links import TABLES
from benchmarks.sites.scenarios import simulate

SEEDS = (0, 1, 2)
WAYS = ("codistilled", "averaged")
FRAMES = {"fp16": {"delta": "off", "keyframe": "fp16"}, "default": {"delta": "adaptive", "keyframe": "fp16"}}


def on_text(tables: dict[str, Any], seed: int) -> dict[str, Any]:
    """The final loss, and a site's bytes."""
    found = simulate("pair.toml", "codistilled", seed, tables)
    return found | {"bytes": found["bytes"] / 2}


def on_air(data: str) -> Callable[[dict[str, Any], int], dict[str, Any]]:
    """The same for the stations in this folder, with 100 times their squared test error as the loss."""
    job = natural_jobs.JOBS["air"]
    sources = natural_jobs.read(job, data)

    def measure(tables: dict[str, Any], seed: int) -> dict[str, Any]:
        sites = natural_arms.in_virtual_time(job, natural_jobs.deal(job, sources, seed), seed, tables)
        loss, num_bytes = (fmean(site[key] for site in sites) for key in ("own", "bytes"))
        return {"loss": round(100 * loss, 2), "bytes": num_bytes}

    return measure


def main(arguments: list[str]) -> None:
    """Print a figure for each way and seed: how many times fewer bytes the default frames take."""
    if arguments != ["text"] and (len(arguments), arguments[:1]) != (2, ["air"]):
        raise SystemExit(__doc__)
    torch.set_num_threads(1)
    job, *data = arguments
    measure = on_air(*data) if data else on_text
    kept = KeptRuns("compression", str([job, *(Path(each).resolve() for each in data)]))
    for seed, way in itertools.product(SEEDS, WAYS):
        case = f"{job}-{way} seed {seed}"
        found = {
            name: kept.result(f"{case} {name}", measure, TABLES[way] | {"frames": frames}, seed)
            for name, frames in FRAMES.items()
        }
        ratio = round(found["fp16"]["bytes"] / found["default"]["bytes"], 2)
        rise = round(found["default"]["loss"] / found["fp16"]["loss"] - 1, 4)
        unit = "bytes with fp16 / with the default frames"
        print_figure("compression", ratio, unit, on="virtual time", case=case, rise=rise, **found)


if __name__ == "__main__":
    main(sys.argv[1:])
