"""Habits that lie in the model."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint

from benchmarks.gpu_check.habits.plain import DEVICE, HALF, IS_GPU, NUM_CLASSES, NUM_PIXELS, SIDE, Plain


class RecurrentModel(nn.Module):
    """Reads a picture in four parts."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.lower = nn.LSTM(NUM_PIXELS // 4, width, num_layers=2, dropout=0.2, batch_first=True)
        self.upper = nn.GRU(width, width, bidirectional=True, batch_first=True)
        self.head = nn.Linear(2 * width, NUM_CLASSES)

    def forward(self, inputs: Tensor) -> Tensor:
        states, _ = self.lower(inputs.unflatten(1, (4, -1)))
        states, _ = self.upper(states)
        return self.head(states.mean(1))


class Recurrent(Plain):
    """cuDNN warns unless a recurrent layer has its weights in one block, also in a teacher."""

    learning_rate = 1e-2

    def make_model(self) -> nn.Module:
        return RecurrentModel().to(DEVICE)


class NormalisedWeights(Plain):
    """Both generations of weight and spectral norm. The older keeps a computed tensor, which `to` does not move."""

    learning_rate = 6e-3

    def update(self, inputs: Tensor, labels: Tensor) -> None:
        """The rate decays, or the loss would still jump by a tenth in the last steps."""
        self.optimizer.param_groups[0]["lr"] = self.learning_rate * (
            1 - self.codistiller.num_steps / self.num_steps
        )
        super().update(inputs, labels)

    def make_model(self) -> nn.Module:
        width = 96
        return nn.Sequential(
            nn.utils.weight_norm(nn.Linear(NUM_PIXELS, width)),
            nn.ReLU(),
            nn.utils.spectral_norm(nn.Linear(width, width)),
            nn.ReLU(),
            parametrizations.spectral_norm(nn.Linear(width, width)),
            nn.ReLU(),
            parametrizations.weight_norm(nn.Linear(width, NUM_CLASSES)),
        ).to(DEVICE)


class _Attention(nn.Module):
    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.embedding, self.positions = nn.Linear(SIDE, width), nn.Parameter(0.1 * torch.randn(SIDE, width))
        self.projection, self.head = nn.Linear(width, 3 * width), nn.Linear(SIDE * width, NUM_CLASSES)

    def _attend(self, lines: Tensor) -> Tensor:
        parts = (part.unflatten(2, (2, -1)).transpose(1, 2) for part in self.projection(lines).chunk(3, 2))
        return functional.scaled_dot_product_attention(*parts, is_causal=True).transpose(1, 2).flatten(2)

    def forward(self, inputs: Tensor) -> Tensor:
        lines = self.embedding(inputs.unflatten(1, (SIDE, SIDE))) + self.positions
        return self.head((lines + checkpoint(self._attend, lines, use_reentrant=False)).flatten(1))


class Compiled(Plain):
    """`torch.compile` around fused attention with activation checkpointing, under autocast."""

    dtype = HALF

    def make_model(self) -> nn.Module:
        return _Attention().to(DEVICE)

    def wrap(self, model: nn.Module) -> Any:
        return torch.compile(model, backend="inductor" if IS_GPU else "aot_eager")


class MovingAverage(Plain):
    """A ResNet of timm in `channels_last`, which gets the weights of timm's moving average before `finish`."""

    num_steps = 300
    dtype = HALF if IS_GPU else None

    def make_model(self) -> nn.Module:
        from timm.models.resnet import BasicBlock, ResNet

        model = ResNet(BasicBlock, (1,) * 4, NUM_CLASSES, in_chans=1, channels=(16, 16, 32, 32))
        return model.to(DEVICE, memory_format=torch.channels_last)

    def wrap(self, model: nn.Module) -> Any:
        from timm.utils import ModelEmaV3

        self._average = ModelEmaV3(model, decay=0.95)
        return model

    def prepare(self, inputs: Tensor) -> Tensor:
        enlarged = functional.interpolate(inputs.unflatten(1, (1, SIDE, SIDE)), 2 * SIDE)
        return enlarged.contiguous(memory_format=torch.channels_last)

    def update(self, inputs: Tensor, labels: Tensor) -> None:
        super().update(inputs, labels)
        self._average.update(self.model)

    def finish(self) -> None:
        self.model.load_state_dict(self._average.module.state_dict())
        super().finish()


class _Table(nn.Module):
    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.table, self.head = nn.Embedding(5000, width, sparse=True), nn.Linear(width, NUM_CLASSES)
        nn.init.normal_(self.table.weight, std=0.01)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.table(tokens).sum(1) / SIDE)


class SparseGradients(Plain):
    """A table with sparse gradients, few of whose rows are ever read. It has an optimizer of its own."""

    learning_rate = 5e-3

    def make_model(self) -> nn.Module:
        return _Table().to(DEVICE)

    def make_optimizer(self) -> Any:
        return [
            torch.optim.SparseAdam([self.model.table.weight], self.learning_rate),
            torch.optim.Adam(self.model.head.parameters(), self.learning_rate, foreach=True),
        ]

    def prepare(self, inputs: Tensor) -> Tensor:
        """A token for each pixel, which tells its sign."""
        return 2 * torch.arange(NUM_PIXELS, device=DEVICE) + (inputs > 0)

    def update(self, inputs: Tensor, labels: Tensor) -> None:
        self.model.zero_grad()
        self.training_loss(inputs, labels).backward()
        for optimizer in self.optimizer:
            optimizer.step()
        self.codistiller.step()
