"""Copies of a model's tensors on the host, which several threads may read, and whose memory is used again.

Averaging keeps such a copy as an origin while the encoder still reads it. Neither knows when the other is done, so a copy
never changes: its memory only serves another one once nothing refers to it. New memory costs more than the copying does.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

MIN_REUSED_BYTES = 1 << 16


def copy_to_host(tensor: Tensor) -> Tensor:
    """A contiguous copy. One from a GPU is pinned, and may still be in progress on its current stream."""
    if tensor.is_cpu and tensor.is_contiguous() and tensor.numel() > 1:  # a single number may have any stride
        return tensor.clone()  # for a small tensor, the arguments below take as long as the copy
    return tensor.to("cpu", copy=True, memory_format=torch.contiguous_format, non_blocking=tensor.is_cuda)


class _Loan(NamedTuple):
    memory: Tensor
    borrower: weakref.ref[object]
    """Lives as long as any tensor in that memory."""


class HostCopy:
    """Contiguous copies of the tensors of `state`. They take over what memory is free of an `earlier` copy, which ends.

    Copies from a GPU are pinned, and may still be in progress on its current stream. PyTorch reuses that memory itself.
    """

    def __init__(self, state: Mapping[str, Tensor], earlier: HostCopy | None = None) -> None:
        self.tensors: dict[str, Tensor] = {}
        """They must not be changed."""
        self._loans: dict[str, _Loan] = {}
        spare = {} if earlier is None else earlier._end()
        with torch.inference_mode(False):
            for name, tensor in state.items():
                self.tensors[name] = self._copy(name, tensor, spare.pop(name, None))

    def _copy(self, name: str, tensor: Tensor, memory: Tensor | None) -> Tensor:
        if tensor.is_cuda or tensor.nbytes < MIN_REUSED_BYTES:
            return copy_to_host(tensor)
        if memory is None or len(memory) != tensor.nbytes:
            memory = torch.empty(tensor.nbytes, dtype=torch.uint8, device="cpu")
        lent = memory.numpy()
        self._loans[name] = _Loan(memory, weakref.ref(lent))
        return torch.from_numpy(lent).view(tensor.dtype).view(tensor.shape).copy_(tensor)

    def _end(self) -> dict[str, Tensor]:
        """Give up the tensors. Returns the memory of those that nobody else has kept."""
        loans, self._loans, self.tensors = self._loans, {}, {}
        return {name: loan.memory for name, loan in loans.items() if loan.borrower() is None}
