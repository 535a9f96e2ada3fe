"""The arithmetic of a move towards a teacher: share * (teacher - origin).

It is computed on the student's device, a few rows at a time, wherever the teacher and the origin lie. So it needs no copy of
the model there. Under DDP, only the `owners` compute.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from types import EllipsisType
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.checkpoint.host_copy import HostCopy
from p2pcodistill.core.checkpoint.stacks import alike, copy_each, stacked
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.copying import buffers_of
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging.owners import Owners, buckets

_HOST_NUMBERS, _DEVICE_NUMBERS = 1 << 16, 1 << 22
"""Are computed at a time. On the host, intermediate results then stay in the cache; a device needs few, large calls."""


class _Piece(NamedTuple):
    """What is computed at a time: some `rows` of a large tensor, or a stack of small ones."""

    names: list[str]
    rows: slice | EllipsisType = ...

    def of(self, tensors: Mapping[str, Tensor], device: torch.device | None = None) -> Tensor:
        """This piece of the `tensors`. Each goes to the `device` by itself: its copy from there may still be under way."""
        parts = [tensors[name] for name in self.names]
        if len(parts) == 1:
            parts[0] = parts[0][self.rows]
        if device is not None:
            is_gpu = device.type == "cuda"
            parts = [
                each if each.device == device else each.to(device, non_blocking=is_gpu) for each in parts
            ]
        return parts[0] if len(parts) == 1 else stacked(parts)

    def beside(self, tensors: Mapping[str, Tensor], present: Tensor) -> Tensor:
        """The same on the device of `present`, in at least float32. It must not be changed."""
        return self.of(tensors, present.device).to(_wide(present))

    def split(self, values: Tensor) -> Iterable[tuple[str, Tensor]]:
        """The `values` of this piece, by name."""
        return zip(self.names, [values] if len(self.names) == 1 else values.unbind(), strict=True)

    def put(self, state: Mapping[str, Tensor], values: Tensor) -> None:
        """Write the `values` of this piece into `state`."""
        if len(self.names) == 1:
            state[self.names[0]][self.rows].copy_(values)
        else:
            copy_each([state[name] for name in self.names], values.unbind())


def _pieces(
    state: Mapping[str, Tensor], names: Iterable[str], apart: Container[str] = (), *, cuts: bool = True
) -> Iterator[_Piece]:
    """All of these tensors, of which large ones are only whole unless it `cuts` them. None has names both in and out of
    `apart`."""
    for group in alike({name: state[name] for name in names}, apart.__contains__):
        tensor = state[group[0]]
        max_numbers = _HOST_NUMBERS * torch.get_num_threads() if tensor.is_cpu else _DEVICE_NUMBERS
        if tensor.numel() <= max_numbers or not cuts:
            yield _Piece(group)
        else:
            num_rows = max(1, max_numbers * len(tensor) // tensor.numel())
            yield from (_Piece(group, slice(at, at + num_rows)) for at in range(0, len(tensor), num_rows))


@dataclass(frozen=True, slots=True)
class Origin:
    """The student's weights at a `position` from 0 to 1 between two snapshots. None stands for its present weights."""

    earlier: Mapping[str, Tensor] | None = None
    later: Mapping[str, Tensor] | None = None
    position: float = 0.0

    def values(self, piece: _Piece, state: Mapping[str, Tensor], present: Tensor) -> Tensor:
        """A `piece` of these weights, beside that of the `present` ones in `state`. It must not be changed."""

        def of(snapshot: Mapping[str, Tensor] | None) -> Tensor:
            if not snapshot:
                return present.to(_wide(present))
            return piece.beside({name: snapshot.get(name, state[name]) for name in piece.names}, present)

        return of(self.earlier).lerp(of(self.later), self.position) if self.position else of(self.earlier)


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

    def _start(self, piece: _Piece, state: Mapping[str, Tensor], present: Tensor) -> Tensor:
        """What this piece of the teacher's tensors is compared with."""
        if piece.names[0] in self.buffers or self.origin is None:
            return present
        return self.origin.values(piece, state, present)

    def _difference(self, piece: _Piece, state: Mapping[str, Tensor], present: Tensor) -> Tensor:
        """Where a share of 1 would move this piece, in at least float32. It must not be changed."""
        theirs = piece.beside(self.theirs, present)
        if self.origin is None and piece.names[0] not in self.buffers:
            return theirs
        return theirs - self._start(piece, state, present)

    def _differences(self, state: Mapping[str, Tensor], names: Iterable[str]) -> Iterator[tuple[str, Tensor]]:
        for piece in _pieces(state, names, self.buffers, cuts=False):
            yield from piece.split(self._difference(piece, state, piece.of(state)))

    def add_to(self, state: Mapping[str, Tensor]) -> None:
        """Move the tensors of `state`."""
        for piece in _pieces(state, self.owners.own(self.theirs), self.buffers):
            present = piece.of(state)
            present.add_(self._difference(piece, state, present), alpha=self.share)
            if len(piece.names) > 1:  # a stack is a copy
                piece.put(state, present)
        self.owners.broadcast(state, self.theirs)

    def put_origin(self, state: Mapping[str, Tensor]) -> None:
        """Give the tensors of `state` the values of the origin."""
        for piece in _pieces(state, self.owners.own(self.theirs), self.buffers):
            piece.put(state, self._start(piece, state, piece.of(state)))
        self.owners.broadcast(state, self.theirs)

    def amounts(self, state: Mapping[str, Tensor]) -> Iterator[Mapping[str, Tensor]]:
        """What `add_to` would add to each tensor, a few tensors at a time. Read them all before `state` moves."""
        for names in buckets({name: state[name] for name in self.theirs}, _DEVICE_NUMBERS):
            own = {name: self.share * each for name, each in self._differences(state, self.owners.own(names))}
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
        own = self.owners.own(self.theirs)
        buffers = ((name, self.theirs[name]) for name in own if name in self.buffers)
        for name, tensor in chain(
            buffers, self._differences(state, (name for name in own if name not in self.buffers))
        ):
            kept[name] = tensor.to("cpu", copy=name in self.buffers, non_blocking=tensor.is_cuda)
            del tensor  # before the next one is computed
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
    for piece in _pieces(state, owners.own(names)):
        like = state[piece.names[0]]
        total = piece.of(sources[0], like.device)
        if len(sources) > 1:
            total = total.to(_wide(like), copy=True)
            for each in sources[1:]:
                total += piece.of(each, like.device)
            total.div_(len(sources))
        piece.put(state, total)
    owners.broadcast(state, names)


def _wide(tensor: Tensor) -> torch.dtype:
    """At least float32: a 16-bit difference would lose small changes."""
    return torch.promote_types(tensor.dtype, torch.float32)


def distance_and_size(
    own: Mapping[str, Tensor], theirs: Mapping[str, Tensor], names: Collection[str], ranks: Ranks
) -> tuple[float, float]:
    """On every rank: the root mean squares of the difference between these tensors, and of the `own` ones. Ranks may
    name different tensors."""
    pieces = [*_pieces(own, names)]
    # Allocated beforehand: small results between large temporary tensors would let the host's heap grow by a whole model.
    norms = torch.zeros(
        len(pieces), 2, dtype=torch.float32, device=own[pieces[0].names[0]].device if pieces else "cpu"
    )
    for index, piece in enumerate(pieces):
        mine = piece.of(own)
        difference = piece.of(theirs, mine.device).to(mine.dtype) - mine
        for column, each in enumerate((difference, mine)):
            norms[index, column] = torch.linalg.vector_norm(each, dtype=_wide(each)).to(norms.device)
    count = torch.tensor([sum(own[name].numel() for name in names)], dtype=torch.float64, device="cpu")
    sums = torch.cat([norms.cpu().double().square().sum(0), count])
    ranks.all_reduce(sums)
    distance, size = (sums[:2] / sums[2].clamp_min(1)).sqrt().tolist()
    return distance, size


def floats_of(part: ModelPart) -> dict[str, Tensor]:
    """The tensors of `part` that can be averaged: its own, as they are now. Of sharded ones, this rank's parts."""
    return {
        name: to_local(tensor) for name, tensor in part.read().tensors.items() if tensor.is_floating_point()
    }


def running_statistics(part: ModelPart) -> frozenset[str]:
    """The names of what batch norm, and others like it, have measured."""
    return buffers_of(part.module, _NormBase)
