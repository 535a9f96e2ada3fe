"""Draws the jobs of the benchmark `random_jobs` from seeds, and deals their rows."""

from __future__ import annotations

import functools
import itertools
import math
import random
import re
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch

from benchmarks.learning import natural_jobs
from benchmarks.learning.photos import read_photos, resized
from examples.speakers import Rows, Source

FAMILIES = ("short", "long", "photos", "habits")
LOSS_HABITS = ("mean", "own accumulated", "both accumulated", "summed", "scaled down")
"""Of classifiers. A regression has `absolute error`: it predicts a digit's value, in a unit that spreads it widely."""
LOGIT_HABITS = (
    *("plain", "scaled", "learnt scale", "rising temperature", "margin", "soft cap"),
    *("masked at the site", "masked by row", "padded"),
)
ARCHITECTURES = ("cnn", "mlp", "gru", "transformer")
SCHEDULES: dict[str, Callable[[float], float]] = {
    "constant": lambda _: 1.0,
    "steps": lambda done: 1.0 if done < 0.5 else 0.1 if done < 0.75 else 0.01,
    "cosine": lambda done: (1 + math.cos(math.pi * done)) / 2,
    "one-cycle": lambda done: 2 * min(0.04 + 3.2 * done, (1 - done) / 0.7),
}
_MAX_TEST_ROWS = 600
_NUM_WORD_BUCKETS = 1024


class DataSet(NamedTuple):
    """`pattern` finds it in the folder of all data. Without natural sites, its classes are dealt by a Dirichlet draw."""

    pattern: str
    num_outputs: int
    max_rows: int
    num_natural_sites: int
    architectures: tuple[str, ...] = ARCHITECTURES


DATA_SETS = {
    "speakers": DataSet("free-spoken-digit*", 10, 200, 6),
    "air": DataSet("PRSA_Data*", 1, 800, 12),
    "reviews": DataSet("sent*", 2, 330, 3, ("mlp",)),
    "digits": DataSet("", 10, 120, 0),
    "photos": DataSet("cifar*", 10, 800, 0, ("cnn", "mlp")),
}


@dataclass(frozen=True)
class Job:
    """What the scripts of all sites do. The largest site makes about `num_steps`, and the others as many epochs, unless all
    make the mean of these steps. A site `keeps` its last or its best epoch, or also stops early."""

    data: str
    num_rows: tuple[int, ...]
    num_steps: int
    architecture: str = "cnn"
    norm: str = "batch"
    dropout: float = 0.0
    optimizer: str = "adam"
    rate: float = 3e-3
    schedule: str = "cosine"
    batch_size: int = 32
    max_held_out: int = 200
    keeps: str = "last"
    alpha: float = 1000.0
    topology: str = "ring"
    has_equal_steps: bool = False
    has_own_seeds: bool = False
    has_own_scales: bool = False
    loss_habit: str = "mean"
    logit_habit: str = "plain"

    @property
    def loss_factor(self) -> float:
        """On the script's own mean loss."""
        return {"summed": self.batch_size, "scaled down": 0.1}.get(self.loss_habit, 1.0)

    def num_batches(self, index: int) -> int:
        """The steps of an epoch at the site with this index."""
        return math.ceil(
            (fmean(self.num_rows) if self.has_equal_steps else self.num_rows[index]) / self.batch_size
        )

    @property
    def num_epochs(self) -> int:
        """Of each site."""
        return max(5, round(self.num_steps / math.ceil(max(self.num_rows) / self.batch_size)))


def draw(family: str, seed: int) -> Job:
    """The `long` job of a seed is its `short` one, with five times the steps. `photos` has four equal sites, whose labels
    are skewed if the seed is odd. `habits` are long jobs on digits and photos, with the loops of `random_habits.py`."""
    if family == "habits":
        return _with_habits(seed)
    if family == "photos":
        return Job("photos", (1000,) * 4, 480, optimizer="sgd", rate=0.05, alpha=0.5 if seed % 2 else 1000.0)
    rng = random.Random(f"job {seed}")
    name = rng.choice([*DATA_SETS])
    data, optimizer = DATA_SETS[name], rng.choice(["sgd", "adam"])
    num_sites = min(rng.choices([2, 3, 4, 6], [9, 5, 3, 1])[0], data.num_natural_sites or 6)
    ratio, max_held_out = rng.choice([1, 3, 10, 30]), rng.choice([0, 10, 30, 60, 200])
    num_rows = [
        max(20, round(data.max_rows / ratio ** (place / (num_sites - 1)))) for place in range(num_sites)
    ]
    return Job(
        data=name,
        num_rows=tuple(rng.sample(num_rows, num_sites)),
        num_steps=rng.choice([80, 120, 200]) * (5 if family == "long" else 1),
        architecture=rng.choice(data.architectures),
        norm=rng.choice(["batch", "layer", "none"]),
        dropout=rng.choice([0.0, 0.0, 0.1, 0.3]),
        optimizer=optimizer,
        rate=rng.choice([2e-3, 5e-3]) * (10 if optimizer == "sgd" else 1),
        schedule=rng.choice([*SCHEDULES]),
        batch_size=rng.choice([16, 32, 64]),
        max_held_out=max_held_out,
        keeps=rng.choice(["last", "last", "best", "stops"]) if max_held_out else "last",
        alpha=rng.choice([0.1, 0.3, 1.0]),
        topology=rng.choice(["ring", "full"]) if num_sites < 6 else "ring",
        has_equal_steps=rng.random() < 1 / 3,
        has_own_seeds=rng.random() < 1 / 4,
        has_own_scales=rng.random() < 1 / 2,
    )


def _with_habits(seed: int) -> Job:
    """Ten seeds in a row have each habit with the logits and one regression. The habits with the loss are drawn.

    All sites make all steps and keep their last weights, so that teachers begin, and no earlier epoch hides their harm."""
    rng, turn = random.Random(f"habits {seed}"), seed % (len(LOGIT_HABITS) + 1)
    is_regression = turn == len(LOGIT_HABITS)
    logit_habit = "plain" if is_regression else LOGIT_HABITS[turn]
    jobs = (draw("long", rng.randrange(1 << 30)) for _ in itertools.count())
    job = next(job for job in jobs if job.data == "digits" or (job.data == "photos" and not is_regression))
    loss_habit = "absolute error" if is_regression else rng.choice(LOSS_HABITS)
    job = replace(job, loss_habit=loss_habit, logit_habit=logit_habit, keeps="last", has_equal_steps=True)
    # The script's author would have suited the rate of SGD to the loss, and the norm to small or padded batches.
    spoils_statistics = "accumulated" in loss_habit or logit_habit == "padded"
    return replace(
        job,
        rate=job.rate / (10 if is_regression else job.loss_factor) if job.optimizer == "sgd" else job.rate,
        norm="layer" if job.norm == "batch" and spoils_statistics else job.norm,
    )


def locate(folder: Path, name: str) -> Path:
    """Where the data set is. The digits come with scikit-learn."""
    pattern = DATA_SETS[name].pattern
    if (found := min(folder.glob(pattern), default=None) if pattern else folder) is None:
        raise SystemExit(f"{folder} has no {pattern}: put the data of the job {name!r} there (see --help)")
    return found


@functools.cache
def _read(folder: Path, name: str) -> list[Source]:
    """Inputs have their channels on the second axis."""
    if name == "digits":
        from sklearn.datasets import load_digits

        digits = load_digits()
        rows = Rows(digits.images, digits.target)
        is_test = np.arange(len(rows.targets)) % 3 == 0
        return [Source(rows.take(~is_test), rows.take(is_test))]
    path = str(locate(folder, name))
    if name == "photos":
        data = read_photos(path)
        parts = [(resized(data[f"{part}_x"], 16), data[f"{part}_y"]) for part in ("train", "test")]
        return [Source(*(Rows(x.transpose(0, 3, 1, 2), y.astype(np.int64)) for x, y in parts))]
    sources = natural_jobs.read(natural_jobs.JOBS[name], path)
    return [Source(*map(_bags_of_words, source)) for source in sources] if name == "reviews" else sources


def _bags_of_words(rows: Rows) -> Rows:
    bags = np.zeros((len(rows.targets), 1, _NUM_WORD_BUCKETS), np.float32)
    for bag, text in zip(bags, rows.inputs, strict=True):
        bag[
            0, [zlib.crc32(word.encode()) % _NUM_WORD_BUCKETS for word in re.findall(r"\w+", text.lower())]
        ] = 1
    return Rows(bags, rows.targets)


class Hand(NamedTuple):
    """A site's rows, as tensors. Its test rows have its own source or mix of classes."""

    train: Rows
    held_out: Rows
    test: Rows


def deal(job: Job, folder: Path, seed: int) -> list[Hand]:
    """The rows of each site. No two train or validate on the same row."""
    rng, sources = np.random.default_rng(seed), _read(folder, job.data)
    order, is_free, hands = rng.permutation(len(sources)), np.ones(len(sources[0].train.targets), bool), []
    for index, num_rows in enumerate(job.num_rows):
        size = num_rows + min(job.max_held_out, max(10, num_rows // 2))
        train, test = sources[order[index % len(order)]]
        if len(sources) > 1:
            own, tested = rng.permutation(len(train.targets))[:size], rng.permutation(len(test.targets))
        else:
            mix = rng.dirichlet([job.alpha] * DATA_SETS[job.data].num_outputs) + 1e-9
            own = _sample(rng, mix[train.targets] * is_free, size)
            is_free[own] = False
            shares = np.bincount(train.targets[own], minlength=len(mix))
            tested = rng.permutation(
                np.flatnonzero(rng.random(len(test.targets)) < shares[test.targets] / shares.max())
            )
        hands.append(
            Hand(train.take(own[:num_rows]), train.take(own[num_rows:]), test.take(tested[:_MAX_TEST_ROWS]))
        )
    pooled = np.concatenate([hand.train.inputs for hand in hands])
    return [_scaled(hand, hand.train.inputs if job.has_own_scales else pooled) for hand in hands]


def _sample(rng: np.random.Generator, odds: Any, size: int) -> Any:
    return rng.permutation(rng.choice(len(odds), size, replace=False, p=odds / odds.sum()))


def _scaled(hand: Hand, seen: Any) -> Hand:
    """Each channel gets the mean 0 and the variance 1 on the inputs that are `seen`."""
    axes = (0, *range(2, seen.ndim))
    mean, spread = seen.mean(axes, keepdims=True), seen.std(axes, keepdims=True) + 1e-6
    return Hand(*(Rows(torch.tensor((x - mean) / spread).float(), torch.tensor(y)) for x, y in hand))
