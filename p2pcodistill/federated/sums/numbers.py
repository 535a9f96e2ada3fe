"""Tensors as fixed-point numbers, which add up to the same bits in any order.

| dtype               | bytes | unit   | magnitude below |
|---------------------|-------|--------|-----------------|
| integers            | 8     | 1      | 2^56            |
| float32 and smaller | 8     | 2^-24  | 2^32            |
| float64             | 16    | 2^-64  | 2^56            |

An offset of 2^56 in its highest word makes each number positive. The sum of 64 of them still fits into its bytes.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums.asking import MAX_PART_BYTES
from p2pcodistill.federated.sums.records import MAX_TEXT_CHARS

_OFFSET = 1 << 56
_UNIT_32 = 2.0**-24
_WORD = 2.0**64


def form_of(tensor: Tensor) -> str:
    """What has to be the same at all members, in words."""
    kind = (
        "float64" if tensor.dtype == torch.float64 else "float32" if tensor.is_floating_point() else "int64"
    )
    return f"{kind} {list(tensor.shape)}"[:MAX_TEXT_CHARS]


def dtype_of_total(tensor: Tensor) -> torch.dtype:
    """float64, float32 or int64: smaller ones could not hold a total."""
    dtype: torch.dtype = getattr(torch, form_of(tensor).partition(" ")[0])
    return dtype


def check(name: str, tensor: object) -> None:
    """Raise ConfigError unless this is a tensor that can be summed, whatever its values."""
    if not isinstance(tensor, Tensor) or tensor.is_complex() or tensor.layout != torch.strided:
        found = f"{tensor.dtype}, {tensor.layout}" if isinstance(tensor, Tensor) else type(tensor).__name__
        raise ConfigError(f"the sum {name!r} takes a dense tensor of real numbers, not {found}")
    most = MAX_PART_BYTES // (16 if tensor.dtype == torch.float64 else 8)
    if not 0 < tensor.numel() <= most:
        raise ConfigError(
            f"the sum {name!r} takes 1 to {most} numbers of this type, not {tensor.numel()}: split it into several sums"
        )


def encode(name: str, tensor: Tensor) -> bytes:
    """The bytes of a tensor on the CPU, of a `dtype_of_total`. Raises ConfigError for values that do not fit."""
    values = tensor.reshape(-1).numpy()
    limit = _OFFSET * _UNIT_32 if tensor.dtype == torch.float32 else _OFFSET
    if not (-limit < values.min() and values.max() < limit):  # also NaN
        advice = "pass float64, or scale it down" if tensor.dtype == torch.float32 else "scale it down"
        what = f"numbers beyond {limit:.1e}: {advice}"
        raise ConfigError(
            f"this site's part of the sum {name!r} has "
            + (what if np.isfinite(values).all() else "numbers that are not finite: check its data")
        )
    if tensor.dtype != torch.float64:
        units = np.rint(values / _UNIT_32) if tensor.dtype == torch.float32 else values
        return np.asarray(units.astype("<i8") + _OFFSET, "<i8").tobytes()
    fraction, whole = np.modf(np.abs(values))
    words = np.stack([(fraction * _WORD).astype("<u8"), whole.astype("<u8")], axis=1)
    _negate(words, values < 0)
    words[:, 1] += np.uint64(_OFFSET)
    return words.astype("<u8", copy=False).tobytes()


def decode(data: bytes, num_parts: int, like: Tensor) -> Tensor:
    """The sum of `num_parts` that were encoded from tensors `like` this one, on the CPU. Raises ConfigError."""
    is_wide = like.dtype == torch.float64
    if len(data) != like.numel() * (16 if is_wide else 8):
        raise ConfigError(
            "a total has another size than its parts: check which release the other members run"
        )
    words: NDArray[np.uint64] = np.frombuffer(data, "<u8").astype(np.uint64)
    offset = np.uint64(num_parts * _OFFSET)
    if is_wide:
        words = words.reshape(-1, 2)
        words[:, 1] -= offset
        is_negative = words[:, 1].view(np.int64) < 0
        _negate(words, is_negative)
        values = np.where(is_negative, -1.0, 1.0) * (words[:, 1] + words[:, 0] / _WORD)
    else:
        values = (words - offset).view(np.int64)
        values = values * _UNIT_32 if like.is_floating_point() else values
    return torch.from_numpy(values).to(like.dtype).reshape(like.shape)


def _negate(words: np.ndarray, chosen: np.ndarray) -> None:
    """Take the two's complement of the `chosen` rows, each of a low and a high word."""
    low, high = words[chosen, 0], words[chosen, 1]
    words[chosen, 0], words[chosen, 1] = ~low + np.uint64(1), ~high + (low == 0)
