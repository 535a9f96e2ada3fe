"""Allocates the temporary tensors that are sent between ranks and sites, and are created and freed at every exchange."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

_SMALL_BYTES, _CACHE_LINE_BYTES, _HUGE_PAGE_BYTES = 1 << 16, 64, 1 << 21


def empty_tensor(shape: Sequence[int], dtype: torch.dtype, device: torch.device | None = None) -> Tensor:
    """Like `torch.empty`, by default on the host. There, memory for all but small tensors comes from NumPy. PyTorch's way of
    aligning it leaves holes in the heap, and NumPy asks for huge pages: page faults for small ones would take a tenth of the
    decoding time."""
    num_bytes = math.prod(shape) * dtype.itemsize
    if num_bytes < _SMALL_BYTES or (device is not None and device.type != "cpu"):
        return torch.empty(shape, dtype=dtype, device=device or "cpu")
    alignment = _HUGE_PAGE_BYTES if num_bytes >= _HUGE_PAGE_BYTES else _CACHE_LINE_BYTES
    memory = np.empty(num_bytes + alignment, np.uint8)
    start = -memory.ctypes.data % alignment
    return torch.from_numpy(memory[start : start + num_bytes]).view(dtype).view(shape)
