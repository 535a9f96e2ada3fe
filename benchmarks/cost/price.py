"""`price`: what each way costs a site in work and time, and the loss of the model that it saves, at real nodes.

    python -m benchmarks price DATA JOB ... [WAY ...] [SEED ...] [search]

The jobs `text`, `scarce`, `long` and `three` train the transformer of `versus_torchft`, and their DATA is a folder of
.txt or .txt.xz files. `photos` trains the network of examples/cifar10.py on photos of 16 pixels, and its DATA is as for
the benchmark `photos`. The seed is 0 by default. A way takes about a minute of one core for 1000 steps.

The sites train in the named ways, or else in all of the job's, with an upload of 10 Mbit/s. Each also trains `alone`, from
the same start and on the same batches, and alone for `longer`: for as many steps as give it the work of the dearest way.
All take the learning rate that suits a lone site. With the word `search`, a lone site only tries that rate, half of it
and twice it, and gives its validation loss as the figure `price_tried`.
The weight decay is 0.1, except in `scarce`. There, every arm tries three with the first seed, and keeps the one with the
lowest mean validation loss for all seeds. The field `decay` gives it, and `tried` has those losses.

- The figure is the work: the rows that have gone through the model and its copies, against those alone. A training row
  counts three times.
- `time` is the processor time of the training thread up to the end of `finish()`, against that alone.
- `loss` is that of the saved model on test rows, and `gain` the share by which it is below the loss alone.
- `training`, `teachers`, `validation`, `exchanges` and `waiting` are the shares of the time that the site itself reports.
"""

from __future__ import annotations

import itertools
import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, TypeAlias

import numpy as np

from benchmarks.cost.price_site import PARTS, PriceSite
from benchmarks.figure import print_figure
from benchmarks.learning import pretraining_job
from benchmarks.learning.late_links import LINK
from benchmarks.learning.photos import read_photos, resized
from benchmarks.sites.processes import ROOT, run_modules
from benchmarks.sites.site_pair import write_node_files
from p2pcodistill.assembly.state import read_state
from p2pcodistill.core.runfolder import EVENTS_FILE
from p2pcodistill.errors import UserError

WAYS = {
    "codistilled": "--wait 600",
    "averaged": "--average --wait 600",
    "global": "--outer-optimizer orthogonal --wait 600",
}
"""The flags of the nodes."""

Sites: TypeAlias = list[dict[str, float]]


@dataclass(frozen=True)
class Job:
    """Each site has `num_rows` to train on. A step takes 16 windows of text, or 32 photos."""

    num_rows: int
    rate: float
    is_text: bool = True
    num_steps: int = 1000
    num_sites: int = 2
    ways: tuple[str, ...] = (*WAYS,)
    decay: float = 0.1
    other_decays: tuple[float, ...] = ()
    """Further weight decays that every arm tries."""

    @property
    def sizes(self) -> tuple[int, int, int]:
        """The rows of each of a site's `PARTS`."""
        return self.num_rows, 256 if self.is_text else 500, 1000

    @property
    def sites(self) -> list[str]:
        """Their names."""
        return [f"site{index}" for index in range(self.num_sites)]


JOBS = {
    "text": Job(16_000, 0.004),
    "scarce": Job(920, 0.008, other_decays=(0.3, 0.9)),
    "photos": Job(2000, 0.016, is_text=False),
    "long": Job(64_000, 0.004, num_steps=4000, ways=("averaged",)),
    "three": Job(920, 0.008, num_sites=3, ways=("codistilled",)),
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


def deal(folder: Path, rows: dict[str, Any], job: Job, seed: int) -> list[Path]:
    """Give each site a file with its rows, which nobody else has. Returns where they are to leave their results.

    Raises UserError if there are too few rows."""
    num_rows, num_needed = len(rows[""]), job.num_sites * sum(job.sizes)
    if num_rows < num_needed:
        raise UserError(f"the data have {num_rows:,} rows, and this job needs {num_needed:,}: give it more")
    hands = np.random.default_rng(seed).permutation(num_rows)[:num_needed].reshape(job.num_sites, -1)
    for index, (site, hand) in enumerate(zip(job.sites, hands, strict=True)):
        parts = zip(PARTS, np.split(hand, np.cumsum(job.sizes[:-1])), strict=True)
        arrays = {part + suffix: array[own] for part, own in parts for suffix, array in rows.items()}
        settings = {"num_steps": job.num_steps, "rate": job.rate, "decay": job.decay, "seed": seed}
        np.savez(folder / f"{site}.npz", **arrays, **settings, batch_seed=100 * seed + index)
    return [folder / f"{site}.json" for site in job.sites]


def alone(rows: dict[str, Any], job: Job, seed: int) -> Sites:
    """Each site trains without a node."""
    with tempfile.TemporaryDirectory() as folder:
        return [site.train() | site.test() for site in map(PriceSite, deal(Path(folder), rows, job, seed))]


def together(rows: dict[str, Any], job: Job, seed: int, way: str) -> Sites:
    """The sites train at nodes on a ring."""
    settings = {"topology": "ring", "max_upload_mbit": LINK.bandwidth_mbit}
    with tempfile.TemporaryDirectory() as name:
        results = deal(folder := Path(name), rows, job, seed)
        write_node_files(folder, PriceSite.__module__, settings, sites=job.sites)
        nodes = [
            ["p2pcodistill", "node", f"{each.with_suffix('.toml')}", *WAYS[way].split()] for each in results
        ]
        run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)})
        return [
            json.loads(each.read_text()) | read_state(folder / each.stem / EVENTS_FILE).time_shares
            for each in results
        ]


def _against(sites: Sites, lone: Sites) -> dict[str, Any]:
    found = [
        site
        | {
            "work": site["passes"] / own["passes"],
            "time": site["thread_s"] / own["thread_s"],
            "gain": 1 - site["loss"] / own["loss"],
        }
        for site, own in zip(sites, lone, strict=True)
    ]
    return {key: [round(each[key], 4) for each in found] for key in found[0]}


def measure(
    rows: dict[str, Any], job: Job, seed: int, chosen: dict[str, float]
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Each arm's name, and each of its figures for each site. An arm that has not `chosen` its weight decay yet does so."""

    def best(arm: str, job: Job, train: Callable[..., Sites]) -> tuple[Sites, dict[str, Any]]:
        decays = [chosen[arm]] if arm in chosen else [job.decay, *job.other_decays]
        runs = {decay: train(rows, replace(job, decay=decay), seed) for decay in decays}
        losses = {decay: fmean(site["val_loss"] for site in sites) for decay, sites in runs.items()}
        chosen[arm] = min(losses, key=losses.__getitem__)
        tried = {f"{decay:g}": round(loss, 4) for decay, loss in losses.items()}
        return runs[chosen[arm]], {"decay": chosen[arm], "tried": tried}

    (lone, search), most_work = best("alone", job, alone), 1.0
    yield "alone", _against(lone, lone) | search
    for way in job.ways:
        sites, search = best(way, job, partial(together, way=way))
        yield way, (each := _against(sites, lone) | search)
        most_work = max(most_work, fmean(each["work"]))
    sites, search = best("longer", replace(job, num_steps=round(most_work * job.num_steps)), alone)
    yield "longer", _against(sites, lone) | search


def _search(rows: dict[str, Any], name: str, seed: int) -> None:
    for rate in (JOBS[name].rate * factor for factor in (0.5, 1, 2)):
        (site,) = alone(rows, replace(JOBS[name], rate=rate, num_sites=1), seed)
        loss, case = round(site["val_loss"], 4), f"{name}-{rate:g} seed {seed}"
        print_figure("price_tried", loss, "validation loss", on="a lone site", case=case)


def main(arguments: list[str]) -> None:
    """Run the named jobs with each seed."""
    if not arguments:
        print_figure(
            "price", None, "", why="it needs DATA and a JOB: see benchmarks/cost/price.py", on="nothing"
        )
        return
    source, *words = arguments
    if unknown := [word for word in words if word not in (*JOBS, *WAYS, "search") and not word.isdecimal()]:
        raise UserError(f"{unknown[0]!r} is no seed, and none of {', '.join((*JOBS, *WAYS))} and search")
    names, seeds = [word for word in words if word in JOBS], [int(word) for word in words if word.isdecimal()]
    if len(kinds := {JOBS[name].is_text for name in names}) != 1:
        raise UserError(f"after the data, name jobs that are all on text or all on photos: {', '.join(JOBS)}")
    rows = read_rows(source, is_text=kinds.pop())
    chosen: dict[str, dict[str, float]] = {name: {} for name in names}
    for seed, name in itertools.product(seeds or [0], names):
        if "search" in words:
            _search(rows, name, seed)
            continue
        job = replace(JOBS[name], ways=tuple(word for word in words if word in WAYS) or JOBS[name].ways)
        on = f"{job.num_sites} sites, {job.num_steps} steps at a rate of {job.rate:g}, {job.num_rows} rows a site"
        for arm, each in measure(rows, job, seed, chosen[name]):
            work, case = round(fmean(each["work"]), 4), f"{name}-{arm} seed {seed}"
            print_figure("price", work, "of the work alone", on=on, case=case, **each)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
