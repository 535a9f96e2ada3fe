"""Distillation from members that are not there: without it, a site that trains last makes the model forget the others."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from p2pcodistill.checkpoint.shards import whole
from p2pcodistill.strategies.base import Batch, Context
from p2pcodistill.strategies.global_model.contribution import Layout
from p2pcodistill.strategies.global_model.training.weights import Weights
from p2pcodistill.teachers.bank import State


class FrozenTeacher:
    """A frozen copy of the global model as those members left it. One forward pass teaches for all of them."""

    def __init__(self, context: Context, layout: Layout) -> None:
        self._context = context
        self._part = context.teachers.student.copy()
        self._weights = Weights(self._part, layout)
        self._state: State = None

    def load(self, weights: Iterable[tuple[str, Tensor]]) -> None:
        """Teach with these weights from now on."""
        self._weights.write(weights)
        self._weights.wait()

    def loss(self, batch: Batch) -> Tensor:
        """How far the student's predictions on `batch` are from those of the copy."""
        context = self._context
        with torch.no_grad():
            theirs, self._state = context.forward(self._part.module, batch.inputs, self._state)
        outputs, logits, theirs = context.gate.outputs, batch.logits, whole(theirs)
        mask = None if batch.mask is None else outputs.spread(batch.mask, logits)
        if mask is not None:  # nothing there, not even NaN, may reach a gradient
            logits, theirs = logits.masked_fill(~mask, 0.0), theirs.masked_fill(~mask, 0.0)
        return outputs.distillation_loss(logits, [theirs], [1.0], context.config, mask=mask)
