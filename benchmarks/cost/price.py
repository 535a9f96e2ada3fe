"""`price`: what each training mode costs a site, and what it gains over a tuned local-only baseline, at real nodes.

    python -m benchmarks price DATA JOB ... [SEED ...]

The jobs `text`, `scarce`, `long` and `three` train the transformer of `versus_torchft`, and their DATA is a folder of
.txt or .txt.xz files. `photos`, `long-photos` and `two-networks` train on photos of 16 pixels, and their DATA is as for
the benchmark `photos`. The seed is 0 by default. Finished runs are kept in runs/, and commands may run side by side.

The sites train in each of the job's modes, with an upload of 10 Mbit/s, and as the `baseline`: alone, from the same start
and on the same batches. With seed 0, each of these arms tries the job's whole grid of learning rates and weight decays.
With its best pair, the baseline also tries as many steps as give it the compute of the most expensive mode, and twice the
job's steps. Each arm keeps the `rate`, `decay` and `num_steps` with the lowest mean validation loss for all seeds.
`price_tried` gives all these losses.

- The figure is the compute: the rows that have gone through the model and its copies, against those of a lone site in the
  job's steps. A training row counts three times.
- `time` is the processor time of the training thread up to the end of `finish()`, against the baseline's for equal steps.
- `loss` and `accuracy` are those of the saved model on test rows, and `gain` is the share by which the loss is below the
  baseline's.
- `training`, `teachers`, `validation`, `exchanges` and `waiting` are the shares of the time that the site itself reports.
"""

from __future__ import annotations

import itertools
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.cost.price_site import PARTS, PriceSite
from benchmarks.figure import print_figure
from benchmarks.kept_runs import KeptRuns
from benchmarks.learning import pretraining_job
from benchmarks.learning.late_links import LINK, site_names
from benchmarks.learning.photos import read_photos, resized
from benchmarks.sites.processes import ROOT, run_modules
from benchmarks.sites.site_pair import write_node_files
from p2pcodistill.assembly.state import read_state
from p2pcodistill.core.runfolder import EVENTS_FILE
from p2pcodistill.errors import UserError

MODES = {
    "codistilled": "--wait 600",
    "averaged": "--average --wait 600",
    "global": "--outer-optimizer orthogonal --wait 600",
}
"""The flags of the nodes."""
BASELINE = "baseline"
SEARCH_SEED = 0

type Sites = list[dict[str, float]]


@dataclass(frozen=True)
class Setting:
    """What the search chooses for all sites of an arm."""

    rate: float
    decay: float
    num_steps: int

    def __str__(self) -> str:
        return f"rate {self.rate:g} decay {self.decay:g} steps {self.num_steps}"


@dataclass(frozen=True)
class Job:
    """Each site has one of the `networks`, and `num_rows` to train on. A step takes 16 windows of text, or 32 photos."""

    num_rows: int
    rates: tuple[float, ...]
    decays: tuple[float, ...]
    networks: tuple[str, ...] = ("transformer", "transformer")
    num_steps: int = 1000
    modes: tuple[str, ...] = (*MODES,)

    @property
    def is_text(self) -> bool:
        """Or else its rows are photos."""
        return "transformer" in self.networks

    @property
    def sizes(self) -> tuple[int, int, int]:
        """The rows of each of a site's `PARTS`."""
        return self.num_rows, 256 if self.is_text else 500, 1000

    @property
    def sites(self) -> list[str]:
        """Their names."""
        return site_names(len(self.networks))

    @property
    def grid(self) -> list[Setting]:
        """What every arm tries."""
        return [Setting(*pair, self.num_steps) for pair in itertools.product(self.rates, self.decays)]


_PHOTOS = Job(2000, (0.01, 0.02), (0.1, 0.3), ("cifar10", "cifar10"))
JOBS = {
    "text": Job(16_000, (0.004, 0.008), (0.1, 0.3)),
    "scarce": Job(920, (0.004, 0.008), (0.3, 0.9)),
    "photos": _PHOTOS,
    "long-photos": replace(_PHOTOS, num_steps=3000),
    "two-networks": replace(_PHOTOS, networks=("cifar10", "lenet"), num_steps=3000, modes=("codistilled",)),
    "long": Job(64_000, (0.004,), (0.1,), num_steps=4000, modes=("averaged",)),
    "three": Job(920, (0.008,), (0.1,), ("transformer",) * 3, modes=("codistilled",)),
}
"""The last two only show how the cost changes with the steps and with the neighbours, so they have no grid."""


def read_rows(source: str, *, is_text: bool) -> dict[str, Any]:
    """Windows of text that do not overlap, or photos with their labels; by the suffix of their names in a site's file."""
    if not is_text:
        data = read_photos(source)
        return {"": resized(data["train_x"], 16), "_labels": data["train_y"]}
    with tempfile.TemporaryDirectory() as folder:
        pretraining_job.write_pieces(Path(source), file := Path(folder, "pieces.npy"))
        pieces, length = np.load(file), pretraining_job.WINDOW_BYTES + 1
    return {"": pieces[:, : pieces.shape[1] // length * length].reshape(-1, length)}


def deal(folder: Path, rows: dict[str, Any], job: Job, setting: Setting, seed: int) -> list[Path]:
    """Give each site a file with its rows, which nobody else has. Returns where they are to leave their results.

    Raises UserError if there are too few rows."""
    num_rows, num_needed = len(rows[""]), len(job.sites) * sum(job.sizes)
    if num_rows < num_needed:
        raise UserError(f"the data have {num_rows:,} rows, and this job needs {num_needed:,}: give it more")
    hands = np.random.default_rng(seed).permutation(num_rows)[:num_needed].reshape(len(job.sites), -1)
    settings: dict[str, Any] = asdict(setting) | {"seed": seed, "sites": job.sites, "networks": job.networks}
    for index, (site, hand) in enumerate(zip(job.sites, hands, strict=True)):
        parts = zip(PARTS, np.split(hand, np.cumsum(job.sizes[:-1])), strict=True)
        arrays = {part + suffix: array[own] for part, own in parts for suffix, array in rows.items()}
        np.savez(folder / f"{site}.npz", **arrays, **settings, batch_seed=100 * seed + index)
    return [folder / f"{site}.json" for site in job.sites]


def alone(rows: dict[str, Any], job: Job, setting: Setting, seed: int, index: int) -> dict[str, float]:
    """The site with this `index` trains without a node."""
    with tempfile.TemporaryDirectory() as folder:
        site = PriceSite(deal(Path(folder), rows, job, setting, seed)[index])
    return site.train() | site.test()


def together(rows: dict[str, Any], job: Job, setting: Setting, seed: int, mode: str) -> dict[str, Any]:
    """The sites train at nodes on a ring. Returns the figures of each by its name."""
    settings = {"topology": "ring", "max_upload_mbit": LINK.bandwidth_mbit}
    with tempfile.TemporaryDirectory() as name:
        results = deal(folder := Path(name), rows, job, setting, seed)
        write_node_files(folder, PriceSite.__module__, settings, sites=job.sites)
        nodes = [
            ["p2pcodistill", "node", f"{each.with_suffix('.toml')}", *MODES[mode].split()] for each in results
        ]
        run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)})
        return {
            each.stem: json.loads(each.read_text()) | read_state(folder / each.stem / EVENTS_FILE).time_shares
            for each in results
        }


@dataclass(frozen=True)
class Comparison:
    """The arms of a `job`. No run is made twice: seed 0 takes the search's, and jobs share their equal lone sites."""

    rows: dict[str, Any]
    job: Job
    kept: KeptRuns

    def run(self, arm: str, setting: Setting, seed: int) -> Sites:
        """The figures of each site. `work` is its compute against that of a lone site in the job's steps."""
        job, arguments = self.job, (self.rows, self.job, setting, seed)
        case = f"rows {job.num_rows} {setting} seed {seed}"
        if arm == BASELINE:
            sites = [
                self.kept.result(f"site{index} {network} {case}", alone, *arguments, index)
                for index, network in enumerate(job.networks)
            ]
        else:
            name = f"{arm} {' '.join(job.networks)} {case}"
            sites = [*self.kept.result(name, together, *arguments, arm).values()]
        return [site | {"work": site["work"] * setting.num_steps / job.num_steps} for site in sites]

    def search(self) -> dict[str, dict[Setting, float]]:
        """The mean validation loss of each setting that each arm has tried."""

        def mean(figure: str, arm: str, setting: Setting) -> float:
            return fmean(site[figure] for site in self.run(arm, setting, SEARCH_SEED))

        arms = (BASELINE, *self.job.modes)
        tried = {arm: {setting: mean("val_loss", arm, setting) for setting in self.job.grid} for arm in arms}
        most_work = max(mean("work", mode, best_of(tried[mode])) for mode in self.job.modes)
        best = best_of(tried[BASELINE])
        for factor in (most_work, 2):
            longer = replace(best, num_steps=round(factor * self.job.num_steps))
            tried[BASELINE][longer] = mean("val_loss", BASELINE, longer)
        return tried

    def measure(self, chosen: dict[str, Setting], seed: int) -> Iterator[tuple[str, dict[str, Any]]]:
        """Each arm's name, with its `chosen` setting and each of its figures for each site."""
        baseline = self.run(BASELINE, chosen[BASELINE], seed)
        for arm, setting in chosen.items():
            sites = [
                site
                | {
                    "time": site["thread_s"] / (lone["thread_s"] / lone["work"]),
                    "gain": 1 - site["loss"] / lone["loss"],
                }
                for site, lone in zip(self.run(arm, setting, seed), baseline, strict=True)
            ]
            yield arm, asdict(setting) | {key: [round(site[key], 4) for site in sites] for key in sites[0]}


def best_of(losses: dict[Setting, float]) -> Setting:
    """The one with the lowest loss. A run that has diverged comes last."""
    return min(losses, key=lambda setting: (np.isnan(losses[setting]), losses[setting]))


def report(name: str, comparison: Comparison, seeds: list[int]) -> None:
    """Print the search of the job with this `name`, and then its figures with each seed."""
    job, tried = comparison.job, comparison.search()
    on = f"{len(job.sites)} sites with {job.num_rows} rows each"
    for arm, losses in tried.items():
        each = {str(setting): round(loss, 4) for setting, loss in losses.items()}
        lowest = each[str(best_of(losses))]
        print_figure("price_tried", lowest, "validation loss", on=on, case=f"{name}-{arm}", tried=each)
    chosen = {arm: best_of(losses) for arm, losses in tried.items()}
    for seed in seeds:
        for arm, figures in comparison.measure(chosen, seed):
            work, case = round(fmean(figures["work"]), 4), f"{name}-{arm} seed {seed}"
            print_figure("price", work, "of the work alone", on=on, case=case, **figures)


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
    rows, kept = read_rows(source, is_text=kinds.pop()), KeptRuns("price", str(Path(source).resolve()))
    for name in names:
        report(name, Comparison(rows, JOBS[name], kept), seeds or [SEARCH_SEED])


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
