"""Habits that lie in the loop: precision, graphs, loaders and random numbers."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import p2pcodistill
from benchmarks.gpu_check.habits.models import RecurrentModel
from benchmarks.gpu_check.habits.plain import (
    DEVICE,
    HALF,
    IS_GPU,
    NUM_CLASSES,
    NUM_PIXELS,
    Plain,
    Rows,
    perceptron,
    seeded,
)
from benchmarks.precision import autocast


class OneAutocastBlock(Plain):
    """`step` and `finish` are inside of autocast, whose cache of cast weights must not outlive a change of them."""

    dtype = HALF

    def update(self, inputs: Tensor, labels: Tensor) -> None:
        with autocast(DEVICE, HALF):
            super().update(inputs, labels)

    def validate(self, model: nn.Module) -> Tensor:
        inputs, weight = self.validation.inputs, model[0].weight
        with autocast(DEVICE, HALF):
            if not torch.equal(functional.linear(inputs, weight), functional.linear(inputs, weight.to(HALF))):
                raise SystemExit("validate has computed with outdated weights from autocast's cache")
        return super().validate(model)

    def finish(self) -> None:
        with autocast(DEVICE, HALF):
            super().finish()


class LossScaler(Plain):
    """float16 with a scale so high that the first updates are skipped; accumulation, clipping and a fused optimizer."""

    dtype = torch.float16

    def make_optimizer(self) -> Any:
        self._scaler = torch.amp.GradScaler(DEVICE.type, init_scale=2.0**24, growth_interval=50)
        return torch.optim.AdamW(self.model.parameters(), self.learning_rate, fused=True)

    def update(self, inputs: Tensor, labels: Tensor) -> None:
        self.model.zero_grad()
        for half in (slice(0, None, 2), slice(1, None, 2)):
            self._scaler.scale(0.5 * self.training_loss(inputs[half], labels[half])).backward()
        self._scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self._scaler.step(self.optimizer)
        self._scaler.update()
        self.codistiller.step()

    def finish(self) -> None:
        if (scale := self._scaler.get_scale()) < 1:
            raise SystemExit(f"gradients have overflowed so often that the loss scale is {scale}")
        super().finish()


class Bfloat16Weights(Plain):
    """No weight is in float32, and the optimizer has its rate and its count of steps on the device."""

    def make_model(self) -> nn.Module:
        return perceptron().to(DEVICE, torch.bfloat16)

    def make_optimizer(self) -> Any:
        rate = torch.tensor(self.learning_rate, device=DEVICE)
        return torch.optim.AdamW(self.model.parameters(), rate, fused=True, capturable=IS_GPU)

    def prepare(self, inputs: Tensor) -> Tensor:
        return inputs.to(torch.bfloat16)


class CudaGraphs(Plain):
    """With `reduce-overhead`, a call of the model writes into the memory of its last outputs."""

    def wrap(self, model: nn.Module) -> Any:
        return torch.compile(model, **{"mode": "reduce-overhead"} if IS_GPU else {"backend": "aot_eager"})

    def update(self, inputs: Tensor, labels: Tensor) -> None:
        torch.compiler.cudagraph_mark_step_begin()
        super().update(inputs, labels)


def _one_ahead(loader: DataLoader[Any]) -> Iterator[Rows]:
    """A stream of its own copies the next batch while this one is used."""
    if not IS_GPU:
        yield from map(Rows._make, loader)
        return
    copying, arrived = torch.cuda.Stream(), []
    for batch in loader:
        with torch.cuda.stream(copying):
            rows = Rows._make(tensor.to(DEVICE, non_blocking=True) for tensor in batch)
        yield from arrived
        torch.cuda.current_stream().wait_stream(copying)
        for tensor in rows:
            tensor.record_stream(torch.cuda.current_stream())
        arrived = [rows]
    yield from arrived


class Prefetching(Plain):
    """Each epoch forks a loader's worker anew. Batches are pinned and prefetched, also within `validate`."""

    def batches(self) -> Iterator[Rows]:
        inputs, labels = (torch.cat([tensor] * 40) for tensor in self.training.to("cpu"))
        rows = TensorDataset(inputs + 0.2 * torch.randn_like(inputs), labels)
        loader = DataLoader(
            rows,
            self.num_rows,
            shuffle=True,
            num_workers=1,
            pin_memory=IS_GPU,
            multiprocessing_context="fork",
        )
        while True:
            yield from _one_ahead(loader)

    def validate(self, model: nn.Module) -> Tensor:
        loader = DataLoader(TensorDataset(*self.validation.to("cpu")), 128, pin_memory=IS_GPU)
        return torch.stack([self.loss_on(model, rows) for rows in _one_ahead(loader)]).mean()


class Deterministic(Plain):
    """Dropout and `validate` draw random numbers. Data never repeat and the neighbour is poor, so no teacher is needed."""

    num_rows = 64

    def set_up(self) -> None:
        os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
        torch.use_deterministic_algorithms(True)
        self._rule = torch.randn(NUM_PIXELS, NUM_CLASSES, generator=seeded(0)).to(DEVICE)
        if p2pcodistill.site().number:
            self.learning_rate /= 30

    def _labelled(self, inputs: Tensor) -> Rows:
        return Rows(inputs, (inputs @ self._rule).argmax(1))

    def read_rows(self) -> tuple[Rows, Rows, Rows]:
        first, second, third = torch.randn(3, 1000, NUM_PIXELS, generator=seeded(1)).to(DEVICE)
        return self._labelled(first), self._labelled(second), self._labelled(third)

    def make_model(self) -> nn.Module:
        return perceptron(num_hidden=1).insert(2, nn.Dropout(0.2)).to(DEVICE)

    def batches(self) -> Iterator[Rows]:
        while True:
            yield self._labelled(torch.randn(self.num_rows, NUM_PIXELS, device=DEVICE))

    def validate(self, model: nn.Module) -> Tensor:
        inputs, labels = self.validation
        return self.loss_on(model, Rows(inputs + 0.01 * torch.randn_like(inputs), labels))


class DeterministicRecurrent(Deterministic):
    """cuDNN's dropout between recurrent layers has a random state of its own."""

    def make_model(self) -> nn.Module:
        return RecurrentModel().to(DEVICE)
