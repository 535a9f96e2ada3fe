"""Computes the statistics of a tensor that the encoder needs: its largest magnitude, its sum of squares, and its
checksum.

All are computed for each block, on a `CopyStream`. The host only adds up the blocks of each tensor. If all tensors fit one
piece of the host, only the number of calls counts, so NumPy finds their magnitudes and checksums at once.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS, first_indices, flat, host_bytes, num_blocks
from p2pcodistill.core.checkpoint.stacks import without_autocast
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.errors import NonFiniteError

MIX = 0x9E3779B97F4A7C15
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
_ROW_WORDS = 128
_ROW_BYTES = 8 * _ROW_WORDS


def largest_of_each(tensors: Iterable[Tensor], copy_stream: CopyStream | None = None) -> list[float]:
    """The largest magnitude of each contiguous tensor: 0 for integers and empty ones, NaN or infinite if any value is."""
    copy_stream = copy_stream or CopyStream()
    reals = [torch.view_as_real(each) if each.is_complex() else each for each in tensors]
    found = [0.0] * len(reals)
    for indices, group, counts in _by_dtype(reals):
        if group[0].dtype in (torch.float16, torch.float32) and copy_stream.fits_one_piece(group):
            largest_T = _largest_at_once(group)
        elif group[0].is_floating_point():
            largest_B = copy_stream.table(sum(counts), dtype=_comparable(group[0].dtype))
            copy_stream.run(_largest_of_blocks, [group], [largest_B])
            largest_T = np.maximum.reduceat(largest_B.double().numpy(), first_indices(counts))
        else:
            continue
        for index, largest in zip(indices, largest_T.tolist(), strict=True):
            found[index] = largest
    return found


def _largest_at_once(tensors: list[Tensor]) -> NDArray[np.floating]:
    """It compares bits, as `_largest_of_blocks` does."""
    with without_autocast():
        joined = torch.cat(tensors).numpy(force=True)
    words = joined.view(f"i{joined.itemsize}")
    words &= np.iinfo(words.dtype).max
    return np.maximum.reduceat(words, first_indices([*map(torch.numel, tensors)])).view(joined.dtype)


def _comparable(dtype: torch.dtype) -> torch.dtype:
    """Some dtypes of 8 bits have NaN in the place of -0."""
    return torch.float32 if dtype.itemsize == 1 else dtype


def _largest_of_blocks(values_BE: Tensor) -> tuple[Tensor]:
    """Without their signs, the bits of numbers are in the order of their magnitudes, with infinity and NaN beyond them. The
    maximum of integers is faster than that of floats, which has to look for NaN."""
    wide_BE = values_BE.to(_comparable(values_BE.dtype))
    words = _INTEGERS[wide_BE.itemsize]
    return ((wide_BE.view(words) & torch.iinfo(words).max).amax(1).view(wide_BE.dtype),)


def require_finite(tensors: Mapping[str, Tensor], copy_stream: CopyStream | None = None) -> dict[str, float]:
    """The largest magnitude of each. Raises NonFiniteError, naming the tensor, if a value is NaN or infinite."""
    found = dict(zip(tensors, largest_of_each(tensors.values(), copy_stream), strict=True))
    for name, largest in found.items():
        if not math.isfinite(largest):
            raise NonFiniteError(f"the tensor {name!r} holds NaN or infinite values")
    return found


def squares_of_each(tensors: Iterable[Tensor], copy_stream: CopyStream | None = None) -> list[float]:
    """The sum of the squares of each contiguous tensor, which has floats of at most 32 bits."""
    copy_stream, tensors = copy_stream or CopyStream(), [*tensors]
    found = [0.0] * len(tensors)
    for indices, group, counts in _by_dtype(tensors):
        copy_stream.run(
            _norms_of_blocks, [group], [norms_B := copy_stream.table(sum(counts), dtype=torch.float32)]
        )
        squares_T = np.add.reduceat(np.square(norms_B.numpy(), dtype=float), first_indices(counts))
        for index, squares in zip(indices, squares_T.tolist(), strict=True):
            found[index] = squares
    return found


def _norms_of_blocks(values_BE: Tensor) -> tuple[Tensor]:
    return (torch.linalg.vector_norm(values_BE.float(), dim=1),)


def checksum_each(
    tensors: Iterable[Tensor], copy_stream: CopyStream | None = None, first_byte: int = 0
) -> list[int]:
    """The sum s of `reference.checksum_tensors` for each contiguous tensor.

    They may be the parts of larger ones that begin at `first_byte`, a multiple of 1024: the sums of all parts add up to
    that of the whole.
    """
    copy_stream, tensors = copy_stream or CopyStream(), [*tensors]
    if tensors and copy_stream.fits_one_piece(tensors):
        return _checksums_at_once(tensors, first_byte)
    found = [0] * len(tensors)
    for indices, group, counts in _by_dtype(tensors):
        block_rows = BLOCK_ELEMENTS * group[0].itemsize // _ROW_BYTES
        rows_BK, columns_B = (
            copy_stream.table(sum(counts), block_rows, dtype=torch.int64),
            copy_stream.table(sum(counts), dtype=torch.int64),
        )
        copy_stream.run(_sums_of_blocks, [group], [rows_BK, columns_B])
        checksums = _add_blocks(rows_BK.numpy(), columns_B.numpy(), counts, first_byte)
        for index, checksum in zip(indices, checksums, strict=True):
            found[index] = checksum
    return found


def _checksums_at_once(tensors: Sequence[Tensor], first_byte: int) -> list[int]:
    """Each row is a block here. An empty tensor has one of zeros, which adds nothing."""
    counts = [each.nbytes // _ROW_BYTES + 1 for each in tensors]
    padded = (
        host_bytes(each).tobytes().ljust(count * _ROW_BYTES, b"\0")
        for each, count in zip(tensors, counts, strict=True)
    )
    words_BW = np.frombuffer(b"".join(padded), np.int64).reshape(-1, _ROW_WORDS)
    mixed_BW = (words_BW >> 32) + words_BW
    columns_B = mixed_BW @ np.arange(1, 2 * _ROW_WORDS, 2)
    return _add_blocks(mixed_BW.sum(1, keepdims=True), columns_B, counts, first_byte)


def _add_blocks(
    rows_BK: NDArray[np.int64], columns_B: NDArray[np.int64], counts: list[int], first_byte: int
) -> list[int]:
    """The checksums of tensors that have these `counts` of blocks, given their `_sums_of_blocks`."""
    block_rows, firsts_T = rows_BK.shape[1], first_indices(counts)
    blocks_B = np.arange(len(columns_B)) - firsts_T.repeat(counts)
    numbers_BK = block_rows * blocks_B[:, None] + np.arange(block_rows) + first_byte // _ROW_BYTES
    by_row_B = (rows_BK * (2 * numbers_BK + 1)).sum(1)
    added_B = by_row_B.view(np.uint64) + columns_B.view(np.uint64) * np.uint64(MIX)
    checksums: list[int] = np.add.reduceat(added_B, firsts_T).tolist()
    return checksums


def _sums_of_blocks(values_BE: Tensor) -> tuple[Tensor, Tensor]:
    """The sum of the mixed words in each row of each block; and over a block, with each column's odd number as a factor."""
    words_BKW = values_BE.view(torch.int64).view(values_BE.shape[0], -1, _ROW_WORDS)
    mixed_BKW = (words_BKW >> 32).add_(words_BKW)
    odd_W = torch.arange(1, 2 * _ROW_WORDS, 2, device=values_BE.device)
    return mixed_BKW.sum(2), mixed_BKW.sum(1).mul_(odd_W).sum(1)


def checksum_tensor(tensor: Tensor, first_byte: int = 0) -> int:
    """The same for one tensor."""
    if CopyStream().fits_one_piece([tensor]):
        # It may be the script's own, with any stride on an axis of length one, and NumPy's view would forbid resizing it.
        tensor = tensor.detach().clone(memory_format=torch.contiguous_format)
    return checksum_each([tensor], first_byte=first_byte)[0]


def _by_dtype(tensors: Iterable[Tensor]) -> Iterator[tuple[list[int], list[Tensor], list[int]]]:
    """For each dtype: the indices of the tensors that have elements, flat views of these, and the blocks of each."""
    groups: dict[torch.dtype, dict[int, Tensor]] = defaultdict(dict)
    for index, tensor in enumerate(tensors):
        if tensor.numel():
            groups[tensor.dtype][index] = flat(tensor)
    for group in groups.values():
        yield [*group], [*group.values()], [*map(num_blocks, map(torch.numel, group.values()))]
