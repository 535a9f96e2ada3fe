"""Processes a whole, possibly sharded model on rank 0 piece by piece, without a full copy of it.

A `LazyFullTensor` is read on demand: from a device, the ranks' shards, a file or a formula. Rank 0 reads it within
`gather_to_rank0`. Meanwhile, the other ranks wait in this library's gloo group. They only enter the job's own process
group for a piece that rank 0 has just requested, since NCCL counts its timeout from the moment at which a collective is
enqueued.
"""

from __future__ import annotations

import contextlib
import functools
import math
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import torch
import torch.distributed as dist
from torch import Tensor, nn

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import (
    full_tensor,
    is_sharded,
    local_shard_like,
    shard_slices,
    to_local,
)
from p2pcodistill.errors import NonFiniteError, RefusedError

PIECE_ELEMENTS = 1 << 20
_GATHERED_ELEMENTS = 1 << 22
"""At least so many come at once, since each request costs two collectives."""


class GatheringError(Exception):
    """The other ranks are still in a collective, so the job has to end. Callers must not handle this as a recoverable
    host error."""


@dataclass(frozen=True, slots=True)
class LazyFullTensor:
    """An unsharded tensor of which `read(start, stop)` returns that slice of the flattened values: contiguous, and on any
    device. The slice may alias a model's memory, so it must not be modified."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    read: Callable[[int, int], Tensor]

    @classmethod
    def of(cls, tensor: Tensor | LazyFullTensor) -> LazyFullTensor:
        """A tensor that is not sharded."""
        return tensor if isinstance(tensor, LazyFullTensor) else _Reader(Ranks(), {"": tensor}).whole("")

    def numel(self) -> int:
        """As of a tensor."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """As of a tensor."""
        return self.numel() * self.dtype.itemsize

    def spans(self, size: int = PIECE_ELEMENTS) -> Iterator[tuple[int, int]]:
        """The start and stop of each piece. They only depend on the number of elements."""
        end = self.numel()
        return ((start, min(start + size, end)) for start in range(0, end, size))

    def pieces(self, size: int = PIECE_ELEMENTS) -> Iterator[Tensor]:
        """All numbers in turn, on the host."""
        return (self.read(*span).cpu() for span in self.spans(size))

    def tensor(self) -> Tensor:
        """A new tensor on the host."""
        fill_local_shard(tensor := torch.empty(self.shape, dtype=self.dtype, device="cpu"), self)
        return tensor

    def is_finite(self) -> bool:
        """Whether all numbers are."""
        return all(is_finite(self.read(*span)) for span in self.spans())

    def finite(self, name: str) -> LazyFullTensor:
        """The same, whose reader raises NonFiniteError at such a number. That spares a pass."""

        def read(start: int, stop: int) -> Tensor:
            if not is_finite(piece := self.read(start, stop)):
                raise NonFiniteError(f"{name!r} is not finite")
            return piece

        return LazyFullTensor(self.dtype, self.shape, read)


def is_finite(piece: Tensor) -> bool:
    """The ends of the range show that several times as fast as `isfinite`, and without its temporary copies. Floats of one
    byte have neither."""
    if piece.is_complex():
        piece = torch.view_as_real(piece.resolve_conj())
    if not (piece.is_floating_point() and piece.numel()):
        return True
    ends = torch.aminmax(piece.float() if piece.itemsize == 1 else piece.detach())
    return all(map(math.isfinite, ends if piece.is_cpu else torch.stack(ends).tolist()))


def bytes_of(piece: Tensor) -> Tensor:
    """The memory of a contiguous tensor. An axis of length one may have any stride."""
    return piece.as_strided((piece.numel(),), (1,)).view(torch.uint8)


def file_backed(
    open_file: Callable[[], contextlib.AbstractContextManager[BinaryIO]],
    offset: int,
    dtype: torch.dtype,
    shape: tuple[int, ...],
) -> LazyFullTensor:
    """The tensor whose bytes begin at `offset` of a file. Nothing is mapped, since what had been read would then count as
    the process's memory. Its reader raises OSError."""

    def read(start: int, stop: int) -> Tensor:
        piece = torch.empty((stop - start) * dtype.itemsize, dtype=torch.uint8, device="cpu")
        with open_file() as file:
            file.seek(offset + start * dtype.itemsize)
            if file.readinto(piece.numpy().data) != len(piece):  # type: ignore[attr-defined]
                raise OSError("the file is cut off")
        return piece.view(dtype)

    return LazyFullTensor(dtype, shape, read)


def require_disk_space(folder: Path, num_bytes: int) -> None:
    """Raise OSError unless the disk of `folder` has so much free."""
    if (free := shutil.disk_usage(folder).free) < num_bytes:
        digits = 0 if num_bytes > 1e7 else 3
        raise OSError(
            f"that takes room for {num_bytes / 1e6:,.{digits}f} MB in {folder}, which has {free / 1e6:,.{digits}f} MB"
        )


@contextlib.contextmanager
def gather_to_rank0(
    ranks: Ranks, tensors: Mapping[str, Tensor]
) -> Iterator[dict[str, LazyFullTensor] | None]:
    """On every rank: rank 0 gets the `tensors`, and may read them in any order until it leaves the block, also by an error.
    Only then do the others enter it, with None. Of a tensor that is not sharded, that of rank 0 counts.

    A reader raises GatheringError if a collective fails."""
    reader = _Reader(ranks, tensors)
    if ranks.rank:
        while (request := ranks.broadcast_object(None)) is not None:
            _rows_of(tensors[request[0]], *request[1:])
        yield None
        return
    try:
        yield {name: reader.whole(name) for name in tensors}
    finally:
        if not reader.is_gathering:
            ranks.broadcast_object(None)


class _Reader:
    """Reads `tensors` by rows, of which it holds the last ones on their device."""

    def __init__(self, ranks: Ranks, tensors: Mapping[str, Tensor]) -> None:
        self._ranks, self._tensors = ranks, tensors
        self._held: tuple[str, int, int, Tensor] | None = None
        """A name, a start and a stop, and those numbers."""
        self.is_gathering = False

    def whole(self, name: str) -> LazyFullTensor:
        tensor = self._tensors[name]
        return LazyFullTensor(tensor.dtype, tuple(tensor.shape), functools.partial(self._read, name))

    def _read(self, name: str, start: int, stop: int) -> Tensor:
        tensor = self._tensors[name]
        if _is_flat_in_memory(tensor):
            flat = tensor.detach() if tensor.ndim == 1 else tensor.detach().ravel()
            return flat if stop - start == flat.numel() else flat[start:stop]
        if self._held is None or self._held[0] != name or start < self._held[1] or stop > self._held[2]:
            self._held, size = None, math.prod(tensor.shape[1:])
            end = min(max(stop, start + _GATHERED_ELEMENTS), tensor.numel()) if is_sharded(tensor) else stop
            first, last = (
                (start // size, -(-end // size)) if _has_rows(tensor) else (0, tensor.numel() // size)
            )
            flat = self._gather(name, first, last) if is_sharded(tensor) else _rows_of(tensor, first, last)
            self._held = name, first * size, last * size, flat
        _, offset, end, flat = self._held
        if stop == end:
            self._held = None
        return flat[start - offset : stop - offset]

    def _gather(self, name: str, first: int, last: int) -> Tensor:
        self.is_gathering = True
        try:
            self._ranks.broadcast_object([name, first, last])
            flat = _rows_of(self._tensors[name], first, last)
        except (RuntimeError, MemoryError) as error:
            raise GatheringError(f"the ranks cannot gather their weights: {error}") from error
        self.is_gathering = False
        return flat


def _is_flat_in_memory(tensor: Tensor) -> bool:
    """Whether its numbers lie one after the other, as they are."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_plain and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())


def _has_rows(tensor: Tensor) -> bool:
    """Whether some rows can be had without all the others."""
    if is_sharded(tensor):
        return bool(shard_slices(tensor))
    is_packed = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    return tensor.ndim > 0 and tensor.layout == torch.strided and not is_packed


def _rows_of(tensor: Any, first: int, last: int) -> Tensor:
    """These rows of the whole `tensor`, flat. If it is sharded, all ranks have to call this."""
    if not _has_rows(tensor):
        rows = full_tensor(tensor.detach()).to_dense()
    elif (cut := shard_slices(tensor)) is None:
        rows = tensor.detach().as_subclass(Tensor)[first:last]
    else:
        mesh = tensor.device_mesh
        rows = torch.zeros(last - first, *tensor.shape[1:], dtype=tensor.dtype, device=mesh.device_type)
        among_own, among_rows = _overlap(cut[0], first, last)
        rows[(among_rows, *cut[1:])].copy_(to_local(tensor)[among_own])
        for axis, placement in enumerate(tensor.placements):
            if placement.is_shard():  # bytes, whose sum with zeros keeps every bit
                dist.all_reduce(bytes_of(rows), group=mesh.get_group(axis))
    return rows.as_subclass(Tensor).resolve_conj().resolve_neg().contiguous().view(-1)


def _overlap(own: slice, first: int, last: int) -> tuple[slice, slice]:
    """Where the rows that are both `own` and from `first` to `last` lie among the former, and among the latter."""
    start = max(own.start, first)
    stop = max(start, min(own.stop, last))
    return slice(start - own.start, stop - own.start), slice(start - first, stop - first)


@torch.no_grad()
def fill_local_shard(tensor: Tensor, whole: LazyFullTensor) -> None:
    """Copy `whole` into this rank's part of a `tensor` of its shape. Needs no other rank, and reads only its rows."""
    _fill(tensor, whole, reads_all=False)


@torch.no_grad()
def scatter_from_rank0(tensor: Tensor, whole: LazyFullTensor | None, ranks: Ranks) -> None:
    """On every rank: `fill` from the `whole` that rank 0 has. If that cannot be read, rank 0 raises the error at the end,
    and the rest of the tensor has zeros."""
    errors: list[Exception] = []

    def read(start: int, stop: int) -> Tensor:
        piece = torch.zeros(stop - start, dtype=tensor.dtype, device="cpu")
        if whole is not None and not errors:
            try:
                piece.copy_(whole.read(start, stop))
            except (OSError, RefusedError) as error:
                errors.append(error)
        ranks.broadcast(bytes_of(piece))
        return piece

    _fill(tensor, LazyFullTensor(tensor.dtype, tuple(tensor.shape), read), reads_all=True)
    if errors:
        raise errors[0]


def _fill(tensor: Tensor, whole: LazyFullTensor, *, reads_all: bool) -> None:
    local, size = to_local(tensor), math.prod(whole.shape[1:])
    if not whole.numel():
        return
    if not _has_rows(tensor):
        local.copy_(local_shard_like(whole.read(0, whole.numel()).view(whole.shape), tensor))
        return
    own, *others = shard_slices(tensor) or (slice(0, whole.shape[0]),)
    wanted, step = slice(0, whole.shape[0]) if reads_all else own, max(1, PIECE_ELEMENTS // size)
    for first in range(wanted.start, wanted.stop, step):
        last = min(first + step, wanted.stop)
        rows = whole.read(first * size, last * size).view(-1, *whole.shape[1:])
        among_own, among_rows = _overlap(own, first, last)
        local.as_subclass(Tensor)[among_own].copy_(rows[(among_rows, *others)])
