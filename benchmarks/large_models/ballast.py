"""A model that is large to exchange, and costs nothing to train."""

from __future__ import annotations

import torch
from torch import Tensor, nn

NUM_INPUTS, NUM_CLASSES = 64, 4
MOVE_RMS = 1e-3
"""How far the ballast moves in an interval."""
_WIDTH, _WEIGHT_RMS, _NOISE_SIZE = 512, 0.02, 1 << 20
_BLOCK = [(3 * _WIDTH, _WIDTH), (_WIDTH, _WIDTH), (4 * _WIDTH, _WIDTH), (_WIDTH, 4 * _WIDTH), (_WIDTH,)]


class BallastModel(nn.Module):
    """A small classifier, and `ballast` in the shapes of a transformer, a quarter of it in one embedding."""

    def __init__(self, num_weights: int) -> None:
        super().__init__()
        num_blocks = int(0.75 * num_weights / (12 * _WIDTH**2))
        num_rows = max(1, num_weights // _WIDTH - 12 * _WIDTH * num_blocks)
        shapes = [(num_rows, _WIDTH), *_BLOCK * num_blocks]
        self.ballast = nn.ParameterList(torch.empty(shape).normal_(0, _WEIGHT_RMS) for shape in shapes)
        self.head = nn.Linear(NUM_INPUTS, NUM_CLASSES)

    def forward(self, inputs: Tensor, *, reads_ballast: bool = False) -> Tensor:
        """Only tensors that have had a gradient are averaged, so the first steps have to read the ballast."""
        logits: Tensor = self.head(inputs)
        return logits + sum(weight.sum() for weight in self.ballast) * 1e-9 if reads_ballast else logits


def labels_of(inputs: Tensor) -> Tensor:
    """What the classifier learns."""
    return inputs[:, :NUM_CLASSES].argmax(1)


class RandomWalk:
    """Stands in for the updates of the ballast. Drawing a number for each weight would take longer than an exchange."""

    def __init__(self, model: BallastModel) -> None:
        self._model, self._noise = model, torch.randn(2 * _NOISE_SIZE).to(model.head.weight.device)

    def move(self, rms: float, generator: torch.Generator) -> None:
        """One step."""
        for weight in self._model.ballast:
            for piece in weight.detach().view(-1).split(_NOISE_SIZE):
                first = int(torch.randint(_NOISE_SIZE, (), generator=generator))
                piece.add_(self._noise[first : first + len(piece)], alpha=rms)
