"""Helpers that treat sharded tensors (`DTensor`s, as with FSDP2 and tensor parallelism) and plain tensors alike.

Published checkpoints always have full tensors, so a site that shards its model and one that does not can learn from each
other.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

Cut: TypeAlias = tuple[slice, ...]
"""Where a shard lies in its tensor: a start and a stop for each axis."""


def is_sharded(tensor: Any) -> bool:
    """Whether this is a `DTensor`. Importing that class takes a second, which only those who use it should have to wait."""
    return isinstance(tensor, Tensor) and hasattr(tensor, "device_mesh")


def to_local(tensor: Any) -> Tensor:
    """What this rank holds of `tensor`, in the same memory."""
    part: Tensor = tensor
    if is_sharded(tensor):
        with torch.no_grad():  # any operation on the DTensor itself takes ten times as long
            part = tensor.to_local().detach()
    return part


def full_tensor(tensor: Any) -> Tensor:
    """All of `tensor`. If it is sharded, all ranks have to call this, in the same order."""
    # An offloaded part is on the CPU, where NCCL cannot gather it.
    gathered: Tensor = (
        tensor.to(tensor.device_mesh.device_type).full_tensor() if is_sharded(tensor) else tensor
    )
    return gathered


def has_plain_shards(tensor: Any) -> bool:
    """Whether `tensor` is sharded, and each rank's part is a box within it."""
    if not is_sharded(tensor):
        return False
    from torch.distributed.tensor import Replicate, Shard

    return all(type(placement) in (Shard, Replicate) for placement in tensor.placements)


def chunk(span: range, num_chunks: int, index: int) -> range:
    """One chunk of `span`, as `torch.chunk` cuts: the last may get less, or nothing."""
    size = -(-len(span) // num_chunks)
    return span[index * size : (index + 1) * size]


def shard_slices(sharded: Any) -> Cut | None:
    """Where this rank's part of `sharded` lies. None unless it `has_plain_shards`."""
    if not has_plain_shards(sharded):
        return None
    mesh, spans = sharded.device_mesh, [range(size) for size in sharded.shape]
    for axis, placement in enumerate(sharded.placements):
        if placement.is_shard():
            spans[placement.dim] = chunk(spans[placement.dim], mesh.size(axis), mesh.get_local_rank(axis))
    return tuple(slice(span.start, span.stop) for span in spans)


def queued_to(device: torch.device | str, tensor: Tensor) -> Tensor:
    """A small `tensor` on `device`. From the host, it goes to a GPU without a wait for what is queued there."""
    if tensor.is_cpu and torch.device(device).type == "cuda":
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


def values_at(tensor: Any, places: Tensor) -> Tensor:
    """The numbers at these `places` of the flattened whole `tensor`, in float32. If it is sharded, all ranks have to call
    this, in the same order. Of plain shards, only these numbers travel. Nothing waits for a GPU."""
    if (cut := shard_slices(tensor)) is None or not cut:
        flat = full_tensor(tensor).reshape(-1)
        return flat.index_select(0, places if flat.is_cpu else queued_to(flat.device, places)).float()
    from torch.distributed.tensor import DTensor, Partial

    own, mesh = to_local(tensor), tensor.device_mesh
    indices_PA = torch.stack([*map(torch.from_numpy, np.unravel_index(places.numpy(), tensor.shape))], dim=1)
    indices_PA -= indices_PA.new_tensor([axis.start for axis in cut])
    own_K1 = ((indices_PA >= 0) & (indices_PA < indices_PA.new_tensor(own.shape))).all(dim=1).nonzero()
    own_K, *indices = queued_to(own.device, torch.cat([own_K1, indices_PA[own_K1[:, 0]]], dim=1)).unbind(1)
    values_P = own.new_zeros(len(places), dtype=torch.float32)
    values_P[own_K] = own[tuple(indices)].float()
    placements = [Partial() if each.is_shard() else each for each in tensor.placements]
    return DTensor.from_local(queued_to(mesh.device_type, values_P), mesh, placements).full_tensor()


def local_shard_like(tensor: Tensor, sharded: Any) -> Tensor:
    """The part of the whole `tensor` that this rank holds of `sharded`. Needs no other rank."""
    if not is_sharded(sharded):
        return tensor
    if (cut := shard_slices(sharded)) is not None:
        return tensor[cut]
    from torch.distributed.tensor import distribute_tensor

    # It moves the whole tensor to the device first, which plain shards can do without.
    return distribute_tensor(tensor, sharded.device_mesh, sharded.placements, src_data_rank=None).to_local()
