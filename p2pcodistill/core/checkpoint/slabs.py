"""Memory on the host for the tensors of a checkpoint.

PyTorch rounds each block of pinned memory up to a power of two, and getting one takes a call to the driver. So pinned
tensors share a few *slabs* of such sizes. A slab is used again once none of its tensors is left.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

type Spec = tuple[Sequence[int], torch.dtype]
"""The shape and the dtype of a tensor."""

HOST = torch.device("cpu")
"""To be named, as the default device may be another."""
_ALIGNMENT_BYTES = 256
_MIN_SLAB_BYTES, _MAX_SLAB_BYTES = 1 << 16, 1 << 28
_HUGE_PAGE_BYTES = 1 << 21


def specs_of(tensors: Mapping[str, Tensor]) -> dict[str, Spec]:
    """What it takes to make tensors like these."""
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}


def empty_tensor(shape: Sequence[int], dtype: torch.dtype, device: torch.device = HOST) -> Tensor:
    """Like `torch.empty`. On the CPU, memory for large tensors comes from NumPy, which asks for huge pages, and is aligned
    to one: page faults for small pages would take a tenth of the decoding time."""
    num_bytes = math.prod(shape) * dtype.itemsize
    if num_bytes < _HUGE_PAGE_BYTES or device.type != "cpu":
        return torch.empty(shape, dtype=dtype, device=device)
    memory = np.empty(num_bytes + _HUGE_PAGE_BYTES, np.uint8)
    start = -memory.ctypes.data % _HUGE_PAGE_BYTES
    return torch.from_numpy(memory[start : start + num_bytes]).view(dtype).view(shape)


def pinned_size(size: int) -> int:
    """The room that a block of so many bytes or numbers takes in pinned memory."""
    return 1 << (size - 1).bit_length() if size else 0


class Slabs:
    """Where tensors with these `specs` lie: the largest first, each in the first slab with room."""

    def __init__(self, specs: Mapping[str, Spec]) -> None:
        self._specs = specs
        self._places: dict[str, tuple[int, int, int]] = {}  # the slab, the first byte, and the bytes
        self.sizes_bytes: list[int] = []
        """What is used of each slab."""
        exact = {name: math.prod(shape) * dtype.itemsize for name, (shape, dtype) in specs.items()}
        aligned = {name: size + -size % _ALIGNMENT_BYTES for name, size in exact.items()}
        rooms, left = list[int](), sum(aligned.values())
        for name in sorted(aligned, key=lambda name: -aligned[name]):
            size = aligned[name]
            slab = next((index for index, room in enumerate(rooms) if room >= size), len(rooms))
            if slab == len(rooms):
                filled = min(max(pinned_size(left + 1) // 2, _MIN_SLAB_BYTES), _MAX_SLAB_BYTES)
                rooms.append(max(filled, pinned_size(size)))
                self.sizes_bytes.append(0)
            self._places[name] = slab, self.sizes_bytes[slab], exact[name]
            self.sizes_bytes[slab] += size
            rooms[slab] -= size
            left -= size

    @property
    def num_wasted_bytes(self) -> int:
        """What the rounding of pinned memory adds to them."""
        return sum(pinned_size(size) - size for size in self.sizes_bytes)

    def allocate(self, device: torch.device = HOST) -> list[Tensor]:
        """The slabs, as bytes. On the host, they are pinned."""
        is_pinned = device.type == "cpu"
        return [
            torch.empty(size, dtype=torch.uint8, device=device, pin_memory=is_pinned)
            for size in self.sizes_bytes
        ]

    def tensors_in(self, slabs: Sequence[Tensor]) -> dict[str, Tensor]:
        """The tensors, in the order of the specs."""
        found = {}
        for name, (shape, dtype) in self._specs.items():
            slab, start, size = self._places[name]
            found[name] = slabs[slab][start : start + size].view(dtype).view(shape)
        return found
