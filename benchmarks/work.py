"""Counts a site's work: the rows that go through its model and all copies of it, in forward passes."""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import nn

TRAINING_PASSES = 3
"""What a training row counts: a backward pass costs two forward passes."""


class Work:
    """`num_passes` is the count so far. Read it before the test rows go through the model."""

    def __init__(self) -> None:
        self.num_passes = 0

    def watch[Model: nn.Module](self, model: Model) -> Model:
        """Count the rows of `model`, and return it. It gets a subclass, since the library's copies leave out hooks."""
        kind = type(model)

        @functools.wraps(kind.forward)
        def forward(module: Model, *inputs: Any, **named: Any) -> Any:
            batch = next(each for each in (*inputs, *named.values()) if isinstance(each, torch.Tensor))
            is_trained = module.training and torch.is_grad_enabled()
            self.num_passes += len(batch) * (TRAINING_PASSES if is_trained else 1)
            return kind.forward(module, *inputs, **named)

        model.__class__ = type(kind.__name__, (kind,), {"forward": forward, "__module__": kind.__module__})
        return model
