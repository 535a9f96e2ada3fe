"""A copy of a neighbour's checkpoint in host memory, from which averaging steps are computed. It is needed because the
decoder overwrites its own tensors with the next checkpoint."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.slabs import host_copies

_BATCH_BYTES = 1 << 26
"""Tensors are copied to the host in batches of about this size, which bounds the device memory of tensors received from
other ranks."""


class HostCheckpoint:
    """This rank's `parts` of a checkpoint, in the dtypes in which they were received. Tensors that are `spread` exist
    only at the ranks that own them, and are on the meta device elsewhere."""

    def __init__(self, parts: Iterable[tuple[str, Tensor]], spread: Mapping[str, int]) -> None:
        self.spread = spread
        self.tensors: dict[str, Tensor] = {}
        batch, num_bytes, devices = dict[str, Tensor](), 0, set[torch.device]()
        for name, tensor in parts:
            if tensor.is_meta or tensor.is_pinned():  # decoding never overwrites pinned tensors
                self.tensors[name] = tensor
                continue
            batch[name], num_bytes = tensor, num_bytes + tensor.untyped_storage().nbytes()
            devices.add(tensor.device)
            if num_bytes >= _BATCH_BYTES:
                self.tensors |= host_copies(batch)
                batch, num_bytes = {}, 0
        self.tensors |= host_copies(batch)
        for device in devices:
            if device.type == "cuda":  # a student with CPU offloading reads the copies on the host
                torch.cuda.current_stream(device).synchronize()
