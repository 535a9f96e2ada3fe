"""Makes the last validation in a site's log that of the model which the script keeps, such as its restored best epoch."""

from __future__ import annotations

import os
from collections import deque
from dataclasses import replace
from typing import TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.core.teachers.sharding import has_shards
from p2pcodistill.core.telemetry.training_events import Evaluated

Sample: TypeAlias = dict[str, Tensor]
"""A few numbers of some trained tensors, by name. It is empty if they cannot be read."""
_NUM_TENSORS, _NUM_NUMBERS, _MAX_VALIDATIONS = 4, 32, 4096


class KeptModel:
    """On rank 0: remembers a sample of the weights of `model` at each validation."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.pid = os.getpid()
        self._names: list[str] = []
        self._validations: deque[tuple[Sample, Evaluated]] = deque(maxlen=_MAX_VALIDATIONS)
        self.last: Evaluated | None = None
        """The last validation in the log."""
        self.saved: Sample | None = None
        """The weights of a checkpoint that is kept in place of the model."""
        self.has_changed = False
        """Whether the script has told of other weights since the last validation, which counts without a sample."""

    def note(self, event: Evaluated) -> None:
        """The weights as they are now have been validated."""
        self._validations.append((self.sample(), event))
        self.last, self.has_changed = event, False

    def sample(self) -> Sample:
        """Of the weights as they are now. This waits for their device."""
        if has_shards(self._model):
            return {}
        weights = {
            name: each.detach()
            for name, each in self._model.named_parameters()
            if not nn.parameter.is_lazy(each) and type(each.data) is Tensor and not each.is_meta
        }
        if not self._names:
            trained = [name for name in weights if self._model.get_parameter(name).requires_grad]
            self._names = trained[:_NUM_TENSORS] + trained[-_NUM_TENSORS:]
        return {
            name: weights[name].flatten()[:: weights[name].numel() // _NUM_NUMBERS | 1].to("cpu", copy=True)
            for name in self._names
            if name in weights
        }

    def validation(self, step: int) -> Evaluated | None:
        """What should be the `last` validation after `step` updates: that of the kept weights, if they have had one."""
        if self.last is None:
            return None
        sample = self.saved or self.sample()
        found = next((event for of, event in reversed(self._validations) if _are_alike(of, sample)), None)
        if found is not None:
            return replace(found, step=self.last.step if found is self._validations[-1][1] else step)
        # Updates since the last validation explain other weights, too.
        return replace(self.last, is_outdated=self.has_changed or (bool(sample) and self.last.step == step))


def _are_alike(old: Sample, new: Sample) -> bool:
    """The model may have been cast, and a schedule-free optimizer rounds whenever it changes its mode."""
    return bool(new) and all(
        name in old
        and old[name].shape == each.shape
        and torch.allclose(old[name].to(each.dtype), each, rtol=1e-5, atol=1e-7, equal_nan=True)
        for name, each in new.items()
    )
