"""The plain script of which each habit changes a part: its data, its loop, and what it writes down in the end."""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill
from benchmarks.precision import autocast, half_precision
from p2pcodistill.core.distributed.shards import full_tensor

IS_GPU = torch.cuda.is_available()
DEVICE = torch.device("cuda:0" if IS_GPU else "cpu")
HALF = half_precision(DEVICE) or torch.bfloat16
SIDE, NUM_PIXELS, NUM_CLASSES = 8, 64, 10
_PIXEL_NOISE = 0.5


class Rows(NamedTuple):
    """Examples and their labels."""

    inputs: Tensor
    labels: Tensor

    def to(self, device: torch.device | str) -> Rows:
        return Rows(self.inputs.to(device), self.labels.to(device))


def seeded(seed: int) -> torch.Generator:
    """A generator of the host."""
    return torch.Generator("cpu").manual_seed(seed)


def pictures(num_rows: int, seed: int) -> Rows:
    """Each class has a pattern of coarse squares, and each picture much noise. They are on the host, and flat."""
    with torch.device("cpu"):
        coarse = torch.rand(NUM_CLASSES, 1, SIDE // 2, SIDE // 2, generator=seeded(0))
        patterns = functional.interpolate(coarse, SIDE).flatten(1) - 0.5
        labels = torch.arange(num_rows) % NUM_CLASSES
        noise = torch.randn(num_rows, NUM_PIXELS, generator=seeded(seed))
    return Rows(patterns[labels] + _PIXEL_NOISE * noise, labels)


def site_rows(draw: Callable[[int, int], Rows] = pictures) -> tuple[Rows, Rows, Rows]:
    """So few training rows that a neighbour helps; the site's validation rows; and the test rows of all sites."""
    number = p2pcodistill.site().number
    return draw(96, 10 + number), draw(256, 20 + number), draw(1000, 30)


def perceptron(width: int = 128, num_hidden: int = 2, num_outputs: int = NUM_CLASSES) -> nn.Sequential:
    """For flat pictures."""
    sizes = itertools.pairwise([NUM_PIXELS, *[width] * num_hidden])
    hidden = [layer for size in sizes for layer in (nn.Linear(*size), nn.ReLU())]
    return nn.Sequential(*hidden, nn.Linear(width, num_outputs))


@torch.no_grad()
def write_outcome(
    model: nn.Module,
    make_model: Callable[[], nn.Module],
    test: Callable[[nn.Module], Tensor],
    first_loss: float,
) -> None:
    """Test the model that training has left, and a new one with the weights that the site has saved."""
    site = p2pcodistill.site()
    saved = model if site.name == "alone" else p2pcodistill.load_weights(make_model(), site.folder)
    digest = hashlib.sha256()
    for weight in saved.parameters():
        digest.update(full_tensor(weight.detach()).float().cpu().numpy().tobytes())
    outcome = {
        "first_loss": first_loss,
        "loss": float(test(model.eval())),
        "saved_loss": float(test(saved.eval())),
        "digest": digest.hexdigest(),
    }
    (site.folder / "outcome.json").write_text(json.dumps(outcome))


class Plain:
    """Trains a perceptron on pictures. A habit that notices a fault raises it."""

    num_steps, num_rows, learning_rate = 400, 32, 2e-3
    dtype: torch.dtype | None = None
    """Of autocast."""

    def run(self) -> None:
        """The whole script."""
        self.set_up()
        self.training, self.validation, testing = (rows.to(DEVICE) for rows in self.read_rows())
        torch.manual_seed(0)  # the sites begin alike
        self.model = self.make_model()
        with torch.no_grad():
            first_loss = float(self.loss_on(self.make_model().eval(), testing))
        self.wrapped = self.wrap(self.model)
        self.optimizer = self.make_optimizer()
        self.codistiller = self.join()
        torch.manual_seed(1 + p2pcodistill.site().number)
        for batch in itertools.islice(self.batches(), self.num_steps):
            self.update(self.prepare(batch.inputs), batch.labels)
        self.finish()
        write_outcome(self.model, self.make_model, lambda model: self.loss_on(model, testing), first_loss)
        self.codistiller.close()
        if dist.is_initialized():
            dist.destroy_process_group()

    def set_up(self) -> None:
        """The first lines of the script."""

    def read_rows(self) -> tuple[Rows, Rows, Rows]:
        return site_rows()

    def make_model(self) -> nn.Module:
        return perceptron().to(DEVICE)

    def wrap(self, model: nn.Module) -> Any:
        """What the loop calls, and `join` gets."""
        return model

    def make_optimizer(self) -> Any:
        return torch.optim.AdamW(self.model.parameters(), self.learning_rate)

    def join(self) -> p2pcodistill.Codistiller:
        return p2pcodistill.join(
            self.wrapped,
            self.optimizer,
            validate=self.validate,
            num_steps=self.num_steps,
            weight=len(self.training.labels),
        )

    def prepare(self, inputs: Tensor) -> Tensor:
        """Flat pictures, as the model takes them."""
        return inputs

    def batches(self) -> Iterator[Rows]:
        while True:
            chosen = torch.randint(len(self.training.labels), (self.num_rows,), device=DEVICE)
            inputs = self.training.inputs[chosen]
            yield Rows(inputs + 0.2 * torch.randn_like(inputs), self.training.labels[chosen])

    def loss_on(self, model: nn.Module, rows: Rows) -> Tensor:
        with autocast(DEVICE, self.dtype):
            return functional.cross_entropy(model(self.prepare(rows.inputs)).float(), rows.labels)

    def validate(self, model: nn.Module) -> Tensor:
        return self.loss_on(model, self.validation)

    def training_loss(self, inputs: Tensor, labels: Tensor) -> Tensor:
        with autocast(DEVICE, self.dtype):
            logits = self.wrapped(inputs)
            return functional.cross_entropy(logits.float(), labels) + self.codistiller.loss(
                logits, inputs, labels
            )

    def update(self, inputs: Tensor, labels: Tensor) -> None:
        self.model.zero_grad()
        self.training_loss(inputs, labels).backward()
        self.optimizer.step()
        self.codistiller.step()

    def finish(self) -> None:
        self.codistiller.finish()
