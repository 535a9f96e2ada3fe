"""Flat vectors with one value for each trained weight, in host memory or on disk.

Such a vector may have billions of values. So all arithmetic processes it in pieces, the `windows`, and makes no temporary
of its size. In shape suffixes, N counts all values, and P those of a piece.
"""

from __future__ import annotations

import bisect
import collections
import contextlib
import ctypes
import functools
import itertools
import math
import mmap
import os
import tempfile
import weakref
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any, Self

import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.distributed.calls import remote

PIECE = 1 << 17
LARGE = 10_000_000
"""From this many weights on, a copy of them is worth avoiding, and a pass over them is too slow for the training thread."""
_MAPPED_BYTES = 1 << 20

_idle: collections.deque[NDArray[Any]] = collections.deque(maxlen=4)
"""About the fragments of one sync."""


def pieces(extent: int | slice, size: int | None = None) -> Iterator[slice]:
    """The pieces of a vector of this extent, or of this place in a vector. By default, they fit a processor's cache."""
    first, end = (0, extent) if isinstance(extent, int) else (extent.start, extent.stop)
    size = size or PIECE
    return (slice(start, min(end, start + size)) for start in range(first, end, size))


def is_large(size: int) -> bool:
    """Whether a model with so many trained weights is."""
    return size >= LARGE


def empty(size: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """An unfilled vector on the host. A long one has pages of its own, since it would leave a hole in the heap."""
    if size * dtype.itemsize < _MAPPED_BYTES:
        return torch.empty(size, dtype=dtype, device="cpu")
    memory = _new_pages(size * dtype.itemsize)
    with contextlib.suppress(AttributeError, OSError):  # not every system has huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(memory, dtype=dtype)


def zeros(size: int, dtype: torch.dtype) -> Tensor:
    """Zeros that take no memory until they are written, unless they are few. The heap would fill them at once."""
    if size * dtype.itemsize < _MAPPED_BYTES:
        return torch.zeros(size, dtype=dtype, device="cpu")
    return torch.frombuffer(_new_pages(size * dtype.itemsize), dtype=dtype)


def _new_pages(num_bytes: int) -> mmap.mmap:
    return mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def empty_float16(size: int) -> Tensor:
    """An unfilled vector of float16. A long one takes memory to which nothing refers any more, if there is some of its size:
    new pages cost several times as much as filling them."""
    if 2 * size < _MAPPED_BYTES and not is_large(size):
        return empty(size, torch.float16)
    try:
        while len(memory := _idle.popleft()) != size:
            pass
    except IndexError:
        memory = empty(size, torch.float16).numpy()
    lent = memory[:]  # lives as long as any view of the tensor
    weakref.finalize(lent, _idle.append, memory)
    return torch.from_numpy(lent)


@remote
def trim_heap() -> None:
    """Return the holes of glibc's heap to the system. Large temporary tensors leave more of them at every step."""
    with contextlib.suppress(AttributeError, OSError, TypeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)


def rms(values_N: Tensor | ConcatenatedVector | StoredVector) -> float:
    """The root mean square; 0 of nothing."""
    parts = (values_N[piece].float() for piece in pieces(len(values_N)))
    return math.sqrt(sum(float(part_P.dot(part_P)) for part_P in parts) / max(1, len(values_N)))


class ConcatenatedVector:
    """An immutable vector. It consists of flat `parts`, which may be the tensors of a decoder, and which its versions
    share."""

    def __init__(self, *parts: Tensor) -> None:
        self._set(parts)

    def _set(self, parts: tuple[Tensor, ...]) -> None:
        self._parts, self._starts = parts, [0, *itertools.accumulate(map(len, parts))]

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, piece: slice) -> Tensor:
        """One of the `pieces`, or a tensor's place."""
        index = bisect.bisect_right(self._starts, piece.start) - 1
        if index < len(self._parts) and piece.stop <= self._starts[index + 1]:
            return self._parts[index][piece.start - self._starts[index] : piece.stop - self._starts[index]]
        cuts = self.cuts(piece.start, piece.stop) or [self._parts[0][:0]]
        return cuts[0] if len(cuts) == 1 else torch.cat(cuts)

    def cuts(self, start: int, stop: int) -> list[Tensor]:
        """The numbers from `start` up to `stop`, in the parts that have any."""
        starts = self._starts
        first, end = bisect.bisect_right(starts, start) - 1, bisect.bisect_left(starts, stop)
        cuts = [*self._parts[first:end]]
        if cuts:
            cuts[-1] = cuts[-1][: stop - starts[end - 1]]
            cuts[0] = cuts[0][start - starts[first] :]
        return [cut for cut in cuts if len(cut)]

    def within(self, place: slice) -> ConcatenatedVector:
        """The numbers at this `place`, in the same memory."""
        return ConcatenatedVector(*self.cuts(place.start, place.stop))

    def replaced(self, place: slice, *values: Tensor) -> Self:
        """A vector with these `values` at this `place`, which shares the other numbers."""
        return type(self)(*self.cuts(0, place.start), *values, *self.cuts(place.stop, len(self)))

    def is_same_memory(self, other: ConcatenatedVector) -> bool:
        """Whether both have the same parts."""
        own, theirs = ([(part.data_ptr(), len(part)) for part in each._parts] for each in (self, other))
        return own == theirs

    def equals(self, other: ConcatenatedVector) -> bool:
        """Whether all numbers are the same."""
        places = itertools.starmap(slice, itertools.pairwise(sorted({*self._starts, *other._starts})))
        return self.is_same_memory(other) or all(torch.equal(self[place], other[place]) for place in places)


@remote
class WeightDeltas(ConcatenatedVector):
    """What a member adds to each weight, in float16."""

    def copy_parts(self) -> None:
        """Move to memory of its own, before the parts change."""
        joined_N = empty_float16(len(self))
        self._set((torch.cat(self._parts, out=joined_N) if self._parts else joined_N,))

    def set_aside(self, folder: Path | None) -> WeightDeltas:
        """The same numbers, which will hardly be read. They are in `folder`, if there is one that has room."""
        with contextlib.suppress(OSError):
            if folder is not None and len(self):
                return WeightDeltas(StoredVector(self._parts, folder).mapped())
        return WeightDeltas(*self._parts)

    @property
    def flat_N(self) -> Tensor:
        """All of it. Do not change it."""
        if len(self._parts) != 1:
            self.copy_parts()
        return self._parts[0]

    @functools.cached_property
    def rms(self) -> float:
        """The root mean square. Whoever decodes a spread vector sets this to that of all ranks."""
        return rms(self)


class StoredVector:
    """A vector in a file of `folder`. The file has no name, so it disappears with this process, however that ends."""

    def __init__(self, values_N: Tensor | Iterable[Tensor], folder: Path) -> None:
        """The values may come in parts, of which there is at least one. Raises OSError."""
        self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
        weakref.finalize(self, _close, self._file)
        self.write([values_N] if isinstance(values_N, Tensor) else values_N)

    def write(self, parts: Iterable[Tensor]) -> None:
        """Fill it. If that is done again, the size and the dtype have to stay. Raises OSError."""
        self._file.seek(0)
        self._size = 0
        for part in parts:
            self._file.write(part.contiguous().numpy().data)
            self._size += len(part)
            self._dtype = part.dtype
        self._file.flush()

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, piece: slice) -> Tensor:
        return self.read(piece)

    def read(self, piece: slice, *, is_pinned: bool = False) -> Tensor:
        """A new tensor with one of the `pieces`. Raises OSError."""
        values_P = torch.empty(
            piece.stop - piece.start, dtype=self._dtype, device="cpu", pin_memory=is_pinned
        )
        os.preadv(self._file.fileno(), [values_P.numpy().data], piece.start * values_P.itemsize)
        return values_P

    def mapped(self) -> Tensor:
        """All of it, read when it is used."""
        return torch.frombuffer(mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_COPY), dtype=self._dtype)

    @functools.cached_property
    def _shared_pages(self) -> mmap.mmap:
        return mmap.mmap(self._file.fileno(), 0)

    def shared(self) -> Tensor:
        """Like `mapped`, but it follows each `write`. Do not change it."""
        return torch.frombuffer(self._shared_pages, dtype=self._dtype)

    def release(self) -> None:
        """Give back the memory into which `shared` has been read."""
        self._shared_pages.madvise(mmap.MADV_DONTNEED)


def _close(file: IO[bytes]) -> None:
    with contextlib.suppress(OSError):  # on a full disk, it tries once more to write
        file.close()


def as_tensor(values_N: Tensor | StoredVector) -> Tensor:
    """All numbers, which are only read when they are used if they are on the disk."""
    return values_N if isinstance(values_N, Tensor) else values_N.mapped()


def offload_to_disk(values_N: Tensor, folder: Path | None) -> Tensor:
    """The same numbers, which will hardly be read. They move to `folder`, if there is one that has room."""
    with contextlib.suppress(OSError):
        if folder is not None and len(values_N):
            return StoredVector(values_N, folder).mapped()
    return values_N.view(-1)
