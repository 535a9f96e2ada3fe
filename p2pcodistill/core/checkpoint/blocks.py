"""Treats many tensors as one sequence of fixed-size blocks, and splits that sequence into *pieces* of any size.

Each tensor is padded with zeros to whole blocks. So one operation on a piece covers thousands of small tensors, or a part
of a large one, and no result depends on the boundaries between pieces.
"""

from __future__ import annotations

import bisect
import functools
import itertools
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.checkpoint.stacks import without_autocast

BLOCK_ELEMENTS = 1024
"""The number of elements that share a scale."""
_WORD_BYTES = 8
_NUMPY_DTYPES = frozenset({torch.float16, torch.float32, torch.int64, torch.uint8})


def num_blocks(num_elements: int) -> int:
    """The number of blocks for this many elements, counting a short last one."""
    return -(-num_elements // BLOCK_ELEMENTS)


def first_indices(sizes: Sequence[int]) -> NDArray[np.intp]:
    """Where each part of a joined array begins, as `reduceat` takes it."""
    return np.array([*itertools.accumulate(sizes[:-1], initial=0)])


def flat(tensor: Tensor) -> Tensor:
    """A flat view of a contiguous tensor."""
    return tensor if tensor.ndim == 1 else tensor.view(-1)


def host_bytes(tensor: Tensor) -> NDArray[np.uint8]:
    """The bytes of a contiguous tensor, as a flat array: the tensor's own memory if that is on the host. NumPy's views take
    a third of the time of PyTorch's."""
    if tensor.is_cpu and tensor.dtype in _NUMPY_DTYPES and not tensor.requires_grad:
        return tensor.numpy().reshape(-1).view(np.uint8)
    return tensor.reshape(-1).view(torch.uint8).cpu().numpy()


@functools.lru_cache(maxsize=256)
def _host_zeros(size: int, dtype: torch.dtype) -> Tensor:
    """Shared padding. That of a GPU is not shared, since it would be read on several streams."""
    return torch.zeros(size, dtype=dtype, device="cpu")


@dataclass(frozen=True, slots=True)
class Piece:
    """A range of `blocks` of the sequence, and the tensors (`members`) that they belong to."""

    blocks: slice
    members: slice
    sizes: Sequence[int]
    """The elements that each member has here."""
    start: int | None = None
    """If there is one member, and this is only a part of it: its first element here."""

    def load(self, tensors: Sequence[Tensor], device: torch.device, *, non_blocking: bool) -> Tensor:
        """Its blocks of these flat `tensors`, on `device`. They must not be changed: they may be no copy."""
        parts, num_elements = self._parts(tensors), BLOCK_ELEMENTS * (self.blocks.stop - self.blocks.start)
        first = parts[0]
        if self.sizes[0] == num_elements and not first.storage_offset() * first.itemsize % _WORD_BYTES:
            return first.to(device, non_blocking=non_blocking).view(-1, BLOCK_ELEMENTS)
        if first.device != device:
            values = torch.zeros(num_elements, dtype=first.dtype, device=device)
            torch._foreach_copy_(self._without_padding(values), parts, non_blocking=non_blocking)
            return values.view(-1, BLOCK_ELEMENTS)
        make = functools.partial(_host_zeros, dtype=first.dtype) if first.is_cpu else first.new_zeros
        zeros = {size: [make(pad)] if (pad := -size % BLOCK_ELEMENTS) else [] for size in {*self.sizes}}
        padded = [each for part, size in zip(parts, self.sizes, strict=True) for each in (part, *zeros[size])]
        with without_autocast():
            return torch.cat(padded).view(-1, BLOCK_ELEMENTS)

    def store(self, blocks: Tensor, tensors: Sequence[Tensor], *, non_blocking: bool) -> None:
        """The inverse of `load`. What the padding holds is dropped."""
        values = self._without_padding(blocks.view(-1))
        torch._foreach_copy_(self._parts(tensors), values, non_blocking=non_blocking)

    def _parts(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        if self.start is None:
            return [*tensors[self.members]]
        return [tensors[self.members.start][self.start : self.start + self.sizes[0]]]

    def _without_padding(self, values: Tensor) -> list[Tensor]:
        if sum(self.sizes) == values.numel():
            return [*values.split_with_sizes(self.sizes)]
        padded = [each for size in self.sizes for each in (size, -size % BLOCK_ELEMENTS)]
        return [*values.split_with_sizes(padded)[::2]]


def cut_into_pieces(sizes: Sequence[int], kinds: Sequence[Hashable], max_blocks: int) -> Iterator[Piece]:
    """The pieces of tensors with these `sizes`, none of which is empty. Only neighbours of one kind share a piece."""
    starts = [0, *itertools.accumulate(map(num_blocks, sizes))]
    first = 0
    for _, run in itertools.groupby(kinds):
        end = first + len([*run])
        while first < end:
            last = bisect.bisect_right(starts, starts[first] + max_blocks, first, end + 1) - 1
            if last > first:
                yield Piece(slice(starts[first], starts[last]), slice(first, last), sizes[first:last])
                first = last
                continue
            for block in range(starts[first], starts[first + 1], max_blocks):
                start = BLOCK_ELEMENTS * (block - starts[first])
                size = min(sizes[first] - start, BLOCK_ELEMENTS * max_blocks)
                yield Piece(slice(block, block + num_blocks(size)), slice(first, first + 1), [size], start)
            first += 1
