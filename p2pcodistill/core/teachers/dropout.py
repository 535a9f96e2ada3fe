"""A student's predictions without dropout, which on a training batch would make any teacher look better than it is."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd

from p2pcodistill.core.teachers.bank import Forward, own_containers


def has_dropout(model: nn.Module) -> bool:
    """Whether a layer drops something in its present mode. Attention and recurrent layers only keep the rate."""
    return any(
        module.p > 0
        if isinstance(module, _DropoutNd)
        else any(
            "dropout" in name and type(rate) is float and rate > 0 for name, rate in vars(module).items()
        )
        for module in model.modules()
        if module.training
    )


@torch.no_grad()
def predict_without_dropout(model: nn.Module, forward: Forward, inputs: Any) -> Tensor:
    """The logits in eval mode. This may be called between a forward pass and its backward pass."""
    # Not `eval`, with which some adapters merge their weights.
    training = [module for module in model.modules() if module.training]
    try:
        for module in training:
            module.training = False
        logits, _ = forward(model, own_containers(inputs), None)
    finally:
        for module in training:
            module.training = True
        torch.clear_autocast_cache()  # a later pass would get no gradient through weights that were cast here
    return logits
