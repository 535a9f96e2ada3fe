"""`architectures`: four speakers with a network each exchange predictions, or each train all networks and average them.

    python -m benchmarks architectures FOLDER [SEED ...]

FOLDER is that of `random_jobs`, of which this only needs the spoken digits. The seed draws the speakers, and moves each
architecture on by one site. The default is 0 to 3, so that each is once at each site. The sites run in virtual time.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.figure import print_figure
from benchmarks.kept_runs import KeptRuns, cpu_s
from benchmarks.learning.late_links import TABLES, site_names, train_together
from benchmarks.learning.random_draw import ARCHITECTURES, Hand, Job, deal
from benchmarks.learning.random_site import Site, network, train_alone
from benchmarks.work import TRAINING_PASSES
from examples.speakers import NUM_RECORDINGS
from p2pcodistill.core.topology.build import build_topology

JOB = Job("speakers", NUM_RECORDINGS, num_steps=420, max_held_out=50)
ARMS = ("alone", "codistilled", "averaged")


class _WithOwn(Site):
    """It trains its own network, and knows the definitions of its neighbours'."""

    def __init__(self, job: Job, hand: Hand, seed: int, index: int, join: Any = None) -> None:
        self._names, self._turn = site_names(len(job.num_rows)), seed
        self._name = self._names[index]
        super().__init__(job, hand, seed, index, join)

    def _build(self, shape: Sequence[int]) -> nn.Module:
        kinds = itertools.islice(itertools.cycle(ARCHITECTURES), self._turn, None)
        self._networks = {
            name: self.work.watch(network(self.job, next(kinds), shape)) for name in self._names
        }
        return self._networks[self._name]

    def _options(self) -> dict[str, Any]:
        teachers = build_topology(self.job.topology, self._names).teachers_of(self._name)
        return super()._options() | {"teacher_models": {name: self._networks[name] for name in teachers}}


class _WithAll(_WithOwn):
    """As in examples/architectures.py."""

    def _build(self, shape: Sequence[int]) -> nn.Module:
        super()._build(shape)
        return nn.ModuleDict(self._networks)

    def _options(self) -> dict[str, Any]:
        return super()._options() | {"teacher_models": {}, "outputs": "none"}

    def _predict(self, model: Any, inputs: Tensor) -> Any:
        return model[self._name](inputs)

    def _loss(self, inputs: Tensor, targets: Tensor) -> Any:
        return sum(self._criterion(each(inputs), targets) for each in self._networks.values())


def measure(job: Job, folder: Path, seed: int, arm: str) -> dict[str, Any]:
    """The test error of each site's own network, its work, its upload, and the processor time of all."""
    hands, kind = deal(job, folder, seed), _WithAll if arm == "averaged" else _WithOwn

    def make(index: int, join: Any = None) -> Site:
        return kind(job, hands[index], seed, index, join)

    make(0)  # the first one imports parts of the libraries, which takes seconds
    start_s = cpu_s()
    if arm == "alone":
        sites, sent = [train_alone(make(index)) for index in range(len(hands))], [0]
    else:
        sites, sent = train_together(make, len(hands), TABLES[arm], seed, job.topology)
    num_rows = (job.num_epochs * each for each in job.num_rows)
    work = [
        round(site.work.num_passes / (TRAINING_PASSES * each), 4)
        for site, each in zip(sites, num_rows, strict=True)
    ]
    errors = [round(fmean(site.errors()), 4) for site in sites]
    return {"own": errors, "work": work, "bytes": sent, "cpu_s": round(cpu_s() - start_s, 1)}


def main(arguments: list[str]) -> None:
    """Make the runs that have not been kept, and print all."""
    if not arguments or not Path(arguments[0]).is_dir() or not all(map(str.isdecimal, arguments[1:])):
        raise SystemExit(__doc__)
    torch.set_num_threads(1)
    folder = Path(arguments[0]).resolve()
    kept = KeptRuns("architectures", str(folder))
    for seed, arm in itertools.product([*map(int, arguments[1:])] or range(len(ARCHITECTURES)), ARMS):
        case = f"{arm} seed {seed}"
        each = kept.result(case, measure, JOB, folder, seed, arm)
        mean, unit = round(fmean(each["own"]), 4), "test error on the site's own speaker"
        print_figure("architectures", mean, unit, on=f"sites with {JOB.num_rows} rows", case=case, **each)


if __name__ == "__main__":
    main(sys.argv[1:])
