"""Moves a model's trained weights between its devices and one flat vector on the host."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from p2pcodistill.checkpoint.shards import whole
from p2pcodistill.checkpoint.snapshot import own_names
from p2pcodistill.errors import ConfigError
from p2pcodistill.strategies.global_model.contribution import Layout
from p2pcodistill.teachers.part import ModelPart

_SECOND_MOMENT = "exp_avg_sq"
"""Where Adam, AdamW and their relatives keep the moving average of squared gradients."""
_MOMENTS = ("exp_avg", _SECOND_MOMENT, "max_exp_avg_sq", "step")
_RUNNING = ("running_mean", "running_var", "num_batches_tracked")


class Weights:
    """The trained weights of `part`. If that is sharded, all ranks have to call the methods that read, in the same order."""

    def __init__(self, part: ModelPart, layout: Layout) -> None:
        """Raises ConfigError for parameters that are not real numbers."""
        self._part, self._layout = part, layout
        tensors = part.read().tensors
        self._dtypes = {name: tensors[name].dtype for name in layout.shapes}
        for name, dtype in self._dtypes.items():
            if not dtype.is_floating_point:
                raise ConfigError(f"the parameter {name!r} is {dtype}, but a global model needs real numbers")
        self.is_exact = all(dtype.itemsize >= 4 for dtype in self._dtypes.values())
        """Whether small changes can be added to the weights. In half precision, they would be rounded away."""
        self._written: dict[str, Tensor] = {}

    def read(self) -> tuple[Tensor, dict[str, Tensor]]:
        """Copies of the weights, in float32, and of the buffers that travel."""
        state = self._part.read()
        return self._gather(state.tensors), {
            name: whole(state.tensors[name]).to("cpu", copy=True, memory_format=torch.contiguous_format)
            for name in sorted(state.buffers)
        }

    def read_second_moments(self, optimizer: torch.optim.Optimizer) -> Tensor:
        """The optimizer's mean squared gradients; 0 where it keeps none."""
        own_name = own_names(self._part.module)
        names = {parameter: own_name(name) for name, parameter in self._part.module.named_parameters()}
        moments, corrections = {}, {}
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                state = optimizer.state.get(parameter, {})
                found = state.get(_SECOND_MOMENT)
                if parameter in names and isinstance(found, Tensor) and found.shape == parameter.shape:
                    moments[names[parameter]] = found
                    # The average begins at 0, and sites may have made different numbers of steps.
                    decay, step = group.get("betas", (0, 0))[1], state.get("step", group.get("step", 1))
                    corrections[names[parameter]] = 1 - float(decay) ** max(1.0, float(step))
        moments_N = self._gather(moments)
        for name, part in self._layout.split(moments_N).items():
            part /= corrections.get(name, 1.0)
        return moments_N

    def rounded(self, vector_N: Tensor) -> Tensor:
        """The weights that `read` returns after `vector_N` has been written."""
        result_N = vector_N.clone()
        if not self.is_exact:
            for name, part in self._layout.split(result_N).items():
                part.copy_(part.to(self._dtypes[name]))
        return result_N

    @torch.no_grad()
    def write(self, vector_N: Tensor, buffers: Mapping[str, Tensor] | None = None) -> None:
        """Replace the weights, and the `buffers` that are given."""
        own = self._part.state(keep_vars=True)
        for name, values in self._part.cut({**self._layout.split(vector_N), **(buffers or {})}):
            if name in own:  # marks are no tensors of the model
                own[name].copy_(values)
        if not self._part.is_sharded:
            self._written = own

    @torch.no_grad()
    def write_running_statistics(self, buffers: Mapping[str, Tensor]) -> None:
        """On this rank alone: replace those of batch normalisation and its relatives by their values in `buffers`."""
        for name, own in self._part.state().items():
            if name in buffers and name.rpartition(".")[2] in _RUNNING and type(own) is Tensor:
                own.copy_(buffers[name])

    @torch.no_grad()
    def add(self, vector_N: Tensor) -> None:
        """Add to the weights, without waiting for their device."""
        # Searching the modules takes longer than adding to adapters.
        own = self._written or self._part.state()
        for name, values in self._part.cut(self._layout.split(vector_N)):
            target = own[name]
            staged = values.pin_memory() if target.is_cuda else values
            target.add_(staged.to(target.device, non_blocking=True))

    @torch.no_grad()
    def _gather(self, tensors: Mapping[str, Tensor]) -> Tensor:
        vector_N = self._layout.zeros()
        for name, part in self._layout.split(vector_N).items():
            if name in tensors:
                part.copy_(whole(tensors[name]))
        return vector_N


@torch.no_grad()
def forget_moments(optimizer: torch.optim.Optimizer) -> None:
    """After training has diverged: the moving averages of Adam or SGD would carry on in that direction, and make the site's
    importance huge."""
    for state in optimizer.state.values():
        keys = _MOMENTS if _SECOND_MOMENT in state else ("momentum_buffer",)
        for key in keys:
            if isinstance(state.get(key), Tensor):
                state[key].zero_()
