"""One site of the benchmark `photos`: a small convolutional network with batch norm, under a node, under Flower or alone.

python -m benchmarks.learning.photo_site FOLDER/SITE.json ADDRESS    # a client of Flower
"""

from __future__ import annotations

import json
import math
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill

_PAD = 2


def network() -> nn.Module:
    """Three convolutions, with 36,000 weights."""
    layers: list[nn.Module] = []
    for num_in, num_out in ((3, 16), (16, 48), (48, 64)):
        layers.append(nn.Conv2d(num_in, num_out, 3, padding=1, bias=False))
        layers += [nn.MaxPool2d(2)] if num_out < 64 else []
        layers += [nn.BatchNorm2d(num_out), nn.ReLU(inplace=True)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


class PhotoSite:
    """It reads its photos and settings from the .npz file beside `result`."""

    def __init__(self, result: Path, join: Any = p2pcodistill.join) -> None:
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        with np.load(result.with_suffix(".npz")) as stored:
            self._data = {name: torch.from_numpy(array) for name, array in stored.items() if array.ndim}
            self.settings = {name: int(array) for name, array in stored.items() if not array.ndim}
        self._result = result
        self._padded = functional.pad(self._photos("train"), [_PAD] * 4, "reflect")
        torch.manual_seed(self.settings["start_seed"])
        self.model = network().to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        self._generator = torch.Generator().manual_seed(self.settings["batch_seed"])
        self._optimizer = torch.optim.SGD(
            self.model.parameters(), momentum=0.9, weight_decay=2e-3, nesterov=True, foreach=True
        )
        self.codistiller = join(self.model, outputs="classes", validate=self.validate)

    def _photos(self, part: str) -> Tensor:
        return (self._data[f"{part}_x"].permute(0, 3, 1, 2) - 120.0) / 60

    def validate(self, model: nn.Module) -> Tensor:
        """The loss on the site's validation photos."""
        return functional.cross_entropy(model(self._photos("validation")), self._data["validation_y"])

    def _batch(self) -> tuple[Tensor, Tensor]:
        """Random crops, of which every other one is mirrored."""
        count, size = self.settings["batch_size"], self._padded.shape[-1] - 2 * _PAD
        rows = torch.randint(len(self._padded), (count,), generator=self._generator)
        tops, lefts = torch.randint(2 * _PAD + 1, (2, count), generator=self._generator)
        crops = self._padded.unfold(2, size, 1).unfold(3, size, 1)[rows, :, tops, lefts]
        crops[::2] = crops[::2].flip(-1)
        return crops.contiguous(memory_format=torch.channels_last), self._data["train_y"][rows]

    def update(self) -> bool:
        """Make one update, with a warm-up and a cosine decay. Returns False after the last."""
        done = (self.codistiller.num_steps + 1) / self.settings["num_steps"]
        self._optimizer.param_groups[0]["lr"] = 0.1 * min(20 * done, math.cos(done * math.pi / 2) ** 2)
        inputs, labels = self._batch()
        logits = self.model(inputs)
        self._optimizer.zero_grad()
        (functional.cross_entropy(logits, labels) + self.codistiller.loss(logits, inputs, labels)).backward()
        self._optimizer.step()
        self.codistiller.step()
        return bool(done < 1)

    @torch.no_grad()
    def test(self, **more: int) -> None:
        """Write the accuracy on all classes, and on the site's own mix of them."""
        labels = self._data["test_y"]
        logits = torch.cat([self.model.eval()(part) for part in self._photos("test").split(200)])
        hits = (logits.argmax(1) == labels).float()
        mix = self._data["train_y"].bincount(minlength=10)[labels]
        figures = {"all": float(hits.mean()), "own": float((hits * mix).sum() / mix.sum())}
        self._result.write_text(json.dumps(figures | more))


def worker() -> None:
    """Train under a node. The sites begin together, and a slow one keeps to its share of the others' steps.

    A pause of a fixed length would not give that share, since the sites compete for the cores."""
    result = Path(sys.argv[1])
    site = PhotoSite(result)
    own = result.with_suffix(".steps")  # it has a byte for each step
    others = {each.with_suffix(".steps") for each in result.parent.glob("*.npz")} - {own}
    slowness, num_steps = site.settings["slowness"], site.settings["num_steps"]
    with own.open("wb", buffering=0) as steps:
        while not all(each.exists() for each in others):
            time.sleep(0.05)
        while site.update():
            steps.write(b".")
            due = min(slowness * steps.tell(), num_steps - 1)
            while slowness > 1 and statistics.fmean(each.stat().st_size for each in others) < due:
                time.sleep(0.02)
    site.codistiller.finish()
    site.test()


def flower_client(result: Path, address: str) -> None:
    """Train for one interval in each round, and keep the optimizer's state. The last round only brings the final model."""
    import flwr

    site = PhotoSite(result)
    arrays = [each.numpy() for each in site.model.state_dict().values() if each.is_floating_point()]
    num_steps, interval_steps = site.settings["num_steps"], site.settings["interval_steps"]

    class Client(flwr.client.NumPyClient):
        def get_parameters(self, config: Any) -> list[Any]:
            return arrays

        def fit(self, parameters: list[Any], config: Any) -> tuple[list[Any], int, dict[str, Any]]:
            for own, mean in zip(arrays, parameters, strict=True):
                own[...] = mean
            if site.codistiller.num_steps == num_steps:
                site.test(bytes=num_steps // interval_steps * sum(each.nbytes for each in arrays))
            else:
                for _ in range(interval_steps):
                    site.update()
            return arrays, 1, {}

    flwr.client.start_client(server_address=address, client=Client().to_client(), insecure=True)


if __name__ == "__main__":
    flower_client(Path(sys.argv[1]), sys.argv[2])
