"""The arithmetic of a move towards a teacher: share * (teacher - origin).

It is computed on the student's device, one tensor at a time, from the teacher that is there already. So it needs no further
copy of the model, and the training thread never waits for one.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.teachers.bank import buffers_of
from p2pcodistill.core.teachers.part import ModelPart


@dataclass(frozen=True, slots=True)
class Origin:
    """The student's weights at a `position` from 0 to 1 between two snapshots. None stands for its present weights."""

    earlier: Mapping[str, Tensor] | None = None
    later: Mapping[str, Tensor] | None = None
    position: float = 0.0

    def tensor(self, name: str, present: Tensor) -> Tensor:
        """One of these weights, beside the `present` one. It must not be changed."""
        earlier = _beside((self.earlier or {}).get(name, present), present)
        if not self.position:
            return earlier
        return earlier.lerp(_beside((self.later or {}).get(name, present), present), self.position)


@dataclass(frozen=True, slots=True)
class Move:
    """Each tensor in `theirs` moves by `share` of its difference from the `origin`. Without an origin, `theirs` holds these
    differences. The `buffers`, such as codebooks, could leave their range in that way, so they move from where they are."""

    theirs: Mapping[str, Tensor]
    origin: Origin | None
    share: float
    buffers: Container[str] = ()

    def start(self, name: str, present: Tensor) -> Tensor:
        """What this tensor of the teacher is compared with."""
        return present if name in self.buffers or self.origin is None else self.origin.tensor(name, present)

    def difference(self, name: str, present: Tensor) -> Tensor:
        """Where a share of 1 would move this tensor, in at least float32. It must not be changed."""
        theirs = _beside(self.theirs[name], present)
        return (
            theirs if self.origin is None and name not in self.buffers else theirs - self.start(name, present)
        )

    def add_to(self, state: Mapping[str, Tensor]) -> None:
        """Move the tensors of `state`."""
        for name in self.theirs:
            state[name].add_(self.difference(name, state[name]), alpha=self.share)

    def amounts(self, state: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """What `add_to` would add to each tensor. It is computed when it is read, so only while `state` has not moved."""
        return _Amounts(self, state)

    def on_host(self, state: Mapping[str, Tensor]) -> Move:
        """The same move, which outlasts the teacher's checkpoint and the student's snapshots."""
        kept = {}
        for name, theirs in self.theirs.items():
            tensor = theirs if name in self.buffers else self.difference(name, state[name])
            kept[name] = tensor.to("cpu", copy=name in self.buffers, non_blocking=tensor.is_cuda)
        return replace(self, theirs=kept, origin=None)


class _Amounts(Mapping[str, Tensor]):
    def __init__(self, move: Move, state: Mapping[str, Tensor]) -> None:
        self._move, self._state = move, state

    def __getitem__(self, name: str) -> Tensor:
        return self._move.share * self._move.difference(name, self._state[name])

    def __contains__(self, name: object) -> bool:
        return name in self._move.theirs

    def __iter__(self) -> Iterator[str]:
        return iter(self._move.theirs)

    def __len__(self) -> int:
        return len(self._move.theirs)


def _beside(tensor: Tensor, present: Tensor) -> Tensor:
    """On the device of `present`, in at least float32: a 16-bit difference would lose small changes."""
    moved = tensor.to(present.device, non_blocking=present.is_cuda)
    return moved.to(torch.promote_types(present.dtype, torch.float32))


def distance_and_size(
    own: Mapping[str, Tensor], theirs: Mapping[str, Tensor], names: Collection[str], ranks: Ranks
) -> tuple[float, float]:
    """On every rank: the root mean squares of the difference between these tensors, and of the `own` ones."""
    norms = [
        torch.linalg.vector_norm(each, dtype=torch.promote_types(each.dtype, torch.float32)).float()
        for name in names
        for each in (theirs[name] - own[name], own[name])
    ]
    count = torch.tensor([sum(own[name].numel() for name in names)], dtype=torch.float64, device="cpu")
    sums = torch.cat([on_host_at_once(norms).double().view(-1, 2).square().sum(0), count])
    ranks.all_reduce(sums)
    distance, size = (sums[:2] / sums[2].clamp_min(1)).sqrt().tolist()
    return distance, size


def on_host_at_once(scalars: Sequence[Tensor]) -> Tensor:
    """These scalars as a vector, in one transfer, also if the model is spread over several devices."""
    if not scalars:
        return torch.zeros(0, device="cpu")
    return torch.stack([each.to(scalars[0].device) for each in scalars]).cpu()


def floats_of(part: ModelPart) -> dict[str, Tensor]:
    """The tensors of `part` that can be averaged: its own, as they are now. Of sharded ones, this rank's parts."""
    return {
        name: to_local(tensor) for name, tensor in part.read().tensors.items() if tensor.is_floating_point()
    }


def running_statistics(part: ModelPart) -> frozenset[str]:
    """The names of what batch norm, and others like it, have measured."""
    return buffers_of(part.module, _NormBase)
