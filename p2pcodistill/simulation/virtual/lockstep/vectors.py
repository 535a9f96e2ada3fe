"""In a fork: converts a model's tensors to the flat vector that is its row of X, and back."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.simulation.virtual.lockstep.messages import Mix


def tensors_of(part: ModelPart) -> dict[str, Tensor]:
    """The model's own tensors that are not local, sorted by name. Tied ones occur once."""
    named = part.tensors()
    names = {id(named[name]): name for name in sorted(named) if isinstance(named[name], Tensor)}
    return {name: named[name] for name in names.values()}


def continuous(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Those that have a mean, unlike counters and indices."""
    return [each for each in tensors if each.is_floating_point() or each.is_complex()]


def layout_of(part: ModelPart) -> str:
    """See `Start.layout`."""
    described = [(name, each.dtype, each.shape) for name, each in tensors_of(part).items()]
    return hashlib.sha256(repr((described, part.digest, part.marks)).encode()).hexdigest()


def raw_bytes(tensor: Tensor) -> bytes:
    """The values of a tensor of any dtype. NumPy only sees a copy, since its view forbids resizing a tensor."""
    copy = tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
    return copy.view(-1).view(torch.uint8).numpy().tobytes()


def load_raw_bytes(tensor: Tensor, values: bytes) -> None:
    """The inverse of `raw_bytes`."""
    if values:
        tensor.detach().copy_(_tensor_of(values, "uint8").view(tensor.dtype).view(tensor.shape))


def flatten(tensors: Sequence[Tensor]) -> Mix:
    """Concatenate `continuous` tensors, in float32 unless one of them is more precise."""
    parts = [_as_real(each.detach()).reshape(-1) for each in tensors]
    dtype = "float64" if any(each.dtype == torch.float64 for each in parts) else "float32"
    vector = torch.cat([each.to("cpu", getattr(torch, dtype)) for each in parts])
    return Mix(vector.numpy().tobytes(), dtype, sum(each.nbytes for each in parts))


def unflatten(vector: bytes, dtype: str, tensors: Sequence[Tensor]) -> None:
    """The inverse of `flatten`, in place."""
    targets = [_as_real(each.detach()) for each in tensors]
    parts = torch.split(_tensor_of(vector, dtype), [each.numel() for each in targets])
    for target, part in zip(targets, parts, strict=True):
        target.copy_(part.view(target.shape))


def _as_real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _tensor_of(values: bytes, dtype: str) -> Tensor:
    return torch.from_numpy(np.frombuffer(values, dtype).copy())
