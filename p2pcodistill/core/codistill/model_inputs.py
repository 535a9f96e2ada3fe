"""Determines which inputs a model needs to return logits for every position, if the script has passed no `forward`."""

from __future__ import annotations

import inspect
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.core.models.copying import in_eval_mode
from p2pcodistill.core.models.forward import forward_stateless
from p2pcodistill.core.models.sharding import has_shards

_NAMES_OF_TARGETS = ("targets", "target", "labels", "y")


def needs_targets(model: nn.Module, logits: Tensor, inputs: Any, targets: Any) -> bool:
    """Whether `model(inputs)` only predicts the last position, and `model(inputs, targets)` all of them, as in nanoGPT.

    Only a model whose signature suggests this is tried. A sharded one is not: it is between its two passes.
    """
    if not (isinstance(inputs, Tensor) and isinstance(targets, Tensor) and logits.ndim == 3):
        return False
    second = [*inspect.signature(model.forward).parameters.values()][1:2]
    if not second or second[0].name not in _NAMES_OF_TARGETS or has_shards(model):
        return False
    if second[0].default is inspect.Parameter.empty:
        return True
    with torch.no_grad(), in_eval_mode(model):
        predicted, _ = forward_stateless(model, inputs, None)
    return not isinstance(predicted, Tensor) or predicted.shape != logits.shape
