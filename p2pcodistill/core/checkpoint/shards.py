"""Tensors of which each rank holds a part (`DTensor`s, as with FSDP2 and tensor parallelism), beside plain ones.

Checkpoints always have whole tensors, so a site that shards its model and one that does not can teach each other.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from torch import Tensor

Cut: TypeAlias = tuple[slice, ...]
"""Where a shard lies in its tensor: a start and a stop for each axis."""


def is_sharded(tensor: Any) -> bool:
    """Whether this is a `DTensor`. Importing that class takes a second, which only those who use it should have to wait."""
    return isinstance(tensor, Tensor) and hasattr(tensor, "device_mesh")


def own_part(tensor: Any) -> Tensor:
    """What this rank holds of `tensor`, in the same memory."""
    part: Tensor = tensor.detach().to_local() if is_sharded(tensor) else tensor
    return part


def whole(tensor: Any) -> Tensor:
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


def cut_of(sharded: Any) -> Cut | None:
    """Where this rank's part of `sharded` lies. None unless it `has_plain_shards`."""
    if not has_plain_shards(sharded):
        return None
    mesh, spans = sharded.device_mesh, [range(size) for size in sharded.shape]
    for axis, placement in enumerate(sharded.placements):
        if placement.is_shard():
            # As `torch.chunk` cuts: the last ranks may get less, or nothing.
            size, rank = -(-len(spans[placement.dim]) // mesh.size(axis)), mesh.get_local_rank(axis)
            spans[placement.dim] = spans[placement.dim][rank * size : (rank + 1) * size]
    return tuple(slice(span.start, span.stop) for span in spans)


def cut_like(tensor: Tensor, sharded: Any) -> Tensor:
    """The part of the whole `tensor` that this rank holds of `sharded`. Needs no other rank."""
    if not is_sharded(sharded):
        return tensor
    if (cut := cut_of(sharded)) is not None:
        return tensor[cut]
    from torch.distributed.tensor import distribute_tensor

    # It moves the whole tensor to the device first, which plain shards can do without.
    return distribute_tensor(tensor, sharded.device_mesh, sharded.placements, src_data_rank=None).to_local()
