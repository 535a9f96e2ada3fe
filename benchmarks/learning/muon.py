"""Muon in float32. PyTorch's orthogonalises in bfloat16, which takes ten times as long on a processor without that type."""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch
from torch import Tensor

MOMENTUM = 0.9
_LINEAR, _CUBIC, _QUINTIC = 3.4445, -4.775, 2.0315
_ADAMW_RMS = 0.2


def _newton_schulz(matrix: Tensor) -> Tensor:
    if matrix.shape[0] > matrix.shape[1]:
        return _newton_schulz(matrix.T).T
    matrix = matrix / matrix.norm().clamp(min=1e-7)
    for _ in range(5):
        gram = matrix @ matrix.T
        matrix = matrix.addmm(gram.addmm(gram, gram, beta=_CUBIC, alpha=_QUINTIC), matrix, beta=_LINEAR)
    return matrix


class Muon(torch.optim.Optimizer):
    """The rule of `torch.optim.Muon` with `adjust_lr_fn="match_rms_adamw"`."""

    def __init__(self, matrices: Iterable[Tensor], *, lr: float, weight_decay: float) -> None:
        super().__init__(matrices, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self) -> None:
        """Update all matrices."""
        (group,) = self.param_groups
        for matrix in group["params"]:
            state = self.state[matrix]
            if not state:
                state["momentum_buffer"] = torch.zeros_like(matrix)
            velocity = state["momentum_buffer"].lerp_(matrix.grad, 1 - MOMENTUM)
            direction = _newton_schulz(matrix.grad.lerp(velocity, MOMENTUM))
            matrix.mul_(1 - group["lr"] * group["weight_decay"])
            matrix.sub_(direction, alpha=group["lr"] * _ADAMW_RMS * math.sqrt(max(matrix.shape)))
