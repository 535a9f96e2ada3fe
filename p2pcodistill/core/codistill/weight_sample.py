"""A few of a model's weights, by which these are recognised later."""

from __future__ import annotations

from typing import TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.core.models.sharding import has_shards

Sample: TypeAlias = dict[str, Tensor]
"""A few numbers of some trained tensors and running statistics, by name. It is empty for a sharded model."""
_NUM_TENSORS, _NUM_NUMBERS = 4, 32


class Sampler:
    """Always reads the same places of `model`."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._names: list[str] = []

    def take(self) -> Sample:
        """Of the weights as they are now. It stays on their device, and does not wait for that."""
        if has_shards(self._model):
            return {}
        weights = {
            name: each
            for name, each in (*self._model.named_parameters(), *self._model.named_buffers())
            if not nn.parameter.is_lazy(each) and type(each.data) is Tensor and not each.is_meta
        }
        if not self._names:
            trained = [name for name, each in weights.items() if each.requires_grad]
            means = [name for name in weights if name.endswith("running_mean")]
            self._names = trained[:_NUM_TENSORS] + trained[_NUM_TENSORS:][-_NUM_TENSORS:] + means[-1:]
        return {
            name: weights[name].detach().flatten()[:: weights[name].numel() // _NUM_NUMBERS | 1].clone()
            for name in self._names
            if name in weights
        }


def are_alike(old: Sample, new: Sample) -> bool:
    """The model may have been cast or moved, and a schedule-free optimizer rounds whenever it changes its mode."""
    return bool(new) and all(
        name in old
        and old[name].shape == each.shape
        and torch.allclose(old[name].to(each), each, rtol=1e-5, atol=1e-7, equal_nan=True)
        for name, each in new.items()
    )
