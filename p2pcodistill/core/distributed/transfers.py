"""Tensors between their owner and the other ranks, over the job's own process group.

All ranks make the same calls in the same order, on their training threads. Of a sharded tensor, only the shards travel.
"""

from __future__ import annotations

import collections
import functools
import math
import mmap
import weakref
from collections.abc import Iterator, Mapping

import torch
import torch.distributed as dist
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.reference import raw_bytes
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import cut_like, full_tensor, has_plain_shards, is_sharded, to_local
from p2pcodistill.core.series.teachers import SpreadTeacher
from p2pcodistill.core.teachers.part import ModelPart

_MIN_LENT_BYTES, _MAX_KEPT_BYTES = 1 << 16, 1 << 26
_MAX_IDLE_BUFFERS = 2


def split_like(batch: Tensor, shapes: Mapping[str, tuple[int, ...]]) -> Iterator[tuple[str, Tensor]]:
    """The tensors with these `shapes`, which lie in the flat `batch` one after the other."""
    parts = batch.split_with_sizes([*map(math.prod, shapes.values())])
    return ((name, part.view(shape)) for (name, shape), part in zip(shapes.items(), parts, strict=True))


class _HostBuffers:
    """Lends flat tensors in memory that is used again once nothing refers to it. On the heap, each would leave a hole."""

    def __init__(self) -> None:
        self._idle: collections.deque[mmap.mmap] = collections.deque(maxlen=_MAX_IDLE_BUFFERS)

    def empty(self, size: int, dtype: torch.dtype) -> Tensor:
        if (num_bytes := size * dtype.itemsize) < _MIN_LENT_BYTES:
            return torch.empty(size, dtype=dtype, device="cpu")
        if not self._idle or len(memory := self._idle.pop()) < num_bytes:
            memory = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        lent = memoryview(memory)  # lives as long as any view of the tensor
        if num_bytes <= _MAX_KEPT_BYTES:
            weakref.finalize(lent, self._idle.append, memory)
        return torch.frombuffer(lent, dtype=dtype, count=size)


class Transfers:
    """For the weights of `part`, which have these `shapes`. The `ranks` are all those of the default process group."""

    def __init__(self, part: ModelPart, shapes: Mapping[str, tuple[int, ...]], ranks: Ranks) -> None:
        self._part, self._shapes, self._ranks = part, shapes, ranks
        self._rank, self._num_ranks = ranks.place
        self._host_buffers = _HostBuffers()

    def broadcast(self, batch: Tensor | None, size: int, owner: int) -> Tensor:
        """On every rank, the flat `batch` of its `owner`, which has this `size`."""
        batch = self._empty(size) if batch is None else batch.to(self._device, non_blocking=True)
        dist.broadcast(batch, owner)
        return batch

    def scatter(
        self,
        batch: Tensor | None,
        shapes: Mapping[str, tuple[int, ...]],
        owner: int,
        dtype: torch.dtype = torch.float32,
    ) -> Iterator[tuple[str, Tensor]]:
        """On every rank, its part of each of the tensors with these `shapes` in the `batch` of their `owner`."""
        sizes = [
            sum(math.prod(self._shards[name][rank][1]) for name in shapes) for rank in range(self._num_ranks)
        ]
        sent, sent_sizes = self._empty(0, dtype), [0] * self._num_ranks
        if batch is not None:
            sent, sent_sizes = batch.to(self._device, non_blocking=True), sizes
            if len(shapes) > 1 or not self._is_cut_in_order(*shapes):
                tensors, ranks = dict(split_like(sent, shapes)), range(self._num_ranks)
                shards = (self._shard_of(tensors[name], name, rank) for rank in ranks for name in shapes)
                sent = torch.cat([shard.reshape(-1) for shard in shards], out=self._empty(sum(sizes), dtype))
        received = self._empty(sizes[self._rank], dtype)
        dist.all_to_all_single(received, sent, self._only(owner, len(received)), sent_sizes)
        return split_like(received, {name: self._shards[name][self._rank][1] for name in shapes})

    def deal(self, teacher: SpreadTeacher) -> Iterator[tuple[str, Tensor]]:
        """On every rank, its part of each tensor of a `teacher`, one at a time. It ends when all ranks have theirs: only
        then may the next frames move the owners' tensors."""
        own = self._part.read().tensors if self._part.is_sharded else {}
        for name, owner in teacher.owners.items():
            tensor, is_owner = teacher.tensors[name], owner == self._rank
            if has_plain_shards(own.get(name)):
                batch = tensor.view(-1) if is_owner else None
                yield from self.scatter(batch, {name: tuple(tensor.shape)}, owner, tensor.dtype)
                continue
            # As bytes, because the backends know few dtypes.
            data = raw_bytes(tensor).to(self._device) if is_owner else self._empty(tensor.nbytes, torch.uint8)
            dist.broadcast(data, owner)
            yield name, cut_like(data.view(tensor.dtype).view(tensor.shape), own.get(name))
        self._ranks.barrier()

    def gather(self, name: str, tensor: Tensor, owner: int, goal: Tensor | None = None) -> Tensor | None:
        """At its `owner`, all of the weight `name`, or of a `tensor` that is sharded like it. Other ranks may get None.
        If the owner is about to copy the result into a contiguous `goal`, the result may be that already."""
        if not is_sharded(tensor):
            return tensor
        shards, is_owner = self._shards[name], self._rank == owner
        sizes = [math.prod(shape) for _, shape in shards]
        if sum(sizes) != tensor.numel():  # several ranks hold the same numbers
            return full_tensor(tensor)
        sent = to_local(tensor).to(self._device).reshape(-1)
        is_in_order = self._is_cut_in_order(name)
        if goal is not None and is_in_order and (goal.device, goal.dtype) == (sent.device, sent.dtype):
            received = goal.view(-1)
        else:
            received = self._empty(tensor.numel() if is_owner else 0, sent.dtype)
        dist.all_to_all_single(
            received, sent, sizes if is_owner else [0] * len(sizes), self._only(owner, len(sent))
        )
        if not is_owner:
            return None
        if is_in_order:
            return received.view(tensor.shape)
        gathered = self._empty(len(received), sent.dtype).view(tensor.shape)
        for rank, part in enumerate(received.split_with_sizes(sizes)):
            self._shard_of(gathered, name, rank).copy_(part.view(shards[rank][1]))
        return gathered

    def _is_cut_in_order(self, name: str) -> bool:
        """Whether the ranks' shards, one after the other, are the whole tensor, as with FSDP2."""
        shape, start = self._shapes[name], 0
        for offset, own_shape in self._shards[name]:
            if math.prod(own_shape) and (offset != start or own_shape[1:] != shape[1:]):
                return False
            start += math.prod(own_shape)
        return start == math.prod(shape)

    def _shard_of(self, tensor: Tensor, name: str, rank: int) -> Tensor:
        offset, shape = self._shards[name][rank]
        if not math.prod(shape):
            return tensor.new_empty(shape)
        return tensor.as_strided(shape, tensor.stride(), tensor.storage_offset() + offset)

    @functools.cached_property
    def _shards(self) -> dict[str, list[tuple[int, tuple[int, ...]]]]:
        """For each weight and rank: where its shard begins in the whole tensor, and its shape. That is the whole tensor
        unless the shards are plain boxes."""
        state = self._part.read()
        weights = {name: state.tensors[name] for name in sorted(self._shapes)}
        numbers = []
        for weight in weights.values():
            shard = torch.empty(weight.shape, device="meta")
            if has_plain_shards(weight):
                shard = cut_like(shard, weight)
            numbers += [shard.storage_offset(), *shard.shape]
        table = torch.zeros(self._num_ranks, len(numbers), dtype=torch.int64, device="cpu")
        table[self._rank] = torch.tensor(numbers, device="cpu")
        self._ranks.all_reduce(table)
        columns = table.split_with_sizes([1 + weight.ndim for weight in weights.values()], dim=1)
        return {
            name: [(offset, tuple(shape)) for offset, *shape in rows.tolist()]
            for name, rows in zip(weights, columns, strict=True)
        }

    @functools.cached_property
    def _device(self) -> torch.device:
        """The GPU if the group has NCCL, unless it also serves the host and the weights are there."""
        backends, is_on_gpu = (
            dist.get_backend_config(),
            any(each.is_cuda for each in self._part.module.parameters()),
        )
        if "cuda:nccl" in backends and (is_on_gpu or "cpu:" not in backends):
            return torch.device("cuda", torch.cuda.current_device())
        return torch.device("cpu")

    def _empty(self, size: int, dtype: torch.dtype = torch.float32) -> Tensor:
        if self._device.type == "cpu":
            return self._host_buffers.empty(size, dtype)
        return torch.empty(size, dtype=dtype, device=self._device)

    def _only(self, rank: int, size: int) -> list[int]:
        return [size if each == rank else 0 for each in range(self._num_ranks)]
