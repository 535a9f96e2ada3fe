"""Spoken digits, trained by epochs at sites with 200, 100, 40 and 20 recordings. The first run downloads some 20 MB.

    python examples/speakers.py                             the first speaker alone
    p2pcodistill simulate examples/speakers.py --sites 4    alone, codistilled, and with averaging
    ... --average --cross-site                              the consensus model, and every model at every site

The data are the Free Spoken Digit Dataset (Jackson et al., CC BY-SA 4.0). Each site prints its test error to `group.log` in
its run folder. `python -m benchmarks natural_sites` trains the same `Learner` beside FedAvg.
"""

from __future__ import annotations

import argparse
import io
import math
import re
import wave
import zipfile
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from filelock import FileLock
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill

URL = "https://github.com/Jakobovski/free-spoken-digit-dataset/archive/refs/tags/v1.0.10.zip"
NUM_RECORDINGS = (200, 100, 40, 20)
NUM_TEST_TAKES = 20
"""Of the 50 times that a speaker has said each digit, so many are for the test."""
NUM_BANDS = NUM_FRAMES = 32
BATCH_SIZE = 16
_RATE_HZ, _WINDOW, _HOP = 8000, 256, 200


class Rows(NamedTuple):
    """Arrays with one entry for each example. Whole numbers as targets are classes."""

    inputs: Any
    targets: Any

    def take(self, chosen: Any) -> Rows:
        """The examples with these indices, or under this mask."""
        return Rows(self.inputs[chosen], self.targets[chosen])


class Source(NamedTuple):
    """All that one site has."""

    train: Rows
    test: Rows

    def draw(self, num_rows: int, seed: int) -> tuple[Rows, Rows]:
        """So many examples to train on, and a quarter as many others, but at least ten, for validation."""
        order = np.random.default_rng(seed).permutation(len(self.train.targets))
        if len(order) < (num_needed := num_rows + max(10, num_rows // 4)):
            raise SystemExit(f"a site needs {num_needed} rows, but has {len(order)}: give all of the data")
        return self.train.take(order[:num_rows]), self.train.take(order[num_rows:num_needed])


def download() -> Path:
    """The archive in torch's cache. Of several sites on one machine, only the first fetches it."""
    archive = Path(torch.hub.get_dir(), "free-spoken-digit-dataset-1.0.10.zip")
    archive.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{archive}.lock"):
        try:
            if not archive.exists():
                torch.hub.download_url_to_file(URL, str(archive))
            zipfile.ZipFile(archive).close()
        except (OSError, zipfile.BadZipFile) as error:
            archive.unlink(missing_ok=True)
            raise SystemExit(f"cannot download {URL} ({error}): save that file as {archive}") from None
    return archive


def _samples(recording: bytes) -> Tensor:
    """The first 0.8 seconds, with silence after a shorter recording."""
    with wave.open(io.BytesIO(recording)) as sound:
        if sound.getparams()[:3] != (1, 2, _RATE_HZ):
            raise wave.Error("a recording is not mono, with 16 bits at 8 kHz")
        numbers = np.frombuffer(sound.readframes(sound.getnframes()), "<i2")
        if len(numbers) < sound.getnframes():
            raise EOFError
    length = _HOP * (NUM_FRAMES - 1)
    samples = torch.tensor(numbers[:length] / 32768, dtype=torch.float32)
    return functional.pad(samples, (0, length - len(samples)))


def log_mel(samples: Tensor) -> Tensor:
    """For each recording, the logarithm of its power in bands by frames, scaled to a mean of 0 and a variance of 1."""
    power = (
        torch.stft(samples, _WINDOW, _HOP, window=torch.hann_window(_WINDOW), return_complex=True).abs() ** 2
    )
    mels = torch.log1p(torch.linspace(0, _RATE_HZ / 2, power.shape[1]) / 700)
    centres = torch.arange(1, NUM_BANDS + 1)[:, None]
    triangles = (1 - (mels / mels[-1] * (NUM_BANDS + 1) - centres).abs()).clamp(min=0)
    return functional.layer_norm((triangles @ power + 1e-6).log(), (NUM_BANDS, NUM_FRAMES))


def read(path: Path) -> list[Source]:
    """The speakers of the archive or its unpacked folder, in the order of their names."""
    advice = f"give the file {URL}, or the folder that it unpacks to"
    found = defaultdict(list)
    try:
        if path.is_dir():
            files = {file.name: file.read_bytes() for file in path.rglob("*.wav")}
        else:
            with zipfile.ZipFile(path) as archive:
                files = {Path(name).name: archive.read(name) for name in archive.namelist()}
        for name in sorted(files):
            if parts := re.fullmatch(r"(\d)_(\w+)_(\d+)\.wav", name):
                found[parts[2]].append((_samples(files[name]), int(parts[1]), int(parts[3])))
    except (OSError, EOFError, ValueError, zipfile.BadZipFile, zlib.error, wave.Error) as error:
        raise SystemExit(f"cannot read {path} ({str(error) or 'a file is cut off'}): {advice}") from None
    if len(found) <= len(NUM_RECORDINGS):
        raise SystemExit(f"{path} has recordings of only {len(found)} speakers: {advice}")
    speakers = []
    for speaker in sorted(found):
        samples, digits, takes = zip(*found[speaker], strict=True)
        rows = Rows(log_mel(torch.stack(samples)).numpy(), np.array(digits))
        is_test = np.array(takes) < NUM_TEST_TAKES
        speakers.append(Source(rows.take(~is_test), rows.take(is_test)))
    return speakers


def network(num_channels: int = NUM_BANDS, num_outputs: int = 10) -> nn.Module:
    """Two convolutions over time, with 14,000 weights."""
    layers: list[nn.Module] = []
    for num_in, num_out in ((num_channels, 32), (32, 48)):
        layers += [nn.Conv1d(num_in, num_out, 5, stride=2, padding=2), nn.BatchNorm1d(num_out), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool1d(2), nn.Flatten(), nn.Linear(2 * 48, num_outputs))


def cosine(progress: float) -> float:
    """The factor for the learning rate."""
    return math.cos(progress * math.pi / 2) ** 2


class Learner:
    """A site's model and data. `seed` draws its batches."""

    def __init__(
        self,
        model: nn.Module,
        rows: tuple[Rows, Rows],
        num_epochs: int,
        rate: float,
        seed: int,
        join: Any = p2pcodistill.join,
    ) -> None:
        self.model, self._rate = model, rate
        self._train, self._held_out = (Rows(*map(torch.tensor, each)) for each in rows)
        self._classifies = not self._train.targets.is_floating_point()
        self._criterion: Any = functional.cross_entropy if self._classifies else functional.mse_loss
        self._generator = torch.Generator().manual_seed(seed)
        self._optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        self.num_rows = len(self._train.targets)
        self._num_batches = math.ceil(self.num_rows / BATCH_SIZE)
        self.codistiller = join(  # 1
            model,
            outputs="classes" if self._classifies else "numbers",
            validate=lambda model: self._criterion(model(self._held_out.inputs), self._held_out.targets),
            weight=self.num_rows,
            num_steps=num_epochs * self._num_batches,
        )

    def updates(self, factors: Sequence[float]) -> Iterator[int]:
        """Train an epoch for each of these factors for the learning rate. Yields the number of steps after each."""
        for factor in factors:
            self._optimizer.param_groups[0]["lr"] = factor * self._rate
            for batch in torch.randperm(self.num_rows, generator=self._generator).tensor_split(
                self._num_batches
            ):
                inputs, targets = self._train.take(batch)
                outputs = self.model.train()(inputs)
                loss = self._criterion(outputs, targets) + self.codistiller.loss(
                    outputs, inputs, targets
                )  # 2
                self._optimizer.zero_grad()
                loss.backward()
                self._optimizer.step()
                self.codistiller.step()  # 3
                yield self.codistiller.num_steps

    def train(self, factors: Sequence[float]) -> None:
        """Make all those `updates`, unless the node stops."""
        for _ in self.updates(factors):
            if self.codistiller.stop_requested:
                return

    @torch.no_grad()
    def error(self, rows: Rows) -> float:
        """The classification error rate, or the mean squared error of numbers."""
        inputs, targets = map(torch.tensor, rows)
        outputs = torch.cat([self.model.eval()(part) for part in inputs.split(200)])
        errors = outputs.argmax(1) != targets if self._classifies else (outputs - targets) ** 2
        return float(errors.float().mean())


def score(rows: Rows, model: nn.Module) -> tuple[dict[str, float], int]:
    """What `join(test=...)` wants to know of a model: named metrics, and the number of test examples."""
    inputs, targets = map(torch.tensor, rows)
    return {"error": float((model(inputs).argmax(1) != targets).float().mean())}, len(targets)


def main() -> None:
    """Train one site, and print its test errors."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="the archive or its folder, if you have it")
    parser.add_argument("--epochs", type=int, default=60)
    options, site = parser.parse_args(), p2pcodistill.site()
    if options.epochs < 1:
        parser.error("--epochs has to be at least 1")
    if site.num_sites > len(NUM_RECORDINGS):
        parser.error(f"there are speakers for at most {len(NUM_RECORDINGS)} sites")
    speakers = read(options.data or download())
    if site.only_tests:  # on the speakers that no site trains on
        others = [speaker.test for speaker in speakers[len(NUM_RECORDINGS) :]]
        rows = Rows(*map(np.concatenate, zip(*others, strict=True)))
        p2pcodistill.join(network(), test=partial(score, rows)).finish()
        return
    own, seed = speakers[site.number], site.seed + site.number
    torch.manual_seed(site.seed)
    join = partial(p2pcodistill.join, test=partial(score, own.test))
    learner = Learner(
        network(), own.draw(NUM_RECORDINGS[site.number], seed), options.epochs, 3e-3, seed, join
    )
    learner.train([cosine(epoch / options.epochs) for epoch in range(options.epochs)])
    learner.codistiller.finish()  # 4
    if learner.codistiller.is_connected:
        save_file(learner.model.state_dict(), site.folder / "model.safetensors")
    new = np.mean([learner.error(speaker.test) for speaker in speakers[len(NUM_RECORDINGS) :]])
    print(f"test error: {learner.error(own.test):.1%} on this site's speaker, {new:.1%} on new speakers")


if __name__ == "__main__":
    main()
