"""Finds the linear layer from which a classifier's logits come, reads its inputs, and replaces its weights.

Axes of tensors: B rows of a batch, T tokens, D features, K classes.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.models.copying import in_eval_mode
from p2pcodistill.errors import ConfigError

MAX_FEATURES = 4096


class LastLayer:
    """The linear layer of `model` whose outputs `probe` returns. Raises ConfigError if there is none that is trained."""

    def __init__(self, model: nn.Module, probe: Callable[[], Tensor]) -> None:
        calls: deque[Any] = deque(maxlen=8)  # all outputs might not fit into memory
        layers = [module for module in model.modules() if isinstance(module, nn.Linear | nn.Dropout)]
        with contextlib.ExitStack() as hooks, torch.no_grad(), in_eval_mode(model):
            for each in layers:
                hooks.enter_context(each.register_forward_hook(lambda *call: calls.append(call)))
            logits_BK = probe()
        found = [
            call
            for call in calls
            if isinstance(call[0], nn.Linear) and _places(call[2], logits_BK) is not None
        ]
        linear, (features,), _ = found[-1] if found else (None, (None,), None)
        if not isinstance(linear, nn.Linear) or not linear.weight.requires_grad:
            raise ConfigError(
                "a head from sums needs a model whose logits come from one linear layer that is trained: choose another "
                "model, or remove [sums]"
            )
        if linear.in_features > MAX_FEATURES:
            raise ConfigError(
                f"a head from sums can have {MAX_FEATURES} inputs, and this model's has {linear.in_features}: choose a "
                "smaller model, or remove [sums]"
            )
        self.model, self.linear = model, linear
        self._dropouts = [it for it, _, output in calls if isinstance(it, nn.Dropout) and output is features]

    @property
    def has_bias(self) -> bool:
        """The heads of causal models have none."""
        return self.linear.bias is not None

    def remove_dropout(self) -> None:
        """Switch off dropout on the layer's inputs: it drowns directions of little variance that a discriminant uses."""
        for dropout in self._dropouts:
            dropout.p = 0.0

    def inputs(self, run: Callable[[], Tensor]) -> Tensor:
        """The features_BD from which the logits of `run` come, as float32 on the CPU."""
        seen: list[Any] = []
        hook = self.linear.register_forward_hook(lambda _, inputs, output: seen.append((inputs[0], output)))
        with hook, torch.no_grad(), in_eval_mode(self.model):
            logits_BK = run()
        features, output = seen[-1]
        places_B = _places(output, logits_BK)
        if places_B is None:
            raise ConfigError(
                "the model's outputs for this site's rows are not finite: check these, and the model"
            )
        rows_B = torch.arange(len(places_B), device=places_B.device)
        features_BD: Tensor = features.reshape(len(rows_B), -1, features.shape[-1])[rows_B, places_B]
        return features_BD.to("cpu", torch.float32)

    @torch.no_grad()
    def write(self, weight_KD: Tensor, bias_K: Tensor) -> None:
        """Replace its weights."""
        self.linear.weight.copy_(weight_KD)
        if self.linear.bias is not None:
            self.linear.bias.copy_(bias_K)


def _places(output: Tensor, logits_BK: Tensor) -> Tensor | None:
    """For each row, the position at which a layer's `output` has its logits; None if there is none. A causal model runs its
    head on all tokens, and then takes the last one."""
    if logits_BK.ndim != 2 or (len(output), output.shape[-1]) != logits_BK.shape:
        return None
    output_BTK = full_tensor(output).reshape(len(output), -1, output.shape[-1])
    is_same_BT = (output_BTK.float() == logits_BK.float()[:, None]).all(2)
    return is_same_BT.byte().argmax(1) if is_same_BT.any(1).all() else None
