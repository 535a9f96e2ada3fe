"""One site of the benchmark `price`: a training loop that counts the rows through its model, under a node or alone."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill
from benchmarks.learning.pretraining_job import Transformer
from benchmarks.work import TRAINING_PASSES, Work
from examples import cifar10

PARTS = ("training", "validation", "test")


def _lenet() -> nn.Module:
    """Two convolutions and two linear layers, with 41,000 weights."""
    layers: list[nn.Module] = []
    for num_in, num_out in ((3, 24), (24, 32)):
        layers.append(nn.Conv2d(num_in, num_out, 3, padding=1, bias=False))
        layers += [nn.MaxPool2d(2), nn.BatchNorm2d(num_out), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(32 * 4 * 4, 64), nn.ReLU(), nn.Linear(64, 10))


NETWORKS: dict[str, Callable[[], nn.Module]] = {
    "transformer": Transformer,
    "cifar10": lambda: cifar10.network(16),
    "lenet": _lenet,
}


class PriceSite:
    """Its rows and settings are in the .npz file beside `result`. A row is a window of bytes, or a photo with a label."""

    def __init__(self, result: Path) -> None:
        torch.set_num_threads(1)
        with np.load(result.with_suffix(".npz")) as stored:
            self._parts = {part: _tensors(stored[part], stored.get(f"{part}_labels")) for part in PARTS}
            self._num_steps, seed = int(stored["num_steps"]), int(stored["seed"])
            self._learning_rate, decay = float(stored["rate"]), float(stored["decay"])
            self._generator = torch.Generator().manual_seed(int(stored["batch_seed"]))
            self._networks = dict(zip(stored["sites"].tolist(), stored["networks"].tolist(), strict=True))
        torch.manual_seed(seed)
        self._network = self._networks[result.stem]
        self._is_text = not self._parts["training"][0].is_floating_point()
        self._work, self._batch_size = Work(), 16 if self._is_text else 32
        self.model = self._build(self._network)
        self._optimizer = torch.optim.AdamW(self.model.parameters(), weight_decay=decay, fused=True)

    def _build(self, network: str) -> nn.Module:
        model: nn.Module = NETWORKS[network]().to(memory_format=torch.channels_last)
        return self._work.watch(model)

    def _predict(self, model: nn.Module, part: str) -> tuple[Tensor, Tensor]:
        inputs, targets = self._parts[part]
        return torch.cat([model(some) for some in inputs.split(32)]), targets

    def validate(self, model: nn.Module) -> Tensor:
        """The mean loss of the validation rows."""
        return _cross_entropy(*self._predict(model, "validation"))

    def join(self) -> p2pcodistill.Codistiller:
        """As a user's script does."""
        return p2pcodistill.join(
            self.model,
            self._optimizer,
            validate=self.validate,
            num_steps=self._num_steps,
            weight=len(self._parts["training"][0]),
            teacher_models={
                site: self._build(network)
                for site, network in self._networks.items()
                if network != self._network
            },
        )

    def train(self, codistiller: p2pcodistill.Codistiller | None = None) -> dict[str, float]:
        """Make all steps. Returns the `work` against that of the steps alone, and the processor time of this thread."""
        start_s, order = time.thread_time(), torch.empty(0, dtype=torch.long)
        for step in range(self._num_steps):
            if len(order) < self._batch_size:
                order = torch.randperm(len(self._parts["training"][0]), generator=self._generator)
            rows, order = order.tensor_split([self._batch_size])
            self._update(rows, (step + 0.5) / self._num_steps, codistiller)
        if codistiller is not None:
            codistiller.finish()
        work = self._work.num_passes / (TRAINING_PASSES * self._batch_size * self._num_steps)
        return {"work": work, "thread_s": time.thread_time() - start_s}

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
        """The losses of the model as it is, and its accuracy on the test rows."""
        logits, targets = self._predict(self.model.eval(), "test")
        return {
            "val_loss": self.validate(self.model).item(),
            "loss": _cross_entropy(logits, targets).item(),
            "accuracy": (logits.argmax(-1) == targets).float().mean().item(),
        }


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
