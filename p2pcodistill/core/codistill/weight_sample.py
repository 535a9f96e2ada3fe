"""Fingerprints a model by a few sampled weights, so that the same weights can be recognised later."""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Iterable
from typing import TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.core.models.sharding import has_shards

Sample: TypeAlias = dict[str, Tensor]
"""A few values of some trainable tensors and running statistics, by name. It is empty for a sharded model."""
_NUM_TENSORS, _NUM_VALUES = 4, 32


class WeightFingerprinter:
    """Samples `model`, always at the same indices."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._names: list[str] = []

    def take(self) -> Sample:
        """Sample the present weights. The sample stays on their device, so this does not synchronise with the GPU."""
        if has_shards(self._model):
            return {}
        if not self._names:
            weights = _readable((*self._model.named_parameters(), *self._model.named_buffers()))
            trained = [name for name, each in weights.items() if each.requires_grad]
            means = [name for name in weights if name.endswith("running_mean")]
            self._names = trained[:_NUM_TENSORS] + trained[_NUM_TENSORS:][-_NUM_TENSORS:] + means[-1:]
        weights = _readable((name, self._find(name)) for name in self._names)
        return {
            name: each.detach().flatten()[:: each.numel() // _NUM_VALUES | 1].clone()
            for name, each in weights.items()
        }

    def take_to_host(self) -> Sample:
        """Like `take`, but copies the sample to the host, which synchronises once with each GPU."""
        sample = self.take()
        queued = {name: each.to("cpu", non_blocking=each.is_cuda) for name, each in sample.items()}
        for gpu in {each.device for each in sample.values() if each.is_cuda}:
            torch.cuda.current_stream(gpu).synchronize()
        return {
            name: each.clone()
            for name, each in queued.items()
            # Clone out of pinned memory, because thousands of samples are kept.
        }

    def _find(self, name: str) -> object:
        """Look up a tensor by its attribute path, which is much faster than the fallback of listing all tensors."""
        with contextlib.suppress(AttributeError):
            return operator.attrgetter(name)(self._model)
        return dict((*self._model.named_parameters(), *self._model.named_buffers())).get(name)


def _readable(named: Iterable[tuple[str, object]]) -> dict[str, Tensor]:
    return {
        name: each
        for name, each in named
        if isinstance(each, Tensor)
        and not nn.parameter.is_lazy(each)
        and type(each.data) is Tensor
        and not each.is_meta
    }


def fingerprints_match(old: Sample, new: Sample) -> bool:
    """Whether two samples are of the same weights. The comparison has a tolerance, because the model may have been cast or
    moved, and a schedule-free optimizer causes rounding errors whenever it switches between train and eval mode."""
    return bool(new) and all(
        name in old
        and old[name].shape == each.shape
        and torch.allclose(old[name].to(each), each, rtol=1e-5, atol=1e-7, equal_nan=True)
        for name, each in new.items()
    )
