"""Runs arithmetic on a rank's flat host vectors slice by slice, on its GPU if it has one.

The vectors stay on the host. All arithmetic on them is a function of one *window*: it loads that slice of some vectors,
computes with tensors alone, and stores or returns the result. A `CopyStream` calls it for one window after the other, on
the side stream of the GPU, or on the host in windows that fit the CPU's cache. In shape suffixes, P counts the values of
a window.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.slabs import HOST
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, StoredVector

type Vector = Tensor | ConcatenatedVector | StoredVector

WORK_BYTES = 48
"""The most that the work on a window takes for each number, unless it stacks the members."""
_STREAMED_NUMBERS = 1 << 22


class VectorWindow:
    """One slice (`place`) of all vectors, on a `device`."""

    def __init__(self, place: slice, device: torch.device = HOST) -> None:
        self.place, self.device = place, device
        self.size: int = place.stop - place.start
        self._is_queued = device != HOST
        self._read: dict[StoredVector, Tensor] = {}
        self._stores: list[tuple[list[Tensor], Tensor]] = []

    def load(self, vector_N: Vector) -> Tensor:
        """The numbers of a vector. They must not be changed: they may be no copy."""
        if isinstance(vector_N, StoredVector):
            if vector_N not in self._read:  # waiting for the copy keeps such buffers from piling up
                self._read[vector_N] = vector_N.read(self.place, is_pinned=self._is_queued).to(self.device)
            return self._read[vector_N]
        if not self._is_queued:
            return vector_N[self.place]
        parts = _parts(vector_N, self.place)
        values_P = torch.empty(self.size, dtype=parts[0].dtype, device=self.device)
        torch._foreach_copy_(values_P.split_with_sizes([*map(len, parts)]), parts, non_blocking=True)
        return values_P

    def floats(self, vector_N: Vector) -> Tensor:
        """A new tensor with them, in float32."""
        return self.load(vector_N).to(torch.float32, copy=True)

    def store(self, vector_N: Tensor | ConcatenatedVector, values_P: Tensor, start: int = 0) -> None:
        """Write into a vector that begins at `start`, once the work is done. So a window that fails has changed nothing."""
        parts = _parts(vector_N, slice(self.place.start - start, self.place.stop - start))
        self._stores.append((parts, values_P.to(parts[0].dtype) if self._is_queued else values_P))

    def fetch(self, values: Tensor) -> Tensor:
        """A result on the host, which has its values once all windows are done."""
        return values.to(HOST, non_blocking=self._is_queued)

    def do[T](self, work: Callable[[VectorWindow], T]) -> T:
        """The result of `work`, after its stores."""
        result = work(self)
        for parts, values_P in self._stores:
            torch._foreach_copy_(
                parts, values_P.split_with_sizes([*map(len, parts)]), non_blocking=self._is_queued
            )
        return result


def _parts(vector_N: Tensor | ConcatenatedVector, place: slice) -> list[Tensor]:
    return [vector_N[place]] if isinstance(vector_N, Tensor) else vector_N.cuts(place.start, place.stop)


def map_windows[T](
    copy_stream: CopyStream,
    places: Iterable[slice],
    work: Callable[[VectorWindow], T],
    work_bytes: int = WORK_BYTES,
) -> list[T]:
    """The results of `work` on the windows of these `places`, in their order. Several may be worked on at a time."""

    def cut(size: int) -> Iterator[tuple[int, slice]]:
        return ((each.stop - each.start, each) for place in places for each in vectors.pieces(place, size))

    def do(place: slice, device: torch.device | None) -> T:
        return VectorWindow(place, device or HOST).do(work)

    return copy_stream.map(do, cut, vectors.PIECE, work_bytes)


def map_windows_to_host(
    copy_stream: CopyStream, places: Iterable[slice], work: Callable[[VectorWindow], Tensor]
) -> list[Tensor]:
    """The same for a result that goes to the host."""
    return map_windows(copy_stream, places, functools.partial(_fetched, work))


def _fetched(work: Callable[[VectorWindow], Tensor], window: VectorWindow) -> Tensor:
    return window.fetch(work(window))


def sum_windows(
    copy_stream: CopyStream, places: Iterable[slice], work: Callable[[VectorWindow], Tensor]
) -> float:
    """The sum of all numbers that `work` gives."""
    return sum(map(float, map_windows_to_host(copy_stream, places, lambda window: work(window).sum())))


def stream_windows(
    copy_stream: CopyStream, place: slice, work: Callable[[VectorWindow], Tensor]
) -> Iterator[Tensor]:
    """The vector that `work` gives at this `place`, of which the host only holds a few windows at a time."""
    for piece in vectors.pieces(place, None if copy_stream.gpu is None else _STREAMED_NUMBERS):
        yield from map_windows_to_host(copy_stream, [piece], work)


def map_parameters[T](
    copy_stream: CopyStream, places: Iterable[tuple[str, slice]], work: Callable[[VectorWindow], T]
) -> list[T]:
    """Like `over`, with one window for each of the `places`, which belong to the parameters with these names. A host is
    slow at large matrices, so they take any room that the GPU can make."""

    def do(name: str, place: slice) -> T:
        try:
            return VectorWindow(place, copy_stream.gpu or HOST).do(work)
        except torch.OutOfMemoryError:
            if copy_stream.gpu is None:
                raise
        warn(
            f"the GPU has no room for the outer step of {name!r}, so the host takes it, which is far slower: a smaller "
            "batch would make room for five float32 copies of that matrix",
            topic="outer step",
        )
        return VectorWindow(place).do(work)

    with copy_stream.entered():
        return [do(*each) for each in places]
