"""One site of the benchmark `photos`: the learner of examples/cifar10.py under a node, under Flower or alone.

python -m benchmarks.learning.photo_site FOLDER/SITE.json ADDRESS    # a client of Flower
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch

import p2pcodistill
from benchmarks.work import TRAINING_PASSES, Work
from examples.cifar10 import Learner


class PhotoSite(Learner):
    """It reads its photos and settings from the .npz file beside `result`."""

    def __init__(self, result: Path, join: Any = None) -> None:
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        with np.load(result.with_suffix(".npz")) as stored:
            data = dict(stored)
        self.learning_rate = float(data.pop("learning_rate"))
        self.settings = settings = {name: int(array) for name, array in data.items() if not array.ndim}
        self._result, self._test_set = result, (data["test_x"], data["test_y"], data["mix"])
        self._start_s: float | None = None
        self._work = Work()

        def watched(model: torch.nn.Module, **options: Any) -> Any:
            return (join or p2pcodistill.join)(self._work.watch(model), **options)

        torch.manual_seed(settings["start_seed"])
        super().__init__(
            data["x"],
            data["y"],
            settings["num_steps"],
            settings["batch_seed"],
            settings["batch_size"],
            watched,
        )

    def update(self) -> bool:
        """Make one update, which takes at least `step_ms`."""
        start_s = time.monotonic()
        self._start_s = self._start_s or start_s
        goes_on = super().update()
        time.sleep(max(0.0, start_s + self.settings["step_ms"] / 1000 - time.monotonic()))
        return goes_on

    def test(self, **more: float) -> None:
        """Write the accuracies, the work against training alone, and the validation loss.

        If steps have a set length, add the time since the first."""
        if self.settings["step_ms"] and self._start_s:
            more["seconds"] = round(time.monotonic() - self._start_s)
        more["work"] = self._work.num_passes / (TRAINING_PASSES * self._batch_size * self._num_steps)
        more["val_loss"] = self.validate(self.model.eval()).item()
        self._result.write_text(json.dumps(self.accuracies(*self._test_set) | more))


def worker() -> None:
    """Train under a node. The sites begin together."""
    result = Path(sys.argv[1])
    site = PhotoSite(result)
    result.with_suffix(".ready").touch()
    while not all(each.with_suffix(".ready").exists() for each in result.parent.glob("*.npz")):
        time.sleep(0.05)
    while site.update():
        pass
    site.codistiller.finish()
    site.test()


def flower_client(result: Path, address: str) -> None:
    """Train for one interval in each round, and keep the optimizer's state. The last round only brings the final model."""
    from benchmarks.learning.flower_peer import take_part

    site = PhotoSite(result)
    buffers = [each for each in site.model.buffers() if each.is_floating_point()]
    arrays = [each.detach().numpy() for each in (*buffers, *site.model.parameters())]
    num_steps, interval_steps = site.settings["num_steps"], site.settings["interval_steps"]

    def train() -> None:
        if site.codistiller.num_steps == num_steps:
            site.test(bytes=num_steps // interval_steps * sum(each.nbytes for each in arrays))
        else:
            for _ in range(interval_steps):
                site.update()

    take_part(address, arrays, len(site.labels), train, num_buffers=len(buffers))


if __name__ == "__main__":
    flower_client(Path(sys.argv[1]), sys.argv[2])
