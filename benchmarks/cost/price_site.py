"""One site of the benchmark `price`: a training loop that counts the rows through its model, under a node or alone."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill
from benchmarks.learning.pretraining_job import Transformer
from benchmarks.work import Work
from examples import cifar10

PARTS = ("training", "validation", "test")


class PriceSite:
    """Its rows and settings are in the .npz file beside `result`. A row is a window of bytes, or a photo with a label."""

    def __init__(self, result: Path) -> None:
        torch.set_num_threads(1)
        with np.load(result.with_suffix(".npz")) as stored:
            self._parts = {part: _tensors(stored[part], stored.get(f"{part}_labels")) for part in PARTS}
            self._num_steps, seed = int(stored["num_steps"]), int(stored["seed"])
            self._learning_rate, decay = float(stored["rate"]), float(stored["decay"])
            self._generator = torch.Generator().manual_seed(int(stored["batch_seed"]))
        torch.manual_seed(seed)
        inputs = self._parts["training"][0]
        self._is_text = not inputs.is_floating_point()
        self._work, self._batch_size = Work(), 16 if self._is_text else 32
        self.model = self._work.watch(Transformer() if self._is_text else cifar10.network(inputs.shape[-1]))
        self._optimizer = torch.optim.AdamW(self.model.parameters(), weight_decay=decay, fused=True)

    def loss(self, model: nn.Module, part: str = "validation") -> Tensor:
        """The mean over the rows of this `part`."""
        inputs, targets = self._parts[part]
        return _cross_entropy(torch.cat([model(some) for some in inputs.split(32)]), targets)

    def join(self) -> p2pcodistill.Codistiller:
        """As a user's script does."""
        num_rows = len(self._parts["training"][0])
        return p2pcodistill.join(
            self.model, self._optimizer, validate=self.loss, num_steps=self._num_steps, weight=num_rows
        )

    def train(self, codistiller: p2pcodistill.Codistiller | None = None) -> dict[str, float]:
        """Make all steps. Returns the `passes` that `Work` has counted, and the processor time of this thread."""
        start_s, order = time.thread_time(), torch.empty(0, dtype=torch.long)
        for step in range(self._num_steps):
            if len(order) < self._batch_size:
                order = torch.randperm(len(self._parts["training"][0]), generator=self._generator)
            rows, order = order.tensor_split([self._batch_size])
            self._update(rows, (step + 0.5) / self._num_steps, codistiller)
        if codistiller is not None:
            codistiller.finish()
        return {"passes": self._work.num_passes, "thread_s": time.thread_time() - start_s}

    def _update(self, rows: Tensor, progress: float, codistiller: p2pcodistill.Codistiller | None) -> None:
        """The rate rises for a twentieth of the run, and then falls to zero. Photos are shifted, and half are mirrored."""
        inputs, targets = (each[rows] for each in self._parts["training"])
        if not self._is_text:
            inputs = inputs.roll(torch.randint(-2, 3, (2,), generator=self._generator).tolist(), (2, 3))
            inputs[::2] = inputs[::2].flip(-1)
        logits = self.model(inputs)
        loss = _cross_entropy(logits, targets)
        (loss if codistiller is None else loss + codistiller.loss(logits, inputs, targets)).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
        self._optimizer.param_groups[0]["lr"] = self._learning_rate * min(20 * progress, 1 - progress)
        self._optimizer.step()
        self._optimizer.zero_grad()
        if codistiller is not None:
            codistiller.step()

    @torch.no_grad()
    def test(self) -> dict[str, float]:
        """The losses of the model as it is."""
        self.model.eval()
        return {"val_loss": self.loss(self.model).item(), "loss": self.loss(self.model, "test").item()}


def _tensors(rows: np.ndarray, labels: np.ndarray | None) -> tuple[Tensor, Tensor]:
    if labels is not None:
        return cifar10.as_inputs(rows), torch.tensor(labels).long()
    text = torch.tensor(rows).long()
    return text[:, :-1], text[:, 1:]


def _cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return functional.cross_entropy(logits.flatten(0, -2), targets.flatten())


def worker() -> None:
    """Train under a node, and test the model that the run has saved."""
    result = Path(sys.argv[1])
    site = PriceSite(result)
    figures = site.train(site.join())
    p2pcodistill.load_weights(site.model, p2pcodistill.site().folder)
    result.write_text(json.dumps(figures | site.test()))
