"""`price`: what joining costs a site in work and time, and the loss of the model that it saves, at real nodes.

    python -m benchmarks price DATA JOB ... [SEED ...]

The jobs `text`, `scarce`, `long` and `codistilled` train the transformer of `versus_torchft`, and their DATA is a folder of
.txt or .txt.xz files. `photos` and `scarce-photos` train the network of examples/cifar10.py on photos of 16 pixels, and
their DATA is as for the benchmark `photos`. The seed is 0 by default. 1000 steps take about a minute of two cores.

Sites have `--average --wait`, except in `codistilled`. Each also trains alone, from the same start and on the same batches.

- The figure is the work: the rows that have gone through the model and its copies, against those alone. A training row
  counts three times.
- `time` is the processor time of the training thread up to the end of `finish()`, against that alone.
- `loss` is that of the saved model on test rows, and `lone_loss` that of the lone one.
- `training`, `teachers`, `validation`, `exchanges` and `waiting` are the shares of the time that the site itself reports.
"""

from __future__ import annotations

import itertools
import json
import statistics
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.cost.price_site import PARTS, PriceSite
from benchmarks.figure import print_figure
from benchmarks.learning import pretraining_job
from benchmarks.learning.photos import read_photos, resized
from benchmarks.sites.processes import ROOT, run_modules
from benchmarks.sites.site_pair import write_node_files
from p2pcodistill.assembly.state import read_state
from p2pcodistill.core.runfolder import EVENTS_FILE
from p2pcodistill.errors import UserError


@dataclass(frozen=True)
class Job:
    """Each site has `num_rows` to train on. A step takes 16 windows of text, or 32 photos."""

    num_rows: int
    is_text: bool = True
    num_steps: int = 1000
    num_sites: int = 2
    averages: bool = True

    @property
    def sizes(self) -> tuple[int, int, int]:
        """The rows of each of a site's `PARTS`."""
        return self.num_rows, 256 if self.is_text else 500, 1000

    @property
    def sites(self) -> list[str]:
        """Their names."""
        return [f"site{index}" for index in range(self.num_sites)]


JOBS = {
    "text": Job(16_000),
    "scarce": Job(920),
    "long": Job(64_000, num_steps=4000),
    "codistilled": Job(920, num_sites=3, averages=False),
    "photos": Job(6000, is_text=False),
    "scarce-photos": Job(2000, is_text=False),
}


def read_rows(source: str, *, is_text: bool) -> dict[str, Any]:
    """Windows of text that do not overlap, or photos with their labels; by the suffix of their names in a site's file."""
    if not is_text:
        data = read_photos(source)
        return {"": resized(data["train_x"], 16), "_labels": data["train_y"]}
    with tempfile.TemporaryDirectory() as folder:
        pretraining_job.write_pieces(Path(source), file := Path(folder, "pieces.npy"))
        pieces, length = np.load(file), pretraining_job.WINDOW_BYTES + 1
    return {"": pieces[:, : pieces.shape[1] // length * length].reshape(-1, length)}


def deal(folder: Path, rows: dict[str, Any], job: Job, seed: int) -> None:
    """Give each site a file with its rows, which nobody else has. Raises UserError if there are too few."""
    num_rows, num_needed = len(rows[""]), job.num_sites * sum(job.sizes)
    if num_rows < num_needed:
        raise UserError(f"the data have {num_rows:,} rows, and this job needs {num_needed:,}: give it more")
    hands = np.random.default_rng(seed).permutation(num_rows)[:num_needed].reshape(job.num_sites, -1)
    for index, (site, hand) in enumerate(zip(job.sites, hands, strict=True)):
        parts = zip(PARTS, np.split(hand, np.cumsum(job.sizes[:-1])), strict=True)
        arrays = {part + suffix: array[own] for part, own in parts for suffix, array in rows.items()}
        settings = {"num_steps": job.num_steps, "seed": seed, "batch_seed": 100 * seed + index}
        np.savez(folder / f"{site}.npz", **arrays, **settings)


def measure(folder: Path, job: Job) -> dict[str, list[float]]:
    """Train the sites in `folder` together, and then alone. Returns each figure for each site."""
    table = {"averaging_share": "auto", "wait_s": 600} if job.averages else {}
    write_node_files(
        folder, PriceSite.__module__, {"topology": "ring", "codistillation": table}, sites=job.sites
    )
    nodes = [["p2pcodistill", "node", str(folder / f"{site}.toml")] for site in job.sites]
    run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)})
    found = []
    for site in job.sites:
        lone = PriceSite(result := folder / f"{site}.json")
        figures = json.loads(result.read_text())
        figures["time"] = figures.pop("thread_s") / lone.train()["thread_s"]
        figures["lone_loss"] = lone.test()["loss"]
        found.append(figures | read_state(folder / site / EVENTS_FILE).time_shares)
    return {key: [round(each[key], 4) for each in found] for key in found[0]}


def main(arguments: list[str]) -> None:
    """Run the named jobs with each seed."""
    if not arguments:
        print_figure(
            "price", None, "", why="it needs DATA and a JOB: see benchmarks/cost/price.py", on="nothing"
        )
        return
    source, *words = arguments
    if unknown := [word for word in words if word not in JOBS and not word.isdecimal()]:
        raise UserError(f"{unknown[0]!r} is no seed, and none of {', '.join(JOBS)}")
    names, seeds = [word for word in words if word in JOBS], [int(word) for word in words if word.isdecimal()]
    if len(kinds := {JOBS[name].is_text for name in names}) != 1:
        raise UserError(f"after the data, name jobs that are all on text or all on photos: {', '.join(JOBS)}")
    rows = read_rows(source, is_text=kinds.pop())
    for seed, name in itertools.product(seeds or [0], names):
        job = JOBS[name]
        with tempfile.TemporaryDirectory() as folder:
            deal(Path(folder), rows, job, seed)
            each: dict[str, Any] = measure(Path(folder), job)
        on = f"{job.num_sites} real nodes, {job.num_steps} steps, {job.num_rows} rows a site"
        work = round(statistics.fmean(each["work"]), 4)
        print_figure("price", work, "of the work alone", on=on, case=f"{name} seed {seed}", **each)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
