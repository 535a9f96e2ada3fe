"""Operations on whole models for arms: reading, copying, and their size on the wire.

The weights of a model are its trained floating-point parameters, and its buffers, in the module's order. Tied ones occur
once, and buffers that do not belong to the state dict, such as masks, are left out.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from p2pcodistill.simulation.scenario.arms import Precision


def weights_of(model: nn.Module) -> list[Tensor]:
    """The model's own tensors, detached."""
    saved = model.state_dict()
    buffers = (buffer for name, buffer in model.named_buffers() if name in saved)
    trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
    tensors = itertools.chain(trained, buffers)
    return [tensor.detach() for tensor in tensors if tensor.is_floating_point()]


def num_parameter_tensors(model: nn.Module) -> int:
    """How many of the weights are parameters, which come first."""
    return sum(parameter.is_floating_point() and parameter.requires_grad for parameter in model.parameters())


def buffers_of(model: nn.Module) -> list[Tensor]:
    """The model's own buffers, including integer ones such as counters."""
    return list(model.buffers())


def gradients_of(model: nn.Module) -> list[Tensor]:
    """The gradients of all trained parameters, with zeros for those that the last batch did not involve."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return [torch.zeros_like(own) if own.grad is None else own.grad for own in trained]


def set_gradients(gradients: Sequence[Tensor], model: nn.Module) -> None:
    """Set the gradients for the next update of `model`; the inverse of `gradients_of`."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    for own, gradient in zip(trained, gradients, strict=True):
        own.grad = gradient


def rounded(tensors: Sequence[Tensor], precision: Precision) -> list[Tensor]:
    """`tensors` as they arrive when they are sent in that precision."""
    if precision == "float32":
        return list(tensors)
    return [tensor.to(_dtype(precision)).to(tensor.dtype) for tensor in tensors]


def start_alike(models: Sequence[Sequence[Tensor]]) -> bool:
    """Whether all `models`, given by their weights, are equal."""
    return all(
        torch.equal(own, first) for model in models[1:] for own, first in zip(model, models[0], strict=True)
    )


def put(tensors: Sequence[Tensor], into: Sequence[Tensor]) -> None:
    """Copy the values of `tensors` into other tensors."""
    for tensor, target in zip(tensors, into, strict=True):
        target.copy_(tensor)


def num_bytes(tensors: Sequence[Tensor], precision: Precision) -> int:
    """The size of `tensors` on the wire, without headers."""
    return sum(tensor.numel() for tensor in tensors) * _dtype(precision).itemsize


def _dtype(precision: Precision) -> torch.dtype:
    dtype: torch.dtype = getattr(torch, precision)
    return dtype
