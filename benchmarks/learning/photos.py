"""`photos`: four sites on a ring learn CIFAR-10 at 16 x 16 pixels, at real nodes and under real processes of Flower.

    python -m benchmarks photos DATA [JOB ...] [WAY ...] [SEED ...]

DATA is the folder of CIFAR-10's binary version (https://www.cs.toronto.edu/~kriz/cifar.html), or an .npz file with the
arrays `train_x`, `train_y`, `test_x` and `test_y`. By default, the job `like` runs in all `WAYS` with the seed 0. A run
takes one to three minutes of one core. The nodes' uploads are limited, so that checkpoints come some steps late.
`make bench-peers CIFAR10=DATA` installs Flower, and runs this.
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

from benchmarks.figure import print_figure
from benchmarks.learning.photo_site import PhotoSite
from benchmarks.sites.processes import FLOWER, ROOT, flower_surroundings, run_modules
from benchmarks.sites.site_pair import write_node_files
from p2pcodistill.core.telemetry.log import EventTail

SITES = tuple(f"site{index}" for index in range(4))
WAYS = ("alone", "codistilled", "averaged", "flower", "pooled")
_NUM_STEPS, _NUM_VALIDATION_PHOTOS = 1000, 200


@dataclass(frozen=True)
class Job:
    """The share `skew` of a site's photos is of classes of its own. The first site adds `label_shift` to its labels, and
    its steps take `slowness` times as long."""

    num_photos: int = 1000
    interval_steps: int = 25
    skew: float = 0.0
    label_shift: int = 0
    slowness: int = 1
    has_own_seeds: bool = False


JOBS = {
    "like": Job(),
    "often": Job(interval_steps=5),
    "scarce": Job(num_photos=250),
    "unseeded": Job(has_own_seeds=True),
    "slow": Job(slowness=3),
    "unequal": Job(slowness=3, has_own_seeds=True),
    "skewed": Job(skew=0.6),
    "apart": Job(skew=0.9),
    "renumbered": Job(label_shift=1),
}


def read_photos(path: Path) -> dict[str, Any]:
    """Photos as bytes, with the colours last, and their labels."""
    if path.is_file():
        with np.load(path) as stored:
            return dict(stored)
    data = {}
    for part, pattern in (("train", "data_batch_*.bin"), ("test", "test_batch.bin")):
        if not (files := sorted(path.glob(pattern))):
            raise SystemExit(f"{path} has no {pattern}: give the folder of CIFAR-10's binary version")
        rows = np.concatenate([np.fromfile(file, np.uint8) for file in files]).reshape(-1, 1 + 3 * 32 * 32)
        halved = rows[:, 1:].reshape(-1, 3, 16, 2, 16, 2).mean((3, 5)).round().astype(np.uint8)
        data |= {f"{part}_x": halved.transpose(0, 2, 3, 1), f"{part}_y": rows[:, 0]}
    return data


def deal(
    folder: Path, data: dict[str, Any], job: Job, seed: int, sites: tuple[str, ...], *, pools: bool
) -> None:
    """Write the photos and settings of each site, or of one that `pools` their photos and batches."""
    rng, labels = np.random.default_rng(seed), data["train_y"].astype(np.int64)
    hands: list[Any] = []
    for index in range(len(sites)):
        odds = 1 - job.skew + job.skew * len(sites) * (labels % len(sites) == index)
        for hand in hands:
            odds[hand] = 0
        size = job.num_photos + _NUM_VALIDATION_PHOTOS
        hands.append(rng.permutation(rng.choice(len(labels), size, replace=False, p=odds / odds.sum())))
    for index, site in enumerate(sites[:1] if pools else sites):
        own = hands if pools else [hands[index]]
        train = np.concatenate([hand[_NUM_VALIDATION_PHOTOS:] for hand in own])
        validation, shift = own[0][:_NUM_VALIDATION_PHOTOS], 0 if index else job.label_shift
        np.savez(
            folder / f"{site}.npz",
            train_x=data["train_x"][train],
            train_y=(labels[train] + shift) % 10,
            validation_x=data["train_x"][validation],
            validation_y=(labels[validation] + shift) % 10,
            test_x=data["test_x"],
            test_y=(data["test_y"].astype(np.int64) + shift) % 10,
            start_seed=100 * seed + index * job.has_own_seeds,
            batch_seed=100 * seed + 50 + index,
            batch_size=32 * len(own),
            num_steps=_NUM_STEPS,
            interval_steps=job.interval_steps,
            slowness=1 if index else job.slowness,
        )


def measure(folder: Path, job: Job, way: str) -> list[dict[str, float]]:
    """Train the sites in `folder`, and return the figures of each."""
    results = [file.with_suffix(".json") for file in sorted(folder.glob("*.npz"))]
    table = {
        "exchange_interval_steps": job.interval_steps,
        "averaging_share": "auto" if way == "averaged" else 0.0,
    }
    settings = {"topology": "ring", "codistillation": table, "training": {"num_steps": _NUM_STEPS}}
    settings |= {"max_upload_mbit": 25 / job.interval_steps}  # type: ignore[dict-item]
    write_node_files(folder, PhotoSite.__module__, settings, sites=SITES)
    if way == "flower":
        address, environment = flower_surroundings(folder)
        clients = [[PhotoSite.__module__, str(result), address] for result in results]
        run_modules(
            [["benchmarks.learning.flower_peer", "server", str(folder), address], *clients],
            folder,
            environment,
        )
    elif way in ("alone", "pooled"):
        for site in map(PhotoSite, results):
            while site.update():
                pass
            site.test()
    else:
        nodes = [["p2pcodistill", "node", str(result.with_suffix(".toml"))] for result in results]
        run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)})
        print((folder / "output.log").read_text()[-4000:], file=sys.stderr)
    return [json.loads(result.read_text()) | _traffic(result.with_suffix("")) for result in results]


def _traffic(run_folder: Path) -> dict[str, float]:
    """What a node has uploaded, and by how many steps it was usually past a checkpoint when that came into use."""
    if not run_folder.exists():
        return {}
    events = [*EventTail(run_folder / "events.jsonl").read()]
    lags = [each["step"] - each["teacher_step"] for each in events if each["event"] == "teacher-swapped"]
    sent = [each["num_bytes_sent"] for each in events if each["event"] == "traffic-measured"]
    return {"bytes": sent[-1], "lag_steps": statistics.median(lags)}


def main(arguments: list[str]) -> None:
    """Make the named runs with each seed."""
    if not arguments:
        print_figure(
            "photos", None, "", why="it needs photos: run make bench-peers CIFAR10=FOLDER", on="nothing"
        )
        return
    data, words = read_photos(Path(arguments[0])), arguments[1:]
    if unknown := [word for word in words if word not in (*JOBS, *WAYS) and not word.isdecimal()]:
        raise SystemExit(f"{unknown[0]!r} is no seed, and none of {', '.join([*JOBS, *WAYS])}")
    seeds = [int(word) for word in words if word.isdecimal()] or [0]
    jobs, ways = (
        [word for word in words if word in JOBS] or ["like"],
        [word for word in words if word in WAYS] or WAYS,
    )
    if "flower" in ways and not FLOWER.exists():
        raise SystemExit("Flower is missing: name the other ways, or run make bench-peers CIFAR10=FOLDER")
    on = f"CIFAR-10 at 16 x 16 pixels, {len(data['test_y'])} test photos"
    for seed, name, way in itertools.product(seeds, jobs, ways):
        with tempfile.TemporaryDirectory() as folder:
            deal(Path(folder), data, JOBS[name], seed, SITES, pools=way == "pooled")
            sites = measure(Path(folder), JOBS[name], way)
        each: dict[str, Any] = {key: [round(site[key], 4) for site in sites] for key in sites[0]}
        mean, unit = round(statistics.fmean(each["own"]), 4), "test accuracy on the site's own mix of classes"
        print_figure(
            "photos", mean, unit, on=on, case=f"{name}-{way} seed {seed}", first=each["own"][0], **each
        )


if __name__ == "__main__":
    main(sys.argv[1:])
