"""Fingerprints a model by a sample of a few of its tensors, so that the same weights can be recognised later."""

from __future__ import annotations

import contextlib
import operator

import numpy as np
import torch
from torch import Tensor, nn

from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.observer.sampling import WeightSample, WeightSampler, is_readable

type Fingerprint = WeightSample | None
"""None for a sharded model."""
_NUM_TENSORS, _NUM_VALUES = 4, 32


class WeightFingerprinter:
    """Samples the first and the last trainable tensors of `model`, and one of its running statistics."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._names: list[str] = []

    def take(self) -> Fingerprint:
        """Sample the present weights. The sample stays on their device, so this does not synchronise with the GPU."""
        if has_shards(self._model):
            return None
        if not self._names:
            tensors = {name: each for name, each in self._tensors().items() if is_readable(each)}
            trained = [name for name, each in tensors.items() if each.requires_grad]
            means = [name for name in tensors if name.endswith("running_mean")]
            self._names = trained[:_NUM_TENSORS] + trained[_NUM_TENSORS:][-_NUM_TENSORS:] + means[-1:]
        found = {name: each for name in self._names if isinstance(each := self._find(name), Tensor)}
        sample = WeightSampler(found, _NUM_VALUES).take()
        return sample if sample.parts else None

    def take_to_host(self) -> Fingerprint:
        """Like `take`, but copies the sample to the host, which synchronises with the GPU."""
        sample = self.take()
        return sample and sample._replace(parts=[torch.from_numpy(sample.to_host())], order_S=None)

    def _tensors(self) -> dict[str, Tensor]:
        return dict((*self._model.named_parameters(), *self._model.named_buffers()))

    def _find(self, name: str) -> object:
        """Look up a tensor by its attribute path, which is much faster than the fallback of listing all tensors."""
        with contextlib.suppress(AttributeError):
            return operator.attrgetter(name)(self._model)
        return self._tensors().get(name)


def fingerprints_match(old: Fingerprint, new: Fingerprint) -> bool:
    """Whether two samples are of the same weights. The comparison has a tolerance, because the model may have been cast or
    moved, and a schedule-free optimizer causes rounding errors whenever it switches between train and eval mode."""
    if old is None or new is None or old.layout.sizes != new.layout.sizes:
        return False
    tolerance = max(1e-5, new.rounding if new.rounding > old.rounding else 0.0)
    return np.allclose(old.to_host(), new.to_host(), rtol=tolerance, atol=1e-7, equal_nan=True)
