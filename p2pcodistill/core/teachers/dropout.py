"""A student's predictions without dropout, which on a training batch would make any teacher look better than it is."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd

from p2pcodistill.core.teachers.bank import Forward, State, own_containers


def has_dropout(model: nn.Module) -> bool:
    """Whether a layer drops something in its present mode."""
    return any(_drops(module) for module in model.modules() if module.training)


def _drops(module: nn.Module) -> bool:
    if isinstance(module, _DropoutNd):
        return module.p > 0
    # Attention and recurrent layers only keep the rate.
    return any("dropout" in name and type(rate) is float and rate > 0 for name, rate in vars(module).items())


def can_run_again(model: nn.Module) -> bool:
    """Whether `predict_without_dropout` leaves no trace. Hooks would see it, and `max_norm` writes to the weights."""
    return not any(module._forward_hooks or getattr(module, "max_norm", None) for module in model.modules())


@torch.no_grad()
def predict_without_dropout(
    model: nn.Module, forward: Forward, inputs: Any, state: State
) -> tuple[Tensor, State]:
    """What `forward` returns in eval mode. This may be called between a forward pass and its backward pass.

    The modules get copies of their attributes meanwhile, as they may keep auxiliary losses or caches there. `eval` is not
    called, because some adapters then merge their weights."""
    attributes = {module: vars(module) for module in model.modules()}
    try:
        for module, own in attributes.items():
            copies = {name: value.copy() for name, value in own.items() if type(value) in (dict, list)}
            module.__dict__ = own | copies | {"training": False}
        with torch.compiler.set_stance("force_eager"):
            return forward(model, own_containers(inputs), state)
    finally:
        for module, own in attributes.items():
            module.__dict__ = own
        torch.clear_autocast_cache()  # a later pass would get no gradient through weights that were cast here
