"""One pass over a tensor for everything that has to be known before it travels: its checksum and its largest magnitude.

The speed of frames is limited by memory, not arithmetic. So a tensor is processed in chunks that stay in the processor's
cache, doing everything to one chunk before the next, and sums go into preallocated buffers.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.checkpoint.codec.threads import Job, Threads
from p2pcodistill.core.checkpoint.stacks import alike, copy_each, rows, stack
from p2pcodistill.core.distributed.whole import bytes_of
from p2pcodistill.errors import NonFiniteError

MIX = 0x9E3779B97F4A7C15
_ROW_WORDS = 128
_WORD_BYTES = 8
_ROW_BYTES = _WORD_BYTES * _ROW_WORDS
_CHUNK_BYTES = 1 << 20  # the cache also has to hold the source of a cast, and the words of a checksum
_DEVICE_CHUNK_BYTES = 1 << 25  # on an accelerator, it is the number of calls that matters
_PART_BYTES = 1 << 23  # what one job takes on the host
_SMALL_BYTES = 1 << 17
_HUGE_PAGE_BYTES = 1 << 21
_CPU = torch.device("cpu")  # explicit, as the default device may be another
_ODD_WORDS = np.arange(1, 2 * _ROW_WORDS, 2, dtype=np.uint64)
_INTS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True, slots=True)
class Scan:
    """The result for one tensor. `largest` is 0 for integers and empty tensors, and NaN or infinite if any value is."""

    largest: float
    checksum: int


def scan_tensor(tensor: Tensor, source: Tensor | None = None, first_byte: int = 0) -> Scan:
    """Scan a contiguous tensor. If there is a `source`, it is first copied into the tensor and cast to its dtype.

    A tensor that is copied into must have memory of its own. The tensor may be the part of a larger one that begins at
    `first_byte`, a multiple of 1024: the checksums of the parts add up to that of the whole.
    """
    if not tensor.numel():
        return Scan(0.0, 0)
    assert source is None or tensor.data_ptr() % _WORD_BYTES == 0, (
        "a tensor that is copied into must be aligned to words"
    )
    if _is_small(tensor) and not first_byte:
        if source is not None:
            tensor.copy_(source)
        return Scan(find_largest(tensor), _checksum_small([tensor[None]])[0])
    copied = None if source is None else source.view(-1)
    flat, magnitude, checksum = tensor.view(-1), _Magnitude(tensor), _Checksum(tensor, first_byte)
    for index, chunk in enumerate(_chunks(tensor)):
        if copied is not None:
            flat[chunk].copy_(copied[chunk])
        magnitude.add(chunk)
        checksum.add(index)
    return Scan(magnitude.largest, checksum.value)


def scan_each(copies: Sequence[tuple[Tensor, Tensor]], threads: Threads) -> list[Scan]:
    """`scan_tensor` of each (tensor, source)."""
    small = [tensor for tensor, _ in copies if _is_small(tensor)]
    copy_each(small, [source for tensor, source in copies if _is_small(tensor)])
    of_small = map(Scan, largest_of_each(small, threads), checksum_each(small), strict=True)
    jobs: list[list[Job[Scan]]] = []
    for tensor, source in (pair for pair in copies if not _is_small(pair[0])):
        parts = zip(_parts(tensor), _parts(source, tensor.element_size()), strict=True)
        jobs.append([(one.numel(), partial(scan_tensor, one, other, at)) for (one, at), (other, _) in parts])
    of_large = (
        Scan(_most(scan.largest for scan in scans), sum(scan.checksum for scan in scans) % 2**64)
        for scans in threads.run_groups(jobs)
    )
    return [next(of_small if _is_small(tensor) else of_large) for tensor, _ in copies]


def largest_of_each(tensors: Iterable[Tensor], threads: Threads) -> list[float]:
    """`find_largest` of each."""
    numbered = dict(enumerate(tensors))
    largest = [0.0] * len(numbered)
    jobs: dict[int, list[Job[float]]] = {}
    for indices in alike({index: each for index, each in numbered.items() if each.is_floating_point()}):
        if len(indices) > 1:
            values_TN = rows(numbered, indices)
            wide_TN = values_TN if values_TN.itemsize > 2 else values_TN.float()
            for index, found in zip(indices, wide_TN.abs_().amax(1).tolist(), strict=True):
                largest[index] = found
                del numbered[index]
    for index, tensor in numbered.items():
        jobs[index] = [(part.numel(), partial(find_largest, part)) for part, _ in _parts(tensor)]
    for index, results in zip(jobs, threads.run_groups([*jobs.values()]), strict=True):
        largest[index] = _most(results)
    return largest


def _most(magnitudes: Iterable[float]) -> float:
    """The maximum, or NaN if any is."""
    return max(magnitudes, key=lambda magnitude: (math.isnan(magnitude), magnitude))


def _parts(tensor: Tensor, itemsize: int | None = None) -> list[tuple[Tensor, int]]:
    """The parts of a tensor for jobs, each with its first byte; with `itemsize`, as if its elements had this size."""
    itemsize = itemsize or tensor.element_size()
    num_bytes = _PART_BYTES if tensor.device.type == "cpu" else _DEVICE_CHUNK_BYTES
    if tensor.numel() * itemsize <= num_bytes:
        return [(tensor, 0)]
    parts = torch.split(tensor.view(-1), num_bytes // itemsize)
    return [(part, index * num_bytes) for index, part in enumerate(parts)]


def find_largest(tensor: Tensor) -> float:
    """Only `Scan.largest`."""
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return 0.0
    magnitude = _Magnitude(tensor)
    for chunk in _chunks(tensor):
        magnitude.add(chunk)
    return magnitude.largest


def largest_magnitude(name: str, tensor: Tensor) -> float:
    """The largest absolute value (0 for integers and empty tensors). Raises NonFiniteError if it is not finite."""
    return check_finite(name, find_largest(tensor))


def check_finite(name: str, largest: float) -> float:
    """Return a tensor's largest magnitude. Raises NonFiniteError if it is not finite."""
    if not math.isfinite(largest):
        raise NonFiniteError(f"the tensor {name!r} holds NaN or infinite values")
    return largest


def checksum_tensor(tensor: Tensor, first_byte: int = 0) -> int:
    """Only `Scan.checksum`."""
    if not tensor.numel():
        return 0
    if _is_small(tensor) and not first_byte:
        return _checksum_small([tensor[None]])[0]
    checksum = _Checksum(tensor, first_byte)
    for index, _ in enumerate(_chunks(tensor)):
        checksum.add(index)
    return checksum.value


def checksum_each(tensors: Iterable[Tensor], threads: Threads | None = None) -> list[int]:
    """`checksum_tensor` of each. Small ones are summed together, a chunk at a time."""
    numbered = dict(enumerate(tensors))
    small = {index: tensor for index, tensor in numbered.items() if _is_small(tensor)}
    chunks: list[list[list[int]]] = []
    num_bytes = _CHUNK_BYTES
    for indices in alike(small):
        if num_bytes >= _CHUNK_BYTES:
            chunks.append([])
            num_bytes = 0
        chunks[-1].append(indices)
        num_bytes += len(indices) * max(small[indices[0]].nbytes, _ROW_BYTES)
    found: dict[int, int] = {}
    for chunk in chunks:
        sums = _checksum_small([stack(small, indices) for indices in chunk])
        found.update(zip(itertools.chain.from_iterable(chunk), sums, strict=True))
    jobs = {
        index: [(part.numel(), partial(checksum_tensor, part, at)) for part, at in _parts(tensor)]
        for index, tensor in numbered.items()
        if index not in small
    }
    for index, parts in zip(jobs, (threads or Threads()).run_groups([*jobs.values()]), strict=True):
        found[index] = sum(parts) % 2**64
    return [found[index] for index in numbered]


def empty_tensor(
    shape: torch.Size | tuple[int, ...], dtype: torch.dtype, device: torch.device = _CPU
) -> Tensor:
    """Like `torch.empty`. On the CPU, memory for large tensors comes from NumPy, which asks for huge pages, and is aligned
    to one: page faults for small pages would take a tenth of the decoding time."""
    num_bytes = math.prod(shape) * dtype.itemsize
    if num_bytes < _HUGE_PAGE_BYTES or device.type != "cpu":
        return torch.empty(shape, dtype=dtype, device=device)
    memory = np.empty(num_bytes + _HUGE_PAGE_BYTES, np.uint8)
    start = -memory.ctypes.data % _HUGE_PAGE_BYTES
    return torch.from_numpy(memory[start : start + num_bytes]).view(dtype).view(shape)


def _chunk_bytes(tensor: Tensor) -> int:
    return _CHUNK_BYTES if tensor.device.type == "cpu" else _DEVICE_CHUNK_BYTES


def _chunks(tensor: Tensor) -> Iterator[slice]:
    size = _chunk_bytes(tensor) // tensor.element_size()
    return (slice(start, start + size) for start in range(0, tensor.numel(), size))


class _Magnitude:
    """The largest magnitude of a tensor, chunk by chunk.

    It is found by comparing bits as integers, which have the same order as the numbers for either sign, with infinity and
    NaN beyond them. The maximum of integers is several times as fast as that of floats, which has to look for NaN.
    """

    def __init__(self, tensor: Tensor) -> None:
        flat = tensor.view(-1)
        self._values = torch.view_as_real(flat) if flat.is_complex() else flat
        self._is_float = self._values.is_floating_point()
        self._largest: Tensor | None = None
        self._signed: NDArray[Any] | None = None
        if self._is_float and flat.device.type == "cpu" and self._values.element_size() in _INTS:
            self._signed = self._values.view(_INTS[self._values.element_size()]).numpy()
            self._unsigned = self._signed.view(f"u{self._values.element_size()}")
            self._magnitude_mask = (1 << (8 * self._values.element_size() - 1)) - 1
        self._largest_bits = 0

    def add(self, chunk: slice) -> None:
        """Take a chunk of the tensor's elements into account."""
        if self._signed is not None:
            # One maximum is that of the positive numbers; the other is that of the negative ones, if there are any.
            positive = int(np.maximum.reduce(self._signed[chunk], axis=None))
            negative = int(np.maximum.reduce(self._unsigned[chunk], axis=None))
            self._largest_bits = max(self._largest_bits, positive, negative & self._magnitude_mask)
        elif self._is_float:
            part = self._values[chunk]
            largest = (part.float() if part.element_size() == 1 else part).abs().max()
            # The maximum of NaN and anything else is NaN.
            self._largest = largest if self._largest is None else torch.maximum(self._largest, largest)

    @property
    def largest(self) -> float:
        """The largest magnitude of all chunks so far."""
        if self._signed is None:
            return 0.0 if self._largest is None else float(self._largest)
        if self._values.dtype == torch.bfloat16:  # which NumPy lacks: the upper half of a float32
            return float(np.uint32(self._largest_bits << 16).view(np.float32))
        return float(np.array(self._largest_bits, self._unsigned.dtype).view(f"f{self._signed.itemsize}"))


class _Checksum:
    """The checksum of a tensor's bytes, chunk by chunk; see `reference.checksum_tensors` for its definition."""

    def __init__(self, tensor: Tensor, first_byte: int) -> None:
        self._first_row = first_byte // _ROW_BYTES
        raw = tensor.view(-1).view(torch.uint8)
        num_whole = len(raw) // _ROW_BYTES
        chunk_rows = _chunk_bytes(tensor) // _ROW_BYTES
        whole, self._rest = raw[: num_whole * _ROW_BYTES], raw[num_whole * _ROW_BYTES :]
        if raw.data_ptr() % _WORD_BYTES:  # a misaligned view; `whole` has no address if it is empty
            whole = whole.clone()
        self._words = torch.split(whole.view(torch.int64).view(-1, _ROW_WORDS), chunk_rows)
        self._mixed = torch.empty_like(self._words[0])
        self._rows = torch.zeros(num_whole + 1, dtype=torch.int64, device=raw.device)
        self._rows_of_chunk = torch.split(self._rows[:num_whole], chunk_rows)
        self._columns = torch.zeros(_ROW_WORDS, dtype=torch.int64, device=raw.device)
        self._columns_of_chunk = torch.empty_like(self._columns)

    def add(self, index: int) -> None:
        """Add the chunk with this index. An incomplete last row is added at the end."""
        if index < len(self._words):
            words = self._words[index]
            self._add(words, self._mixed[: len(words)], self._rows_of_chunk[index])

    @property
    def value(self) -> int:
        """The checksum, after every chunk has been added."""
        if len(self._rest):
            row = functional.pad(self._rest, (0, _ROW_BYTES - len(self._rest))).view(torch.int64)[None]
            self._add(row, torch.empty_like(row), self._rows[-1:])
            self._rest = self._rest[:0]
        by_row = (self._rows * _odd_numbers(self._rows, self._first_row)).sum()
        by_column = (self._columns * _odd_numbers(self._columns)).sum()
        return (int(by_row) + MIX * int(by_column)) % 2**64

    def _add(self, words: Tensor, mixed: Tensor, rows: Tensor) -> None:
        if words.device.type == "cpu":  # torch adds int64 numbers at a third of NumPy's speed
            numpy_words, numpy_mixed = words.numpy(), mixed.numpy()
            np.right_shift(numpy_words, 32, out=numpy_mixed)
            np.add(numpy_mixed, numpy_words, out=numpy_mixed)
        else:
            torch.bitwise_right_shift(words, 32, out=mixed).add_(words)
        torch.sum(mixed, 1, out=rows)
        self._columns += torch.sum(mixed, 0, out=self._columns_of_chunk)


def _is_small(tensor: Tensor) -> bool:
    """Whether preparing the chunks of a tensor would take longer than summing it. A frame may hold thousands of these."""
    return tensor.nbytes <= _SMALL_BYTES and tensor.is_cpu


def _checksum_small(stacks: Sequence[Tensor]) -> list[int]:
    """The checksums of the small tensors in these `stacks`, from one table with the rows of all. An empty tensor has a row
    of zeros."""
    raws = [
        bytes_of(each.contiguous()).numpy().reshape(len(each), each.nbytes // len(each)) for each in stacks
    ]
    widths = [max(1, -(-raw.shape[1] // _ROW_BYTES)) for raw in raws]
    num_rows = np.repeat(widths, [*map(len, raws)])
    firsts = num_rows.cumsum() - num_rows
    table = rest = np.zeros(num_rows.sum() * _ROW_BYTES, np.uint8)
    for raw, width in zip(raws, widths, strict=True):
        size = len(raw) * width * _ROW_BYTES
        rest[:size].reshape(len(raw), -1)[:, : raw.shape[1]], rest = raw, rest[size:]
    words = table.view(np.int64).reshape(-1, _ROW_WORDS)
    words += words >> 32
    mixed = words.view(np.uint64)
    odd_rows = (2 * (np.arange(len(words)) - firsts.repeat(num_rows)) + 1).astype(np.uint64)
    by_row = mixed.sum(1) * odd_rows + np.uint64(MIX) * (mixed @ _ODD_WORDS)
    checksums: list[int] = np.add.reduceat(by_row, firsts).tolist()
    return checksums


def _odd_numbers(like: Tensor, first: int = 0) -> Tensor:
    """1, 3, 5, ..., without the `first` ones, and as many as `like` has elements."""
    return torch.arange(2 * first + 1, 2 * (first + len(like)), 2, dtype=torch.int64, device=like.device)
