"""Allocates host memory, pinned or not, for the tensors of a checkpoint.

PyTorch rounds each block of pinned memory up to a power of two, and getting one takes a call to the driver. So pinned
tensors share a few *slabs* of such sizes. A slab is used again once none of its tensors is left.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from p2pcodistill.core.distributed.allocation import empty_tensor

type Spec = tuple[Sequence[int], torch.dtype]
"""The shape and the dtype of a tensor."""

HOST = torch.device("cpu")
"""To be named, as the default device may be another."""
_ALIGNMENT_BYTES = 256
_MIN_SLAB_BYTES, _MAX_SLAB_BYTES = 1 << 16, 1 << 28


def specs_of(tensors: Mapping[str, Tensor]) -> dict[str, Spec]:
    """What it takes to make tensors like these."""
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}


def host_copy(tensor: Tensor) -> Tensor:
    """A contiguous copy. One from a GPU is pinned, and may still be in progress on its current stream."""
    if tensor.is_cpu and tensor.is_contiguous() and tensor.numel() > 1:  # a single number may have any stride
        return tensor.clone()  # for a small tensor, the arguments below take as long as the copy
    return tensor.to(HOST, copy=True, memory_format=torch.contiguous_format, non_blocking=tensor.is_cuda)


def host_copies(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The same for many, in slabs. On the host, that saves most page faults, which cost more than the copying does."""
    shared = {name: each for name, each in tensors.items() if each.is_cuda or each.nbytes >= _MIN_SLAB_BYTES}
    slabs = SlabLayout(specs_of(shared))
    if any(each.is_cuda for each in shared.values()):
        room = slabs.tensors_in(slabs.allocate())
    else:
        block = empty_tensor([sum(slabs.sizes_bytes)], torch.uint8)  # each would end within a huge page
        room = slabs.tensors_in(block.split_with_sizes(slabs.sizes_bytes))
    return {
        name: room[name].copy_(each, non_blocking=each.is_cuda) if name in room else host_copy(each)
        for name, each in tensors.items()
    }


def pinned_size(size: int) -> int:
    """The room that a block of so many bytes or numbers takes in pinned memory."""
    return 1 << (size - 1).bit_length() if size else 0


class SlabLayout:
    """Assigns tensors with these `specs` to slabs: the largest first, each in the first slab with enough free space."""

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
