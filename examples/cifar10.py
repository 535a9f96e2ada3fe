"""A small convolutional network learns CIFAR-10 (Krizhevsky, Nair and Hinton 2009). The first run downloads its 170 MB.

    python examples/cifar10.py                                            one site alone
    p2pcodistill simulate examples/cifar10.py --sites 4                   alone, codistilled, and with averaging
    p2pcodistill simulate examples/cifar10.py --sites 4 -- --alpha 0.5    the sites differ in size and classes

Add `--global-model` after `simulate` for that mode. Each site prints its test accuracy to `group.log` in its run folder.
`python -m benchmarks photos` trains the same `Learner` beside Flower.
"""

from __future__ import annotations

import argparse
import math
import tarfile
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import torch
from filelock import FileLock
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill

URL = "https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz"
SHA256 = "c4a38c50a1bc5f3a1c5537f2155ab9d68f9f25eb1ed8d9ddda3db29a59bca1dd"
NUM_VALIDATION_PHOTOS = 200
ROW_BYTES = 1 + 3 * 32 * 32


def download() -> Path:
    """The archive in torch's cache. Of several sites on one machine, only the first fetches it."""
    archive = Path(torch.hub.get_dir(), "cifar-10-binary.tar.gz")
    archive.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{archive}.lock"):
        try:
            if not archive.exists():
                torch.hub.download_url_to_file(URL, str(archive), hash_prefix=SHA256)
        except (OSError, RuntimeError) as error:
            raise SystemExit(f"cannot download {URL} ({error}): save that file as {archive}") from None
    return archive


def read(path: Path) -> dict[str, Any]:
    """`train_x`, `train_y`, `test_x` and `test_y` of the archive or its unpacked folder. Photos have their colours last."""
    advice = f"give the file {URL}, or the folder that it unpacks to"
    try:
        if path.is_dir():
            files = {file.name: file.read_bytes() for file in path.glob("*.bin")}
        else:
            with tarfile.open(path) as tar:
                files = {Path(each.name).name: file.read() for each in tar if (file := tar.extractfile(each))}
                assert tar.fileobj is not None
                tar.fileobj.read(-1)  # gzip only compares its checksum at the end
    except OSError, EOFError, tarfile.TarError, zlib.error:
        raise SystemExit(f"cannot read {path}: {advice}") from None
    data = {}
    for part, names in (
        ("train", [f"data_batch_{n}.bin" for n in range(1, 6)]),
        ("test", ["test_batch.bin"]),
    ):
        for name in names:
            if not files.get(name) or len(files[name]) % ROW_BYTES:
                raise SystemExit(f"{path} has no whole {name}: {advice}")
        rows = np.frombuffer(b"".join(files[name] for name in names), np.uint8).reshape(-1, ROW_BYTES)
        data[f"{part}_x"] = rows[:, 1:].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)
        data[f"{part}_y"] = rows[:, 0].astype(np.int64)
    return data


def partition(labels: Any, num_sites: int, num_photos: int, alpha: float | None, seed: int) -> list[Any]:
    """The examples of each site, with its validation photos first. With `alpha`, a Dirichlet draw divides each class."""
    rng, count = np.random.default_rng(seed), num_sites * (num_photos + NUM_VALIDATION_PHOTOS)
    if count > len(labels):
        raise SystemExit(f"the sites need {count} photos, but there are {len(labels)}: lower --photos")
    rows, owners = rng.permutation(len(labels))[:count], np.arange(count) % num_sites
    if alpha is not None:
        limits = rng.dirichlet([alpha] * num_sites, size=10).cumsum(1)
        owners = (rng.random((count, 1)) > limits[labels[rows], :-1]).sum(1)
    hands = [rows[owners == site] for site in range(num_sites)]
    if min(map(len, hands)) <= NUM_VALIDATION_PHOTOS:
        raise SystemExit("a site has no photos left to train on: raise --photos or --alpha")
    return hands


def network(num_pixels: int) -> nn.Module:
    """Three convolutions, with 36,000 weights, for photos that are 16 or 32 pixels wide."""
    layers: list[nn.Module] = []
    for num_in, num_out, stride in ((3, 16, num_pixels // 16), (16, 48, 1), (48, 64, 1)):
        layers.append(nn.Conv2d(num_in, num_out, 3, stride, padding=1, bias=False))
        layers += [nn.MaxPool2d(2)] if num_out < 64 else []
        layers += [nn.BatchNorm2d(num_out), nn.ReLU(inplace=True)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


def as_inputs(photos: Any) -> Tensor:
    """Bytes as numbers around 0."""
    return (torch.tensor(photos).permute(0, 3, 1, 2) - 120.0) / 60


class Learner:
    """A site's model, and its photos, of which the first are for validation. `seed` draws its batches."""

    learning_rate = 0.1

    def __init__(
        self, photos: Any, labels: Any, num_steps: int, seed: int, batch_size: int = 32, join: Any = None
    ) -> None:
        self._num_steps, self._batch_size, self._width = num_steps, batch_size, photos.shape[1]
        self._held_out, train = as_inputs(photos).tensor_split([NUM_VALIDATION_PHOTOS])
        self._held_out_labels, self.labels = torch.tensor(labels).tensor_split([NUM_VALIDATION_PHOTOS])
        self._padded = functional.pad(train, [self._width // 8] * 4, "reflect")
        self._generator = torch.Generator().manual_seed(seed)
        self.model = network(self._width).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        self._optimizer = torch.optim.SGD(
            self.model.parameters(), momentum=0.9, weight_decay=2e-3, nesterov=True, foreach=True
        )
        join = join or p2pcodistill.join
        self.codistiller = join(  # 1
            self.model, outputs="classes", validate=self.validate, weight=len(train), num_steps=num_steps
        )

    def validate(self, model: nn.Module) -> Tensor:
        """The loss on the site's validation photos."""
        return functional.cross_entropy(model(self._held_out), self._held_out_labels)

    def _batch(self) -> tuple[Tensor, Tensor]:
        """Random crops, of which every other one is mirrored."""
        rows = torch.randint(len(self._padded), (self._batch_size,), generator=self._generator)
        tops, lefts = torch.randint(self._width // 4 + 1, (2, self._batch_size), generator=self._generator)
        crops = self._padded.unfold(2, self._width, 1).unfold(3, self._width, 1)[rows, :, tops, lefts]
        crops[::2] = crops[::2].flip(-1)
        return crops.contiguous(memory_format=torch.channels_last), self.labels[rows]

    def update(self) -> bool:
        """Make one update, with a warm-up and a cosine decay. Returns False after the last."""
        done = (self.codistiller.num_steps + 1) / self._num_steps
        schedule = min(20 * done, math.cos(done * math.pi / 2) ** 2)
        self._optimizer.param_groups[0]["lr"] = self.learning_rate * schedule
        inputs, labels = self._batch()
        logits = self.model(inputs)
        loss = functional.cross_entropy(logits, labels) + self.codistiller.loss(logits, inputs, labels)  # 2
        self._optimizer.zero_grad()
        loss.backward()
        self._optimizer.step()
        self.codistiller.step()  # 3
        return bool(done < 1)

    @torch.no_grad()
    def accuracies(self, photos: Any, labels: Any, mix: Any) -> dict[str, float]:
        """On `all` classes, and on the site's `own`, whose frequencies are `mix`. The photos hold all equally often."""
        logits = torch.cat([self.model.eval()(part) for part in as_inputs(photos).split(200)])
        hits = logits.argmax(1).numpy() == labels
        return {"all": float(hits.mean()), "own": float(np.average(hits, weights=mix[labels]))}


def main() -> None:
    """Train one site, and print its test accuracy."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="CIFAR-10's binary version, if you have it")
    parser.add_argument("--photos", type=int, default=2000, help="to train on at a site, on average")
    parser.add_argument(
        "--alpha", type=float, help="the lower, the more the sites differ; default: like sites"
    )
    parser.add_argument("--steps", type=int, default=1000)
    options, site = parser.parse_args(), p2pcodistill.site()
    for name in ("photos", "alpha", "steps"):
        if (value := getattr(options, name)) is not None and not 0 < value < math.inf:
            parser.error(f"--{name} has to be a number above 0")
    data = read(options.data or download())
    rows = partition(data["train_y"], site.num_sites, options.photos, options.alpha, site.seed)[site.number]
    torch.set_flush_denormal(True)
    torch.manual_seed(site.seed)
    learner = Learner(data["train_x"][rows], data["train_y"][rows], options.steps, site.seed + site.number)
    while learner.update() and not learner.codistiller.stop_requested:
        pass
    learner.codistiller.finish()  # 4
    scores = learner.accuracies(data["test_x"], data["test_y"], np.bincount(learner.labels, minlength=10))
    print(f"test accuracy: {scores['own']:.1%} on this site's mix of classes, {scores['all']:.1%} on all")


if __name__ == "__main__":
    main()
