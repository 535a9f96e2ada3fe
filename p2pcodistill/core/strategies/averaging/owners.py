"""Partitions the work of averaging under DDP: each weight has one owning rank, which keeps its snapshots and computes its
averaging steps. The other ranks receive the result.

So a site holds averaging's host copies once, however many ranks it has, and its replicas stay bit-identical. Results go
from device to device in the job's own process group, as the gradients do. A weight that DDP ignores may differ between
the ranks, so it has no owner.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch import Tensor

from p2pcodistill.core.checkpoint.fragments import owners_of
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.sharding import ignored_by_ddp
from p2pcodistill.core.series.teachers import TeacherLayout

_BUCKET_NUMBERS = 1 << 18
"""Small tensors are broadcast together, in buckets of at most this many elements."""


@dataclass(frozen=True, slots=True)
class TensorOwners:
    """Maps each tensor to its owner among the `ranks`. Every rank averages its own values of a tensor that is not listed."""

    rank_of: dict[str, int] = field(default_factory=dict)
    ranks: Ranks = field(default_factory=Ranks)
    ignored: set[str] = field(default_factory=set)
    """The weights that DDP is known to ignore."""

    @classmethod
    def of(cls, part: ModelPart, ranks: Ranks, ignored: Iterable[str] = ()) -> TensorOwners:
        """Assign the owners. All ranks have to call this. The rank that publishes a fragment also owns its weights, so
        that one snapshot serves both publishing and averaging.

        `ignored` names weights that an earlier DDP wrapper, which may no longer exist, was found to ignore."""
        if ranks.world_size == 1 or not ranks.min_max(_can_broadcast(part, ranks))[0]:
            return cls()
        state = part.read()
        is_on_host = all(each.is_cpu for each in state.tensors.values())
        lowest, highest = ranks.min_max(2 * int.from_bytes(state.schema.hash[:7]) + is_on_host)
        if lowest != highest:  # after training, a script may have cast or moved the model of one rank
            return cls()
        sizes = {
            name: each.numel()
            for name, each in state.tensors.items()
            if name not in state.buffers and each.is_floating_point() and each.numel()
        }
        layout = TeacherLayout(state.schema)
        if layout.is_cut or not sizes:
            of_tensors = layout.by_tensor(owners_of(layout.sizes, ranks.world_size))
            rank_of = {name: of_tensors[name] for name in sizes}
        else:
            rank_of = dict(zip(sizes, owners_of([*sizes.values()], ranks.world_size), strict=True))
        owners = cls(rank_of, ranks, {*ignored})
        owners.release_ignored(part)
        return owners

    def release_ignored(self, part: ModelPart) -> bool:
        """Remove the owners of the weights that DDP now ignores, and return whether any had one. All ranks have to call
        this."""
        if self.rank_of:
            self.ignored.update(ignored_by_ddp(part.module, self.rank_of, self.ranks))
        released = self.ignored & self.rank_of.keys()
        for name in released:
            del self.rank_of[name]
        return bool(released)

    def own(self, names: Iterable[str]) -> list[str]:
        """Return the `names` that this rank processes: those that it owns, and those without an owner."""
        rank = self.ranks.rank
        return [name for name in names if self.rank_of.get(name, rank) == rank]

    def broadcast(self, tensors: Mapping[str, Tensor], names: Iterable[str]) -> None:
        """Broadcast the named `tensors` from their owners, in place. All ranks have to call this with the same
        `names`."""
        groups: dict[tuple[int, torch.dtype], dict[str, Tensor]] = {}
        for name in names:
            if name in self.rank_of:
                groups.setdefault((self.rank_of[name], tensors[name].dtype), {})[name] = tensors[name]
        if groups:
            # Without this barrier, NCCL's timeout would already run while another rank still validates or saves.
            self.ranks.barrier()
        for (owner, _), group in groups.items():
            for bucket in buckets(group, _BUCKET_NUMBERS):
                self._broadcast_bucket([group[name] for name in bucket], owner)

    def _broadcast_bucket(self, tensors: list[Tensor], owner: int) -> None:
        is_in_place = len(tensors) == 1 and tensors[0].is_contiguous()
        flat = tensors[0].view(-1) if is_in_place else torch.cat([each.reshape(-1) for each in tensors])
        dist.broadcast(flat.view(torch.uint8), owner)  # as bytes, since backends support few dtypes
        if is_in_place:
            torch.autograd.graph.increment_version(tensors[0])
        elif owner != self.ranks.rank:
            for tensor, values in zip(tensors, torch.split(flat, [*map(torch.numel, tensors)]), strict=True):
                tensor.copy_(values.view(tensor.shape))


def buckets(tensors: Mapping[str, Tensor], max_numbers: int) -> Iterator[list[str]]:
    """Split the names of the `tensors` into buckets of at most `max_numbers` elements. A larger tensor gets its own
    bucket."""
    bucket: list[str] = []
    size = 0
    for name in sorted(tensors, key=lambda name: tensors[name].numel()):
        if bucket and size + tensors[name].numel() > max_numbers:
            yield bucket
            bucket, size = [], 0
        bucket.append(name)
        size += tensors[name].numel()
    if bucket:
        yield bucket


def _can_broadcast(part: ModelPart, ranks: Ranks) -> bool:
    """Whether the weights can be broadcast in the default process group. That requires that `ranks` spans the whole job,
    that the model is unsharded and on one device, and that the group has a backend for that device. Gloo is ruled out for
    GPUs, since it would copy the weights through the host."""
    if part.is_sharded or not dist.is_initialized() or ranks.world_size != dist.get_world_size():
        return False
    device, *others = {weight.device for weight in part.parameters().values()} or {torch.device("cpu")}
    backends = dict(each.split(":") for each in dist.get_backend_config().split(","))
    backend = backends.get(device.type)
    return not others and backend is not None and (device.type == "cpu" or backend != "gloo")
