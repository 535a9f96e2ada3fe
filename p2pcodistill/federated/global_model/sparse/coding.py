"""Represents a sparse outer step on one fragment's tensors in integers, and encodes it as bytes.

The bytes of a fragment are its *body*. Decoding treats them as untrusted, and never produces more values than the tensors
have.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

import msgpack
import numpy as np
from numpy.typing import NDArray
from pydantic import Field, StrictBytes, TypeAdapter

from p2pcodistill.core.checkpoint.codec.entropy import (
    compress_raw,
    compress_symbols,
    decompress_raw,
    decompress_symbols,
)
from p2pcodistill.errors import MalformedError, OversizedError

UNIT = 2.0**-24
"""What 1 stands for. It is the finest that float16 resolves, and lets a weight move by less than 128."""
MAX_WHOLE = 2**31 - 1
MAX_BODY_BYTES = 2**32 - 1
"""The longest string of bytes that msgpack packs."""
_PIECE = 1 << 18
_MIN_RAW = 1 << 16
"""From so many multiples on, a piece takes the faster coder."""
_DENSE = -1
_MAX_ITEMS = 1 << 20


class SparseUpdate(NamedTuple):
    """An update of a flat tensor: `size` times the `multiples`. With ascending indices in `places`, the multiples are
    signs. Without, there is one for each weight."""

    size: int
    multiples: NDArray[np.int32]
    places: NDArray[np.int64] | None = None

    @property
    def where(self) -> NDArray[np.int64] | slice:
        """The index of the weights that change."""
        return slice(None) if self.places is None else self.places

    @property
    def wholes(self) -> NDArray[np.int32]:
        """What is added there."""
        return self.multiples * np.int32(self.size)

    @property
    def largest(self) -> int:
        """No weight moves by more."""
        return self.size * (largest_of(self.multiples) if self.places is None else 1)

    @property
    def squares(self) -> float:
        """The sum of the squares of what is added to the weights."""
        if self.places is not None:
            return len(self.places) * (self.size * UNIT) ** 2
        return (float(np.linalg.norm(self.multiples.astype(np.float32))) * self.size * UNIT) ** 2

    def add_to(self, tensor: NDArray[Any], values: NDArray[Any]) -> None:
        """Add `values` of the same type to a `tensor`, at the weights that change."""
        if self.places is None:
            tensor += values
        else:
            np.add.at(tensor, self.places, values)


class _Body(NamedTuple):
    sizes: list[Annotated[int, Field(ge=0, le=MAX_WHOLE)]]
    counts: list[Annotated[int, Field(ge=_DENSE)]]
    gaps: list[StrictBytes]
    signs: StrictBytes
    multiples: list[StrictBytes]


_BODY = TypeAdapter(_Body)


def largest_of(wholes: NDArray[np.int32]) -> int:
    """The largest absolute value; 0 of nothing."""
    return max(int(wholes.max(initial=0)), -int(wholes.min(initial=0)))


def whole(value: float) -> int:
    """The size that is nearest to `value`."""
    return round(min(value / UNIT, MAX_WHOLE))


def rounded(values: NDArray[np.float32], resolution: float) -> SparseUpdate:
    """All `values`, rounded to this share of their root mean square."""
    size = max(1, whole(resolution * float(np.linalg.norm(values)) / max(1, len(values)) ** 0.5))
    return SparseUpdate(size, np.rint(values / np.float32(size * UNIT)).astype(np.int32))


def unpacked[T](data: bytes | memoryview, form: TypeAdapter[T]) -> T:
    """Untrusted msgpack of this `form`. Raises MalformedError."""
    try:
        return form.validate_python(
            msgpack.unpackb(data, max_array_len=min(len(data), _MAX_ITEMS), max_ext_len=0)
        )
    except ValueError, TypeError, msgpack.UnpackException:
        raise MalformedError("one of its steps cannot be read") from None


def encode_body(changes: Sequence[SparseUpdate]) -> bytes:
    """The body with a change for each tensor of a fragment, in their order."""
    none = np.empty(0, np.int32)
    gaps = [np.diff(each.places, prepend=-1) - 1 for each in changes if each.places is not None]
    signs = [each.multiples for each in changes if each.places is not None]
    multiples = [each.multiples for each in changes if each.places is None]
    body = _Body(
        [each.size for each in changes],
        [_DENSE if each.places is None else len(each.places) for each in changes],
        [*map(compress_symbols, _pieces(np.concatenate([none, *gaps]).astype(np.uint32)))],
        np.packbits(np.concatenate([none, *signs]) > 0).tobytes(),
        [*map(_compress_multiples, _pieces(np.concatenate([none, *multiples]).view(np.uint32)))],
    )
    return bytes(msgpack.packb(body))


def decode_body(data: bytes, lengths: Sequence[int]) -> list[SparseUpdate]:
    """The inverse of `encode_body`, for tensors with so many weights. Raises RefusedError."""
    body = unpacked(data, _BODY)
    if not len(body.sizes) == len(body.counts) == len(lengths):
        raise MalformedError("one of its steps has another number of tensors than this model")
    counted = [*zip(body.counts, lengths, strict=True)]
    if any(count > length for count, length in counted):
        raise MalformedError("one of its steps has more places than a tensor has weights")
    gaps = np.empty(sum(count for count in body.counts if count != _DENSE), np.uint32)
    unsigned = np.empty(sum(length for count, length in counted if count == _DENSE), np.uint32)
    expected = len(_pieces(gaps)), -(-len(gaps) // 8), len(_pieces(unsigned))
    if (len(body.gaps), len(body.signs), len(body.multiples)) != expected:
        raise MalformedError("one of its steps has other numbers than it says")
    for piece, into in zip(body.gaps, _pieces(gaps), strict=True):
        decompress_symbols(memoryview(piece), into)
    for piece, into in zip(body.multiples, _pieces(unsigned), strict=True):
        _decompress_multiples(memoryview(piece), into)
    multiples = unsigned.view(np.int32)
    signs = np.unpackbits(np.frombuffer(body.signs, np.uint8)).astype(np.int32) * 2 - 1
    changes = []
    for size, (count, length) in zip(body.sizes, counted, strict=True):
        if count == _DENSE:
            changes.append(SparseUpdate(size, multiples[:length]))
            multiples = multiples[length:]
        else:
            changes.append(SparseUpdate(size, signs[:count], _places(gaps[:count], length)))
            signs = signs[count:]
            gaps = gaps[count:]
    if any(each.largest > MAX_WHOLE for each in changes):
        raise OversizedError("one of its steps would overflow the sum")
    return changes


def _places(gaps: NDArray[np.uint32], length: int) -> NDArray[np.int64]:
    places = np.add(gaps, 1, dtype=np.int64)
    places[:1] -= 1
    np.cumsum(places, out=places)
    if len(places) and not 0 <= places[-1] < length:
        raise MalformedError("one of its steps has places beyond the end of a tensor")
    return places


def _pieces(values: NDArray[np.uint32]) -> list[NDArray[np.uint32]]:
    return [values[start : start + _PIECE] for start in range(0, len(values), _PIECE)]


def _compress_multiples(bits: NDArray[np.uint32]) -> bytes:
    zigzag = (bits << 1) ^ -(bits >> 31)
    return compress_symbols(zigzag) if len(bits) < _MIN_RAW else compress_raw(zigzag.view(np.uint8), 4)


def _decompress_multiples(piece: memoryview, into: NDArray[np.uint32]) -> None:
    if len(into) < _MIN_RAW:
        decompress_symbols(piece, into)
    else:
        decompress_raw(piece, into.view(np.uint8), 4)
    into[:] = (into >> 1) ^ -(into & 1)
