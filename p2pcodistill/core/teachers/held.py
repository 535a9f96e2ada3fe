"""A neighbour's checkpoint on the host, from which means are computed. The decoder's own moves on with the next frame."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.host_copy import MIN_REUSED_BYTES, HostCopy, copy_to_host


class HeldCheckpoint:
    """This rank's `parts` of a checkpoint, in the dtypes in which they have travelled. They take over the memory of an
    `earlier` one. Tensors that are `spread` are only at the ranks that own them, and on the meta device elsewhere."""

    def __init__(
        self,
        parts: Iterable[tuple[str, Tensor]],
        spread: Mapping[str, int],
        earlier: HeldCheckpoint | None,
    ) -> None:
        self.spread = spread
        self.tensors: dict[str, Tensor] = {}
        self._copies: dict[str, HostCopy] = {}
        spare: dict[str, HostCopy] = {}
        if earlier is not None:
            spare, earlier.tensors = earlier._copies, {}
        for name, tensor in parts:
            if tensor.is_meta or tensor.is_pinned():  # no frame moves the latter
                self.tensors[name] = tensor
            elif tensor.is_cpu and tensor.nbytes >= MIN_REUSED_BYTES:
                self._copies[name] = HostCopy({name: tensor}, spare.pop(name, None))
                self.tensors[name] = self._copies[name].tensors[name]
            elif tensor.is_cpu:
                self.tensors[name] = copy_to_host(tensor)
            else:
                self.tensors[name] = tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)
