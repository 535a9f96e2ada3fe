"""The arithmetic of a move towards a teacher: share * (teacher - origin).

It is computed on the student's device, a few rows at a time, wherever the teacher and the origin lie. So it needs no copy of
the model there. Under DDP, only the `owners` compute.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import EllipsisType
from typing import TypeAlias

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.checkpoint.host_copy import HostCopy
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.copying import buffers_of
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging.owners import Owners, buckets

_HOST_NUMBERS, _DEVICE_NUMBERS = 1 << 16, 1 << 22
"""Are computed at a time. On the host, intermediate results then stay in the cache; a device needs few, large calls."""
_Rows: TypeAlias = slice | EllipsisType


@dataclass(frozen=True, slots=True)
class Origin:
    """The student's weights at a `position` from 0 to 1 between two snapshots. None stands for its present weights."""

    earlier: Mapping[str, Tensor] | None = None
    later: Mapping[str, Tensor] | None = None
    position: float = 0.0

    def tensor(self, name: str, present: Tensor, rows: _Rows = ...) -> Tensor:
        """These `rows` of one of these weights, beside the `present` one. They must not be changed."""
        earlier = _beside((self.earlier or {}).get(name, present)[rows], present)
        if not self.position:
            return earlier
        return earlier.lerp(_beside((self.later or {}).get(name, present)[rows], present), self.position)


@dataclass(frozen=True, slots=True)
class Move:
    """Each tensor in `theirs` moves by `share` of its difference from the `origin`. Without an origin, `theirs` holds these
    differences. The `buffers`, such as codebooks, could leave their range in that way, so they move from where they are.

    A rank only needs the origins and differences of the tensors that the `owners` give it. All ranks make the same calls.
    """

    theirs: Mapping[str, Tensor]
    origin: Origin | None
    share: float
    buffers: Container[str] = ()
    owners: Owners = field(default_factory=Owners)

    def _start(self, name: str, present: Tensor, rows: _Rows) -> Tensor:
        """What these rows of the teacher's tensor are compared with."""
        if name in self.buffers or self.origin is None:
            return present[rows]
        return self.origin.tensor(name, present, rows)

    def _difference(self, name: str, present: Tensor, rows: _Rows = ...) -> Tensor:
        """Where a share of 1 would move these rows, in at least float32. It must not be changed."""
        theirs = _beside(self.theirs[name][rows], present)
        if self.origin is None and name not in self.buffers:
            return theirs
        return theirs - self._start(name, present, rows)

    def add_to(self, state: Mapping[str, Tensor]) -> None:
        """Move the tensors of `state`."""
        for name in self.owners.own(self.theirs):
            for rows in _rows_of(state[name]):
                state[name][rows].add_(self._difference(name, state[name], rows), alpha=self.share)
        self.owners.broadcast(state, self.theirs)

    def put_origin(self, state: Mapping[str, Tensor]) -> None:
        """Give the tensors of `state` the values of the origin."""
        for name in self.owners.own(self.theirs):
            for rows in _rows_of(state[name]):
                state[name][rows].copy_(self._start(name, state[name], rows))
        self.owners.broadcast(state, self.theirs)

    def amounts(self, state: Mapping[str, Tensor]) -> Iterator[Mapping[str, Tensor]]:
        """What `add_to` would add to each tensor, a few tensors at a time. Read them all before `state` moves."""
        for names in buckets({name: state[name] for name in self.theirs}, _DEVICE_NUMBERS):
            own = {name: self.share * self._difference(name, state[name]) for name in self.owners.own(names)}
            amounts = {
                name: own[name] if name in own else torch.empty_like(state[name], dtype=_wide(state[name]))
                for name in names
            }
            self.owners.broadcast(amounts, names)
            yield amounts

    def on_host(self, state: Mapping[str, Tensor]) -> Move:
        """The same move, which outlasts the teacher's checkpoint and the student's snapshots. Tensors that other ranks own
        are on the meta device."""
        kept = {name: torch.empty_like(theirs, device="meta") for name, theirs in self.theirs.items()}
        for name in self.owners.own(self.theirs):
            tensor = self.theirs[name] if name in self.buffers else self._difference(name, state[name])
            kept[name] = tensor.to("cpu", copy=name in self.buffers, non_blocking=tensor.is_cuda)
        return replace(self, theirs=kept, origin=None)


class Backup:
    """The one copy of a student's tensors that may have to be restored. It is on the hosts of their `owners`."""

    def __init__(self, owners: Owners) -> None:
        self._owners = owners
        self._copy: HostCopy | None = None
        self.names: Collection[str] = ()
        """What the ranks have kept together."""

    def take(self, state: Mapping[str, Tensor], names: Iterable[str]) -> None:
        """Keep these tensors of `state` in place of the last ones, and in their memory."""
        self.names = [*names]
        self._copy = HostCopy({name: state[name] for name in self._owners.own(self.names)}, self._copy)

    @property
    def tensors(self) -> Mapping[str, Tensor]:
        """Those that this rank has kept."""
        return {} if self._copy is None else self._copy.tensors

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """On every rank: write them back."""
        put_mean(state, [self.tensors], self.names, self._owners)


def put_mean(
    state: Mapping[str, Tensor],
    sources: Sequence[Mapping[str, Tensor]],
    names: Collection[str],
    owners: Owners,
) -> None:
    """On every rank: give these tensors of `state` their mean in the `sources`, which only their `owners` read."""
    for name in owners.own(names):
        for rows in _rows_of(target := state[name]):
            if len(sources) == 1:
                target[rows].copy_(sources[0][name][rows].to(target.device, non_blocking=target.is_cuda))
            else:
                total = torch.zeros_like(target[rows], dtype=_wide(target))
                for each in sources:
                    total += each[name][rows].to(target.device, non_blocking=target.is_cuda)
                target[rows].copy_(total.div_(len(sources)))
    owners.broadcast(state, names)


def _wide(tensor: Tensor) -> torch.dtype:
    """At least float32: a 16-bit difference would lose small changes."""
    return torch.promote_types(tensor.dtype, torch.float32)


def _beside(tensor: Tensor, present: Tensor) -> Tensor:
    """On the device of `present`, in at least float32."""
    return tensor.to(present.device, non_blocking=present.is_cuda).to(_wide(present))


def _rows_of(tensor: Tensor) -> Sequence[_Rows]:
    """The pieces in which `tensor` is computed."""
    max_numbers = _HOST_NUMBERS * torch.get_num_threads() if tensor.is_cpu else _DEVICE_NUMBERS
    if tensor.numel() <= max_numbers:
        return [...]
    num_rows = max(1, max_numbers * len(tensor) // tensor.numel())
    return [slice(start, start + num_rows) for start in range(0, len(tensor), num_rows)]


def distance_and_size(
    own: Mapping[str, Tensor], theirs: Mapping[str, Tensor], names: Collection[str], ranks: Ranks
) -> tuple[float, float]:
    """On every rank: the root mean squares of the difference between these tensors, and of the `own` ones. Ranks may
    name different tensors."""
    pieces = [(name, rows) for name in names for rows in _rows_of(own[name])]
    # Allocated beforehand: small results between large temporary tensors would let the host's heap grow by a whole model.
    norms = torch.zeros(
        len(pieces), 2, dtype=torch.float32, device=own[pieces[0][0]].device if pieces else "cpu"
    )
    for index, (name, rows) in enumerate(pieces):
        mine = own[name][rows]
        difference = theirs[name][rows].to(mine.device, non_blocking=mine.is_cuda).to(mine.dtype) - mine
        for column, each in enumerate((difference, mine)):
            norms[index, column] = torch.linalg.vector_norm(each, dtype=_wide(each)).to(norms.device)
    count = torch.tensor([sum(own[name].numel() for name in names)], dtype=torch.float64, device="cpu")
    sums = torch.cat([norms.cpu().double().square().sum(0), count])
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
