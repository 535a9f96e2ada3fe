"""`photos`: sites learn CIFAR-10 as in examples/cifar10.py, at real nodes and under real processes of Flower.

    python -m benchmarks photos DATA [JOB ...] [WAY ...] [SEED ...] [rate=R] [momentum=M]

DATA is the word `download`, CIFAR-10's binary version, or an .npz file with the arrays `train_x`, `train_y`, `test_x` and
`test_y`. By default, the job `iid` runs in all `WAYS` with the seed 0. A run of four sites
takes one to three minutes of one core. The nodes' uploads are limited, so that checkpoints come some steps late.
`make bench-peers CIFAR10=DATA` installs Flower, and runs this.

`waiting` is `--average --wait`, `orthogonal` a global model with that outer optimizer, and `momentum` Flower's FedAvgM.
The last two have the learning rate and outer momentum of `SEARCHED`. `rate=` and `momentum=` try others, and give the
validation loss as the figure `photos_tried`.
"""

from __future__ import annotations

import itertools
import json
import re
import statistics
import sys
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.figure import print_figure
from benchmarks.learning.photo_site import PhotoSite
from benchmarks.sites.processes import FLOWER, ROOT, run_flower, run_modules, traffic_of
from benchmarks.sites.site_pair import write_node_files
from examples import cifar10

WAYS = ("alone", "codistilled", "averaged", "waiting", "global", "orthogonal", "flower", "momentum", "pooled")
SEARCHED = {"orthogonal": {"rate": 0.1, "momentum": 0.6}, "momentum": {"rate": 0.05, "momentum": 0.6}}


@dataclass(frozen=True)
class Job:
    """Photos of 32 pixels are divided as in the example, by `alpha`, and smaller ones at random."""

    num_photos: int = 1000
    num_pixels: int = 16
    num_sites: int = 4
    num_steps: int = 1000
    interval_steps: int = 25
    alpha: float | None = None
    step_ms: tuple[int, int] = (0, 0)
    """The least time of a step at the first site, and at the others. With it, a run's time shows who waits for whom."""
    rate: float = cifar10.Learner.learning_rate
    momentum: float = 0.0

    @property
    def sites(self) -> tuple[str, ...]:
        """Their names."""
        return tuple(f"site{index:02}" for index in range(self.num_sites))


JOBS = {
    "iid": Job(2000, num_pixels=32),
    "dirichlet": Job(2000, num_pixels=32, alpha=0.5),
    "straggler": Job(2000, num_pixels=32, step_ms=(600, 200)),
}


def read_photos(source: str) -> dict[str, Any]:
    """Photos as bytes, with the colours last, and their labels."""
    if source.endswith(".npz") and Path(source).is_file():
        with np.load(source) as stored:
            return dict(stored)
    return cifar10.read(cifar10.download() if source == "download" else Path(source))


def resized(photos: Any, num_pixels: int) -> Any:
    """The photos at this width, which is theirs or half of it."""
    if photos.shape[1] < num_pixels:
        raise SystemExit(f"this job needs photos of {num_pixels} pixels: give `download` as the data")
    if photos.shape[1] == num_pixels:
        return photos
    return photos.reshape(-1, num_pixels, 2, num_pixels, 2, 3).mean((2, 4)).round().astype(np.uint8)


def _hands(labels: Any, job: Job, seed: int) -> list[Any]:
    if job.num_pixels == 32:
        return cifar10.partition(labels, job.num_sites, job.num_photos, job.alpha, seed)
    rng, size = np.random.default_rng(seed), job.num_photos + cifar10.NUM_VALIDATION_PHOTOS
    hands: list[Any] = []
    for _ in range(job.num_sites):
        odds = np.ones(len(labels))
        for hand in hands:
            odds[hand] = 0
        hands.append(rng.permutation(rng.choice(len(labels), size, replace=False, p=odds / odds.sum())))
    return hands


def deal(folder: Path, data: dict[str, Any], job: Job, seed: int, *, pools: bool) -> None:
    """Write the photos and settings of each site, or of one that `pools` their photos and batches."""
    labels, test_photos = data["train_y"].astype(np.int64), resized(data["test_x"], job.num_pixels)
    hands = _hands(labels, job, seed)
    trained = [hand[cifar10.NUM_VALIDATION_PHOTOS :] for hand in hands]
    for index, rows in enumerate([np.concatenate([hands[0], *trained[1:]])] if pools else hands):
        own = trained if pools else [trained[index]]
        mixes = [np.bincount(labels[each], minlength=10) / len(each) for each in own]
        np.savez(
            folder / f"{job.sites[index]}.npz",
            x=resized(data["train_x"][rows], job.num_pixels),
            y=labels[rows],
            mix=np.mean(mixes, 0),
            test_x=test_photos,
            test_y=data["test_y"].astype(np.int64),
            start_seed=100 * seed,
            batch_seed=100 * seed + 50 + index,
            batch_size=32 * len(own),
            learning_rate=job.rate,
            num_steps=job.num_steps,
            interval_steps=job.interval_steps,
            step_ms=job.step_ms[index > 0],
        )


def measure(folder: Path, job: Job, way: str) -> list[dict[str, float]]:
    """Train the sites in `folder`, and return the figures of each."""
    results = [file.with_suffix(".json") for file in sorted(folder.glob("*.npz"))]
    table = {
        "exchange_interval_steps": job.interval_steps,
        "averaging_share": "auto" if way in ("averaged", "waiting") else 0.0,
    } | ({"wait_s": 600} if way == "waiting" else {})
    settings: dict[str, Any] = {
        "topology": "ring",
        "codistillation": table,
        "training": {"num_steps": job.num_steps},
        "max_upload_mbit": 25 / job.interval_steps,
    }
    if way == "global":
        settings["global_model"] = {}
    elif way in SEARCHED:
        settings["global_model"] = {"outer_optimizer": "orthogonal", "outer_momentum": job.momentum}
    write_node_files(folder, PhotoSite.__module__, settings, sites=job.sites)
    if way in ("flower", "momentum"):
        run_flower(folder, PhotoSite.__module__, results)
    elif way in ("alone", "pooled"):
        for site in map(PhotoSite, results):
            while site.update():
                pass
            site.test()
    else:
        nodes = [["p2pcodistill", "node", str(result.with_suffix(".toml"))] for result in results]
        run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)})
        print((folder / "output.log").read_text()[-4000:], file=sys.stderr)
    return [json.loads(result.read_text()) | traffic_of(result.with_suffix("")) for result in results]


def main(arguments: list[str]) -> None:
    """Make the named runs with each seed."""
    if not arguments:
        print_figure(
            "photos", None, "", why="it needs photos: run make bench-peers CIFAR10=download", on="nothing"
        )
        return
    data, words = read_photos(arguments[0]), arguments[1:]
    trials = [word for word in words if re.fullmatch(r"(rate|momentum)=\d*\.?\d+", word)]
    tried = {key: float(value) for key, value in (word.split("=") for word in trials)}
    if unknown := [word for word in words if word not in (*JOBS, *WAYS, *trials) and not word.isdecimal()]:
        raise SystemExit(f"{unknown[0]!r} is no seed, and none of {', '.join([*JOBS, *WAYS])}")
    seeds = [int(word) for word in words if word.isdecimal()] or [0]
    jobs, ways = (
        [word for word in words if word in JOBS] or ["iid"],
        [word for word in words if word in WAYS] or WAYS,
    )
    if {"flower", "momentum"} & {*ways} and not FLOWER.exists():
        raise SystemExit("Flower is missing: name the other ways, or run make bench-peers CIFAR10=download")
    for seed, name, way in itertools.product(seeds, jobs, ways):
        tuning: dict[str, Any] = SEARCHED.get(way, {}) | tried
        job = replace(JOBS[name], **tuning)
        on = f"CIFAR-10, {len(data['test_y'])} test photos of {job.num_pixels} pixels"
        with tempfile.TemporaryDirectory() as folder:
            deal(Path(folder), data, job, seed, pools=way == "pooled")
            sites = measure(Path(folder), job, way)
        each: dict[str, Any] = {key: [round(site[key], 4) for site in sites] for key in sites[0]}
        if "seconds" in each:
            each |= {"slow_s": each["seconds"][0], "fast_s": each["seconds"][1:]}
        if tried:
            loss, case = (
                round(statistics.fmean(each["val_loss"]), 4),
                f"{name}-{way}-{job.rate}-{job.momentum}",
            )
            print_figure("photos_tried", loss, "validation loss", on=on, case=f"{case} seed {seed}", **each)
        if tuning == SEARCHED.get(way, {}):
            mean, unit = (
                round(statistics.fmean(each["own"]), 4),
                "test accuracy on the site's own mix of classes",
            )
            case = f"{name}-{way} seed {seed}"
            print_figure("photos", mean, unit, on=on, case=case, **each)


if __name__ == "__main__":
    main(sys.argv[1:])
