"""The jobs of the benchmark `natural_sites`: their data, as the public sources give them, and their models.

A reader returns the sources of a data set. The first ones are the sites, and the others take no part.
"""

from __future__ import annotations

import csv
import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from PIL import Image
from torch import nn

import p2pcodistill
from benchmarks.work import Work
from examples import speakers
from examples.speakers import Learner, Rows, Source

MAX_TEST_ROWS = 1000
_POLLUTANTS, _WEATHER = ("PM2.5", "PM10", "NO2", "CO", "O3"), ("TEMP", "WSPM")
_CENTRES, _SPREADS = np.array([4, 4, 4, 7, 4, 15, 2]), np.array([1, 1, 1, 1, 1, 10, 1])
"""Round numbers, so that no site needs statistics of the others."""
_PAST_HOURS, _AHEAD_HOURS = 24, 6
_PHOTO_SOURCES = ("amazon", "webcam", "dslr", "caltech")
_NUM_PIXELS = 96
_IMAGENET_MEANS, _IMAGENET_SPREADS = torch.tensor([0.485, 0.456, 0.406]), torch.tensor([0.229, 0.224, 0.225])
_REVIEW_SOURCES = ("amazon_cells", "yelp", "imdb")


@dataclass(frozen=True)
class Job:
    """Site i trains on `num_rows[i]` rows of the i-th source, with AdamW from the learning rate `rate`."""

    name: str
    num_rows: Sequence[int]
    num_epochs: int
    rate: float
    pretrained: str = ""

    @property
    def sites(self) -> list[str]:
        """Their names."""
        return [f"site{index}" for index in range(len(self.num_rows))]

    @property
    def factors(self) -> list[float]:
        """For the learning rate in each epoch."""
        return [speakers.cosine(epoch / self.num_epochs) for epoch in range(self.num_epochs)]


JOBS = {
    job.name: job
    for job in (
        Job("speakers", speakers.NUM_RECORDINGS, 60, 3e-3),
        Job("air", (800, 400, 150, 80), 20, 3e-3),
        Job("office", (160, 60, 30), 15, 3e-3, "microsoft/resnet-18"),
        Job("reviews", (400, 80), 8, 3e-4, "google/bert_uncased_L-2_H-128_A-2"),
    )
}


class Hand(NamedTuple):
    """What one site trains and validates on, and the test rows of its `own` source and of the `new` ones."""

    train: Rows
    held_out: Rows
    own: Rows
    new: Rows


def joined(parts: Sequence[Rows]) -> Rows:
    """All these rows."""
    return Rows(*map(np.concatenate, zip(*parts, strict=True)))


def deal(job: Job, sources: Sequence[Source], seed: int) -> list[Hand]:
    """The seed draws the rows for training and validation. The test rows are always the same."""

    def thinned(rows: Rows) -> Rows:
        return rows.take(np.random.default_rng(0).permutation(len(rows.targets))[:MAX_TEST_ROWS])

    new = thinned(joined([source.test for source in sources[len(job.num_rows) :]]))
    return [
        Hand(*source.draw(num_rows, 100 * seed + index), thinned(source.test), new)
        for index, (source, num_rows) in enumerate(zip(sources, job.num_rows, strict=False))
    ]


def read(job: Job, data: str) -> list[Source]:
    """The sources in the file or folder `data`. The speakers also take the word `download`."""
    if job.name == "speakers":
        return speakers.read(speakers.download() if data == "download" else Path(data))
    try:
        if job.name == "office":
            return _read_photos(Path(data), job.pretrained)
        return _read_air(Path(data), len(job.num_rows)) if job.name == "air" else _read_reviews(Path(data))
    except (OSError, ValueError, KeyError, TypeError, csv.Error) as error:
        raise SystemExit(f"cannot read {data} ({error}): give the folder of the unpacked data") from None


def _split(rows: Rows, is_test: Any) -> Source:
    return Source(rows.take(~is_test), rows.take(is_test))


def _read_air(folder: Path, num_sites: int) -> list[Source]:
    """A day of measurements without gaps, and the logarithm of PM2.5 six hours later. The last quarter is the test."""
    files = {file.name: file for file in folder.rglob("PRSA_Data_*.csv")}
    if len(files) <= num_sites:
        raise ValueError(f"it has only {len(files)} files PRSA_Data_*.csv")
    stations = []
    for name in sorted(files):
        with files[name].open(encoding="utf-8-sig", newline="") as text:
            cells = [[row[column] for column in (*_POLLUTANTS, *_WEATHER)] for row in csv.DictReader(text)]
        hours = np.array([[math.nan if cell == "NA" else float(cell) for cell in row] for row in cells])
        hours[:, : len(_POLLUTANTS)] = np.log1p(hours[:, : len(_POLLUTANTS)])
        scaled = ((hours - _CENTRES) / _SPREADS).astype(np.float32)
        windows = np.lib.stride_tricks.sliding_window_view(scaled, _PAST_HOURS + _AHEAD_HOURS, axis=0)
        rows, starts = Rows(windows[..., :_PAST_HOURS], windows[:, :1, -1]), np.arange(len(windows))
        is_whole = ~(np.isnan(rows.inputs).any((1, 2)) | np.isnan(rows.targets[:, 0]))
        first_test = len(hours) * 3 // 4
        is_before = starts + windows.shape[-1] <= first_test
        stations.append(Source(rows.take(is_whole & is_before), rows.take(is_whole & (starts >= first_test))))
    return stations


def _resnet(pretrained: str) -> tuple[nn.Module, nn.Module, int]:
    """All before the last residual block, that block, and its number of channels."""
    from transformers import ResNetModel

    model = ResNetModel.from_pretrained(pretrained).requires_grad_(False)
    *stages, last = model.encoder.stages
    return (
        nn.Sequential(model.embedder, *stages, *last.layers[:-1]),
        last.layers[-1],
        model.config.hidden_sizes[-1],
    )


@torch.no_grad()
def _read_photos(folder: Path, pretrained: str) -> list[Source]:
    """What the frozen layers make of the photos in SOURCE/CLASS/. Every third photo of a source is for the test."""
    frozen, sources, classes = _resnet(pretrained)[0].eval(), [], None
    for name in _PHOTO_SOURCES:
        files = sorted((folder / name).glob("*/*.jpg"))
        found, labels = np.unique([file.parent.name for file in files], return_inverse=True)
        classes = classes or [*found]
        if not files or [*found] != classes:
            raise ValueError(
                f"{name}/ needs a folder of .jpg files for each class, named as at the other sources"
            )
        photos = torch.tensor(np.stack([*map(_pixels, files)])) / 255
        inputs = ((photos - _IMAGENET_MEANS) / _IMAGENET_SPREADS).permute(0, 3, 1, 2)
        features = torch.cat([frozen(part) for part in inputs.split(64)]).contiguous()
        sources.append(_split(Rows(features.numpy(), labels), np.arange(len(files)) % 3 == 0))
    return sources


def _pixels(file: Path) -> Any:
    with Image.open(file) as photo:
        return np.asarray(photo.convert("RGB").resize((_NUM_PIXELS, _NUM_PIXELS)))


def _read_reviews(folder: Path) -> list[Source]:
    """Each line has a sentence, a tab and its label. Every second sentence is for the test."""
    sources = []
    for name in _REVIEW_SOURCES:
        if (file := next(folder.rglob(f"{name}_labelled.txt"), None)) is None:
            raise ValueError(f"it lacks {name}_labelled.txt")
        # Some sentences hold characters at which `splitlines` would split.
        lines = [line.rpartition("\t") for line in file.read_text("utf-8-sig").split("\n") if line.strip()]
        rows = Rows(np.array([line[0].strip() for line in lines]), np.array([int(line[2]) for line in lines]))
        sources.append(_split(rows, np.arange(len(lines)) % 2 == 0))
    return sources


def make_learner(job: Job, hand: Hand, seed: int, index: int, join: Any = p2pcodistill.join) -> Any:
    """The `Learner` or `TextLearner` of the site with this `index`, with its `work`. All sites start alike."""
    torch.manual_seed(seed)
    work = Work()
    learner = _learner(
        job, hand, 100 * seed + index, lambda model, **options: join(work.watch(model), **options)
    )
    learner.work = work
    if job.name == "reviews":  # the Trainer joins by itself
        work.watch(learner.model)
    return learner


def _learner(job: Job, hand: Hand, batch_seed: int, join: Any) -> Any:
    rows = hand.train, hand.held_out
    if job.name == "reviews":
        from benchmarks.learning.text_learner import TextLearner

        return TextLearner(job.pretrained, rows, job.rate, batch_seed)
    if job.name == "office":
        _, block, width = _resnet(job.pretrained)
        for norm in (module for module in block.modules() if isinstance(module, nn.BatchNorm2d)):
            norm.requires_grad_(True)
        model = nn.Sequential(block, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, 10))
        join = functools.partial(join, published="trained")
    else:
        model = speakers.network(hand.train.inputs.shape[1], 1 if job.name == "air" else 10)
    return Learner(model, rows, job.num_epochs, job.rate, batch_seed, join)


def travelling(model: nn.Module, *, with_buffers: bool = True) -> list[torch.Tensor]:
    """What a server averages: the trained weights, and the statistics of batch norm. They share the model's memory."""
    buffers = [buffer for buffer in model.buffers() if with_buffers and buffer.is_floating_point()]
    return [*(weight.detach() for weight in model.parameters() if weight.requires_grad), *buffers]


def errors_of(learner: Any, hand: Hand) -> dict[str, float]:
    """On the test rows."""
    return {"own": learner.error(hand.own), "new": learner.error(hand.new)}


def figures_of(learner: Any, hand: Hand) -> dict[str, float]:
    """The `passes` that a learner has made until now, and its test errors."""
    return {"passes": learner.work.num_passes} | errors_of(learner, hand)


def consensus_errors(learner: Any, hand: Hand) -> dict[str, float]:
    """`errors_of` a learner that has been given the consensus model."""
    return {f"consensus_{key}": error for key, error in errors_of(learner, hand).items()}
