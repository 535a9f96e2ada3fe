"""An exponential moving average (EMA) of the student's weights, which can be published, or evaluated and kept, instead of
the last weights.

Averaging over many steps removes the noise of the last few.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_names
from p2pcodistill.core.models.part import ModelPart


class MovingAverage:
    """The average of `model`'s parameters and persistent buffers (such as the statistics of batch norm), with `decay` per
    step; of a `ModelPart`, only the exchanged tensors are averaged and copied.

    Anything that is not a floating-point number, such as a counter, and buffers that are not persistent are taken from
    the model. The first 1 / (1 - decay) steps count equally, so that the first model in the average weighs no more than
    the others. Memory: one more copy of what is averaged, plus one in float32 for tensors in half precision.
    """

    def __init__(self, model: nn.Module | ModelPart, decay: float) -> None:
        self._decay = decay
        self._num_steps = 0
        self._copy = ModelPart.of(model).copy()
        self._module = self._copy.module
        self._model = model = ModelPart.of(model).module
        pairs = [
            ((name, theirs), own)
            for (name, theirs), own in zip(model.named_parameters(), self._module.parameters(), strict=True)
            if own is not theirs  # otherwise, it is frozen, and the copy shares it
        ]
        self._averaged = [name for (name, _), own in pairs if own.is_floating_point()]
        self._published = [own for _, own in pairs if own.is_floating_point()]
        self._exact = {name: own for (name, _), own in pairs if not own.is_floating_point()}
        # In half precision, small steps would be lost to rounding.
        self._averages = [own.to(torch.promote_types(own.dtype, torch.float32)) for own in self._published]
        self._modules = list(zip(self._module.modules(), model.modules(), strict=True))
        self._buffers = {
            f"{prefix}.{name}".lstrip("."): _AveragedBuffer(own, others, name, _full_precision_copy(buffer))
            for (prefix, others), own in zip(model.named_modules(), self._module.modules(), strict=True)
            for name, buffer in others._buffers.items()
            if buffer is not None
            and buffer is not own._buffers[name]
            and buffer.is_floating_point()
            and name not in others._non_persistent_buffers_set
        }

    @property
    def has_begun(self) -> bool:
        """Whether the average contains any step yet."""
        return self._num_steps > 0

    @torch.no_grad()
    def update(self) -> None:
        """Add the model as it is now to the average. Call this after every step, starting with the first that should
        count."""
        pairs = zip(self._averaged, self._averages, strict=True)
        # Looked up at each step, because `load_state_dict(assign=True)` replaces the parameters of a model.
        sources = [self._model.get_parameter(name).to(average.dtype) for name, average in pairs]
        self._num_steps += 1
        weight = max(1 - self._decay, 1 / self._num_steps)
        torch._foreach_lerp_(self._averages, sources, weight)
        for buffer in self._buffers.values():
            buffer.update(weight)

    @torch.no_grad()
    def shift(self, moved: Mapping[str, Tensor]) -> None:
        """Add `moved` to the average, after the model's weights were changed by that amount outside of an optimizer step."""
        own_name = own_names(self._model)
        for name, average in zip(self._averaged, self._averages, strict=True):
            if own_name(name) in moved:
                average += moved[own_name(name)].to(average)

    def restart(self) -> None:
        """Restart the average at the next update, because the model's weights have been replaced."""
        self._num_steps = 0

    def part(self) -> ModelPart:
        """Return the exchanged part of the averaged model."""
        self.model()
        return self._copy

    @torch.no_grad()
    def model(self) -> nn.Module:
        """The model with the averaged values as they are now. Every call returns the same module.

        Before the first update, it is the model that the average was created with.
        """
        for published, average in zip(self._published, self._averages, strict=True):
            published.copy_(average)
        for name, own in self._exact.items():
            own.copy_(self._model.get_parameter(name))
        averaged = {(buffer.own, buffer.name) for buffer in self._buffers.values()}
        for own_module, others in self._modules:
            for name, other in others._buffers.items():
                if (own_module, name) not in averaged:
                    own_module._buffers[name] = other
        for buffer in self._buffers.values():
            getattr(buffer.own, buffer.name).copy_(buffer.average)
        return self._module

    def state_dict(self) -> dict[str, Any]:
        """Plain data and tensors: the average, and the number of steps in it."""
        tensors: dict[str, Tensor] = {}
        if self.has_begun:
            tensors = dict(zip(self._averaged, self._averages, strict=True))
            tensors |= {name: buffer.average for name, buffer in self._buffers.items()}
        return {"num_steps": self._num_steps, "tensors": tensors}

    @torch.no_grad()
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`."""
        self._num_steps = state["num_steps"]
        tensors: Mapping[str, Tensor] = state["tensors"]
        for name, average in zip(self._averaged, self._averages, strict=True):
            if name in tensors:
                average.copy_(tensors[name])
        for name, buffer in self._buffers.items():
            if name in tensors:
                buffer.average.copy_(tensors[name])


@dataclass(frozen=True, slots=True)
class _AveragedBuffer:
    """A buffer of the averaged copy (`own`) and of the original model (`others`), and the average of its values."""

    own: nn.Module
    others: nn.Module
    name: str
    average: Tensor

    def update(self, weight: float) -> None:
        # Looked up at each step, because a module may have replaced the tensor.
        source: Tensor = getattr(self.others, self.name).to(self.average.dtype)
        # Values that have not changed stay exactly the same, so that a mask of infinities does not become NaN.
        moved = self.average.lerp(source, weight)
        self.average.copy_(torch.where(self.average == source, source, moved))


def _full_precision_copy(tensor: Tensor) -> Tensor:
    """A separate copy, in float32 if the tensor is in half precision."""
    return tensor.detach().to(torch.promote_types(tensor.dtype, torch.float32), copy=True)
