"""`random_jobs`: how often a site ends worse with `--wait` than alone, in ordinary jobs that seeds draw.

    python -m benchmarks random_jobs FOLDER FAMILY FIRST_SEED END_SEED

FOLDER holds the data of the benchmarks `natural_sites` and `photos`, under names that begin with `free-spoken-digit`,
`PRSA_Data`, `sent` and `cifar`. `random_draw.py` describes the families. Our sites run in virtual time.

Each arm is compared with the same lone run. `reseeded` trains alone once more, which shows what chance does. `tuned` is
the best simple server of `natural_sites`, which trains five epochs more, and `equal` the same within the script's epochs.
`codistilled` is the default way, `averaged` has `--average`, and `global` has `--outer-optimizer orthogonal`.
The sites of a server or a global model all begin with the same weights. `habits` only needs `cifar`, and only
has the arms `reseeded` and `codistilled`.
The same command with the same code resumes.
"""

from __future__ import annotations

import argparse
import functools
import gc
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.figure import print_figure
from benchmarks.kept_runs import KeptRuns
from benchmarks.learning.late_links import TABLES, train_together
from benchmarks.learning.natural_arms import SHARE_WITH_ROUNDS, TUNING_FACTORS, average
from benchmarks.learning.natural_jobs import travelling
from benchmarks.learning.random_draw import FAMILIES, SCHEDULES, Hand, Job, deal, draw, locate
from benchmarks.learning.random_habits import SiteWithHabits
from benchmarks.learning.random_site import Site, train_alone

_OTHER_SEED = 1_000_000
_GLOBAL = {"codistillation": {"wait_s": 600.0}, "global_model": {"outer_optimizer": "orthogonal"}}


def _tuned(job: Job, hands: Sequence[Hand], seed: int, *, has_equal_epochs: bool) -> list[Site]:
    """A round after each epoch. Sites that would keep their best epoch also go on from their best round.

    With equal epochs, early stopping ends the rounds once it holds at all sites, and then each site's fine-tuning."""
    sites = [Site(replace(job, has_own_seeds=False), hand, seed, index) for index, hand in enumerate(hands)]
    schedule = [SCHEDULES[job.schedule](epoch / job.num_epochs) for epoch in range(job.num_epochs)]
    num_rounds = round(SHARE_WITH_ROUNDS * job.num_epochs) if has_equal_epochs else job.num_epochs
    for epoch, factor in enumerate(schedule[:num_rounds]):
        if has_equal_epochs and all(site.stops for site in sites):
            num_rounds = epoch
            break
        for site in sites:
            all(site.epoch(factor))
        average([travelling(site.model, with_buffers=False) for site in sites], [1] * len(sites))
        for site in sites:
            site.note_epoch()
    for site in sites:
        site.restore_best()
        for factor in schedule[num_rounds:] if has_equal_epochs else TUNING_FACTORS:
            all(site.epoch(factor))
            site.note_epoch()
            if has_equal_epochs and site.stops:
                break
        site.restore_best()
    return sites


def _results(sites: Sequence[Site]) -> dict[str, Any]:
    passes = [site.work.num_passes for site in sites]
    return {
        "passes": passes,
        "errors": [site.errors() for site in sites],
        "losses": [site.held_out_loss() for site in sites],
    }


def lone(job: Job, hands: Sequence[Hand], seed: int, script: type[Site] = Site) -> dict[str, Any]:
    """Each site's passes, errors and validation loss, in the arms in which it trains alone."""
    return {
        arm: _results([train_alone(script(job, hand, own_seed, index)) for index, hand in enumerate(hands)])
        for arm, own_seed in (("alone", seed), ("reseeded", seed + _OTHER_SEED))
    }


def baselines(job: Job, hands: Sequence[Hand], seed: int) -> dict[str, Any]:
    """The same in all arms without the library."""
    return lone(job, hands, seed) | {
        arm: _results(_tuned(job, hands, seed, has_equal_epochs=arm == "equal")) for arm in ("tuned", "equal")
    }


def together(job: Job, hands: Sequence[Hand], seed: int) -> dict[str, Any]:
    """The same in our ways."""

    def make(index: int, join: Any) -> Site:
        return Site(job, hands[index], seed, index, join)

    def make_member(index: int, join: Any) -> Site:
        weighed = functools.partial(join, weight=job.num_rows[index])
        return Site(replace(job, has_own_seeds=False), hands[index], seed, index, weighed)

    ways = {way: (make, TABLES[way]) for way in ("codistilled", "averaged")} | {
        "global": (make_member, _GLOBAL)
    }
    return {
        way: _results(train_together(maker, len(hands), tables, seed, job.topology)[0])
        for way, (maker, tables) in ways.items()
    }


def with_habits(job: Job, hands: Sequence[Hand], seed: int) -> dict[str, Any]:
    """The same in all arms of the family `habits`."""

    def make(index: int, join: Any) -> Site:
        return SiteWithHabits(job, hands[index], seed, index, join)

    taught, _ = train_together(make, len(hands), TABLES["codistilled"], seed, job.topology)
    return lone(job, hands, seed, SiteWithHabits) | {"codistilled": _results(taught)}


def against(found: Mapping[str, Any], alone: Mapping[str, Any]) -> dict[str, Any]:
    """For each site: the rise of its test error, the standard error of that, its work against training alone, and whether
    the lone model validates better."""
    rises = [np.subtract(*pair) for pair in zip(found["errors"], alone["errors"], strict=True)]
    return {
        "rise": [round(each.mean(), 4) for each in rises],
        "standard_error": [round(each.std(ddof=1) / len(each) ** 0.5, 4) for each in rises],
        "work": np.divide(found["passes"], alone["passes"]).round(3).tolist(),
        "prefers_alone": [
            not loss <= own for loss, own in zip(found["losses"], alone["losses"], strict=True)
        ],
    }


def main(arguments: list[str]) -> None:
    """Make the runs that have not been kept, and print all."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("family", choices=FAMILIES)
    parser.add_argument("first_seed", type=int)
    parser.add_argument("end_seed", type=int, help="the first that is left out")
    options = parser.parse_args(arguments)
    if not 0 <= options.first_seed < options.end_seed:
        parser.error("give rising seeds, such as 0 30")
    jobs = {seed: draw(options.family, seed) for seed in range(options.first_seed, options.end_seed)}
    for job in jobs.values():
        locate(options.folder, job.data)
    torch.set_num_threads(1)
    kept, hands_of = KeptRuns("random_jobs", str(options.folder.resolve())), functools.lru_cache(1)(deal)

    def run(arms: Callable[..., dict[str, Any]], seed: int) -> dict[str, Any]:
        return arms(jobs[seed], hands_of(jobs[seed], options.folder, seed), seed)

    for seed, job in jobs.items():
        name = f"{options.family} seed {seed}"
        described: dict[str, Any] = {"num_rows": job.num_rows}
        if options.family == "habits":
            found = kept.result(name, run, with_habits, seed)
            described["habits"] = [job.loss_habit, job.logit_habit, job.optimizer]
        else:
            found = kept.result(name, run, baselines, seed)
            found |= kept.result(f"{name} together", run, together, seed)
        alone = found.pop("alone")
        for arm, result in found.items():
            case, each = f"{options.family}-{arm} seed {seed}", against(result, alone) | described
            mean = round(float(np.mean(each["rise"])), 4)
            print_figure("random_jobs", mean, "rise of the test error", on=job.data, case=case, **each)


if __name__ == "__main__":
    gc.freeze()  # or else each full collection walks all that PyTorch has imported
    main(sys.argv[1:])
