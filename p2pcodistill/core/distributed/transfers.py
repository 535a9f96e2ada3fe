"""Transfers tensors between the rank that owns them and the other ranks, over the job's own process group.

All ranks make the same calls in the same order, on their training threads. Of a tensor that is sharded along one mesh
dimension over all ranks, as by FSDP2, only the shards are sent. On any other mesh the full tensor is sent, and each rank
slices its own shard: sending a shard to every replica would take memory that grows with the number of ranks.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from p2pcodistill.core.distributed.allocation import empty_tensor
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import (
    chunk,
    full_tensor,
    has_plain_shards,
    is_sharded,
    local_shard_like,
    to_local,
)

if TYPE_CHECKING:
    from p2pcodistill.core.models.part import ModelPart

_PIECE_NUMBERS = 1 << 21


def split_like(batch: Tensor, shapes: Mapping[str, tuple[int, ...]]) -> Iterator[tuple[str, Tensor]]:
    """The tensors with these `shapes`, which lie in the flat `batch` one after the other."""
    parts = batch.split_with_sizes([*map(math.prod, shapes.values())])
    return ((name, part.view(shape)) for (name, shape), part in zip(shapes.items(), parts, strict=True))


class _Shards(NamedTuple):
    """A tensor is cut along `dim` into these `shapes`, one for each rank."""

    dim: int
    shapes: list[tuple[int, ...]]

    def split(self, tensor: Tensor) -> tuple[Tensor, ...]:
        return tensor.split_with_sizes([shape[self.dim] for shape in self.shapes], self.dim)


def _shards_of(tensor: Any, world_size: int) -> _Shards | None:
    """None unless `tensor` is cut along one axis among all ranks, in their order."""
    if not has_plain_shards(tensor) or tensor.device_mesh.mesh.flatten().tolist() != [*range(world_size)]:
        return None
    for size, placement in zip(tensor.device_mesh.shape, tensor.placements, strict=True):
        if size == world_size and placement.is_shard():
            dim = placement.dim
            lengths = [len(chunk(range(tensor.shape[dim]), size, rank)) for rank in range(size)]
            return _Shards(
                dim, [(*tensor.shape[:dim], length, *tensor.shape[dim + 1 :]) for length in lengths]
            )
    return None


class RankTransfers:
    """Transfers the tensors of `part` with these `names`. The `ranks` are all those of the default process group."""

    def __init__(self, part: ModelPart, names: Collection[str], ranks: Ranks) -> None:
        self._part = part
        self._names = names
        self._ranks = ranks
        self._rank = ranks.rank
        self._world_size = ranks.world_size

    def broadcast(
        self, batch: Tensor | None, size: int, src: int, dtype: torch.dtype = torch.float32
    ) -> Tensor:
        """On every rank, the flat `batch` of rank `src`, which has this `size`."""
        batch = self._empty(size, dtype) if batch is None else self._to_send(batch)
        dist.broadcast(
            batch if dtype == torch.float32 else batch.view(torch.uint8), src
        )  # backends know few dtypes
        return batch

    def scatter(
        self,
        batch: Tensor | None,
        shapes: Mapping[str, tuple[int, ...]],
        src: int,
        dtype: torch.dtype = torch.float32,
    ) -> Iterator[tuple[str, Tensor]]:
        """On every rank, the tensors with these `shapes` in the `batch` of rank `src`: its own shards, or else all whole."""
        shards = {name: each for name in shapes if (each := self._shards[name]) is not None}
        if len(shards) < len(shapes):
            return split_like(self.broadcast(batch, sum(map(math.prod, shapes.values())), src, dtype), shapes)
        ranks = range(self._world_size)
        sizes = [sum(math.prod(each.shapes[rank]) for each in shards.values()) for rank in ranks]
        sent = self._empty(0, dtype) if batch is None else self._to_send(batch)
        if batch is not None and [each.dim for each in shards.values()] != [0]:
            cut = [shards[name].split(tensor) for name, tensor in split_like(sent, shapes)]
            in_order = [pieces[rank].reshape(-1) for rank in ranks for pieces in cut]
            sent = torch.cat(in_order, out=self._empty(len(sent), dtype))
        received = self._empty(sizes[self._rank], dtype)
        sent_sizes = [0] * len(sizes) if batch is None else sizes
        dist.all_to_all_single(received, sent, self._only(src, len(received)), sent_sizes)
        return split_like(received, {name: each.shapes[self._rank] for name, each in shards.items()})

    def distribute(
        self, tensors: Mapping[str, Tensor], owners: Mapping[str, int], *, into: ModelPart | None = None
    ) -> Iterator[tuple[str, Tensor]]:
        """On every rank, its shard of each of the `tensors`, whose values only their `owners` have, one at a time. It ends
        when all ranks have theirs: only then may the owners change them.

        They may be meant to go `into` a copy of the part. Unless that is sharded, a large weight goes there piece by piece,
        and is left out here.
        """
        own = self._part.read().tensors if self._part.is_sharded else {}
        # Not buffers: the forward pass of some ranks may have resized one, and all have to take the same way.
        weights = {} if into is None or into.is_sharded else into.parameters()
        targets = (
            {} if into is None else {name: each for name, each in into.state().items() if name in weights}
        )
        for name, owner in owners.items():
            tensor, target = tensors[name], targets.get(name)
            is_large = tensor.numel() > _PIECE_NUMBERS
            if is_large and target is not None and target.is_contiguous():
                self._fill(target.view(-1), tensor.reshape(-1), owner)
                continue
            batch = tensor.reshape(-1) if owner == self._rank else None
            [(_, values)] = self.scatter(batch, {name: tuple(tensor.shape)}, owner, tensor.dtype)
            yield name, local_shard_like(values, own.get(name)) if self._shards[name] is None else values
        self._ranks.barrier()

    def _fill(self, target: Tensor, values: Tensor, owner: int) -> None:
        for start in range(0, len(values), _PIECE_NUMBERS):
            piece = slice(start, start + _PIECE_NUMBERS)
            sent = values[piece] if owner == self._rank else None
            target[piece].copy_(self.broadcast(sent, len(target[piece]), owner, values.dtype))

    def gather(self, name: str, tensor: Tensor, dst: int, out: Tensor | None = None) -> Tensor | None:
        """At rank `dst`, all of the weight `name`, or of a `tensor` that is sharded like it. Other ranks may get None.
        If that rank is about to copy the result into a contiguous `out`, the result may be that already."""
        if not is_sharded(tensor) or (shards := self._shards[name]) is None:
            return full_tensor(tensor)
        sizes = [math.prod(shape) if self._rank == dst else 0 for shape in shards.shapes]
        sent = to_local(tensor).to(self.device).reshape(-1)
        if out is not None and (shards.dim, out.device, out.dtype) == (0, sent.device, sent.dtype):
            received = out.view(-1)
        else:
            received = self._empty(sum(sizes), sent.dtype)
        dist.all_to_all_single(received, sent, sizes, self._only(dst, len(sent)))
        if self._rank != dst:
            return None
        if shards.dim == 0:
            return received.view(tensor.shape)
        pieces = [*map(torch.reshape, received.split_with_sizes(sizes), shards.shapes, strict=True)]
        return torch.cat(pieces, shards.dim, out=self._empty(len(received), sent.dtype).view(tensor.shape))

    @functools.cached_property
    def _shards(self) -> dict[str, _Shards | None]:
        tensors = self._part.read().tensors if self._part.is_sharded else {}
        return {name: _shards_of(tensors.get(name), self._world_size) for name in self._names}

    @functools.cached_property
    def device(self) -> torch.device:
        """Where tensors travel: on the weights' GPU if the group has NCCL. Weights on the host stay there if the group
        serves that, too. Otherwise they are offloaded, and FSDP2 itself takes the current device."""
        backends, gpu = dist.get_backend_config(), gpu_of(self._part.module)
        if "cuda:nccl" in backends and (gpu or "cpu:" not in backends):
            return gpu or torch.device("cuda", torch.cuda.current_device())
        return torch.device("cpu")

    def _to_send(self, batch: Tensor) -> Tensor:
        """A collective on the host would not wait for a copy that is still on its way there."""
        return batch.to(self.device, non_blocking=self.device.type == "cuda")

    def _empty(self, size: int, dtype: torch.dtype = torch.float32) -> Tensor:
        return empty_tensor([size], dtype, self.device)

    def _only(self, rank: int, size: int) -> list[int]:
        return [size if each == rank else 0 for each in range(self._world_size)]
