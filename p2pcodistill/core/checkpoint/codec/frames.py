"""Reads and writes the container format of a compressed checkpoint (*frame*): header, pieces and footer, as specified in
FORMAT.md. The encoder and the decoder handle the content of the pieces.

Input is untrusted: sizes are capped, and must add up before anything of that size is allocated.
"""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import BinaryIO, cast

import msgpack
import torch

from p2pcodistill.core.checkpoint.codec.entries import (
    CODABLE_DTYPES,
    DELTA_ENCODINGS,
    EXACT,
    KEYFRAME_ENCODINGS,
    SAME,
    Bundle,
    TensorEntry,
    join_entries,
)
from p2pcodistill.core.checkpoint.codec.entropy import MAX_OVERHEAD_BYTES, MAX_RAW_BYTES, MAX_SYMBOLS
from p2pcodistill.core.checkpoint.snapshot import Schema, dtype_name
from p2pcodistill.errors import MalformedError, OversizedError

MAGIC = b"P2PF"
FORMAT_VERSION = 3
"""The version of keyframes, and of all other frames without codes."""
RAW_CODES_VERSION = 4
"""The newest version, in which the codes of a delta frame may be raw pieces."""
KEYFRAME = "keyframe"
DELTA = "delta"

MAX_FOOTER_BYTES = 8 * 1024**2
MAX_TENSORS = 65_536
MAX_NAME_CHARS = 512
MAX_DIMS = 32
MAX_STEP = 2**63 - 1
_MAX_PIECES = 32_768  # in one tensor or bundle
_MAX_PIECE_BYTES = max(MAX_RAW_BYTES, 4 * MAX_SYMBOLS) + MAX_OVERHEAD_BYTES
_MAX_ELEMENTS = 2**48  # counting empty dimensions as 1: strides must fit into an int64

_HEAD = struct.Struct("<4sI")
_TAIL = struct.Struct("<I4s")
_DTYPES = {
    dtype_name(dtype): dtype
    for dtype in (
        torch.float64, torch.float32, torch.float16, torch.bfloat16,
        torch.float8_e4m3fn, torch.float8_e4m3fnuz, torch.float8_e5m2, torch.float8_e5m2fnuz,
        torch.complex64, torch.complex128,
        torch.int64, torch.int32, torch.int16, torch.int8,
        torch.uint64, torch.uint32, torch.uint16, torch.uint8, torch.bool,
    )
}  # fmt: skip
_NARROWINGS = {
    (torch.float32, torch.float16),
    (torch.float32, torch.bfloat16),
    (torch.float64, torch.float16),
    (torch.float64, torch.bfloat16),
    (torch.float64, torch.float32),
}


@dataclass(frozen=True, slots=True)
class FrameHeader:
    """The checked header of a frame. A delta frame names the step and checksum of the reference it is applied to."""

    step: int
    base: tuple[int, int] | None
    checksum: int
    entries: tuple[TensorEntry, ...]
    aliases: dict[str, str]
    bundles: tuple[Bundle, ...]
    """The entries, grouped by the pieces they share, in the body's order."""
    version: int = FORMAT_VERSION

    @property
    def kind(self) -> str:
        """`keyframe` or `delta`."""
        return KEYFRAME if self.base is None else DELTA

    @property
    def schema(self) -> Schema:
        """The schema of the origin's snapshot."""
        return Schema.of(
            ((entry.name, dtype_name(entry.dtype), entry.shape) for entry in self.entries), self.aliases
        )


class FrameWriter:
    """Writes a frame piece by piece, so that it is never in memory as a whole."""

    def __init__(self, sink: BinaryIO, version: int = FORMAT_VERSION) -> None:
        self._sink = sink
        self._entries: list[tuple[object, ...]] = []
        self._pieces: list[int] = []
        self.num_bytes = sink.write(_HEAD.pack(MAGIC, version))
        """Bytes written so far."""

    def add_piece(self, piece: bytes) -> None:
        """Append a piece of the tensor that the next call of `end_tensor` names."""
        self._sink.write(piece)
        self.num_bytes += len(piece)
        self._pieces.append(len(piece))

    def end_tensor(
        self, name: str, dtype: torch.dtype, wire_dtype: torch.dtype, shape: Sequence[int], encoding: str
    ) -> None:
        """End a tensor: the pieces since the last call belong to it, or to the bundle whose last member it is."""
        self._entries.append(
            (name, dtype_name(dtype), dtype_name(wire_dtype), tuple(shape), encoding, tuple(self._pieces))
        )
        self._pieces = []

    def finish(self, step: int, base: tuple[int, int] | None, checksum: int, aliases: dict[str, str]) -> None:
        """Write the footer. Raises MalformedError or OversizedError for anything a reader would refuse."""
        first = (step, base, checksum, len(self._entries), len(aliases))
        footer = b"".join(map(msgpack.Packer().pack, (first, *self._entries, *aliases.items())))
        _parse_footer(footer, max_bytes=2**63)  # the reader's caps bind the writer too
        footer = zlib.compress(footer, 9)
        self.num_bytes += self._sink.write(footer + _TAIL.pack(len(footer), MAGIC))


def read_header(frame: memoryview, *, max_bytes: int) -> FrameHeader:
    """Read the header of `frame`. `max_bytes` caps the total size of the decoded tensors.

    Raises MalformedError or OversizedError, and nothing else, whatever the bytes are.
    """
    if len(frame) < _HEAD.size + _TAIL.size:
        raise MalformedError(f"a frame of {len(frame)} bytes is too short")
    magic, version = _HEAD.unpack_from(frame)
    if magic != MAGIC:
        raise MalformedError("these bytes are not a frame")
    if not FORMAT_VERSION <= version <= RAW_CODES_VERSION:
        raise MalformedError(
            f"a frame has format version {version}; this version of p2pcodistill reads {FORMAT_VERSION} and "
            f"{RAW_CODES_VERSION}"
        )
    header = read_footer(frame[_HEAD.size :], max_bytes=max_bytes)
    num_footer_bytes, _ = _TAIL.unpack(frame[-_TAIL.size :])
    num_body_bytes = len(frame) - _HEAD.size - _TAIL.size - num_footer_bytes
    if num_body_bytes != sum(entry.num_wire_bytes for entry in header.entries):
        raise MalformedError("a frame's body is not as long as its footer says")
    return replace(header, version=version)


def read_footer(end: memoryview, *, max_bytes: int) -> FrameHeader:
    """Like `read_header`, from the `end` of a frame alone."""
    num_footer_bytes, magic = _TAIL.unpack(end[-_TAIL.size :]) if len(end) >= _TAIL.size else (0, b"")
    if magic != MAGIC:
        raise MalformedError("a frame is cut off")
    if num_footer_bytes > MAX_FOOTER_BYTES:
        raise OversizedError(
            f"a frame's footer of {num_footer_bytes} bytes is over the cap of {MAX_FOOTER_BYTES}"
        )
    if num_footer_bytes > len(end) - _TAIL.size:
        raise MalformedError("a frame's footer is longer than the frame")
    footer = bytes(end[-_TAIL.size - num_footer_bytes : -_TAIL.size])
    return _parse_footer(_decompress_footer(footer), max_bytes=max_bytes)


def read_pieces(frame: memoryview, header: FrameHeader) -> Iterator[tuple[Bundle, list[memoryview]]]:
    """The bundles of `frame`, whose header has been read, with their pieces."""
    offset = _HEAD.size
    for bundle in header.bundles:
        pieces = []
        for num_piece_bytes in bundle.whole.pieces:
            pieces.append(frame[offset : offset + num_piece_bytes])
            offset += num_piece_bytes
        yield bundle, pieces


def _decompress_footer(raw: bytes) -> bytes:
    inflater = zlib.decompressobj()
    try:
        footer = inflater.decompress(raw, MAX_FOOTER_BYTES + 1)
    except zlib.error:
        raise MalformedError("a frame's footer does not decompress") from None
    if len(footer) > MAX_FOOTER_BYTES:
        raise OversizedError(f"a frame's footer is over the cap of {MAX_FOOTER_BYTES} bytes")
    if not inflater.eof or inflater.unused_data:
        raise MalformedError("a frame's footer is cut off or followed by other data")
    return footer


def _parse_footer(raw: bytes, *, max_bytes: int) -> FrameHeader:
    # Read one small array at a time: msgpack allocates what an array claims to hold before it has seen it.
    unpacker = msgpack.Unpacker(
        use_list=False,
        max_buffer_size=MAX_FOOTER_BYTES,
        max_str_len=4 * MAX_NAME_CHARS,
        max_bin_len=0,
        max_array_len=_MAX_PIECES,
        max_map_len=0,
        max_ext_len=0,
    )
    try:
        unpacker.feed(raw)
        return _read_footer(unpacker, len(raw), max_bytes)
    except (ValueError, msgpack.UnpackException) as error:
        raise MalformedError(
            f"a frame's footer does not parse: {str(error) or type(error).__name__}"
        ) from None


def _read_footer(unpacker: msgpack.Unpacker, num_footer_bytes: int, max_bytes: int) -> FrameHeader:
    raw_step, raw_base, raw_checksum, num_tensors, num_aliases = _check_tuple(unpacker.unpack(), 5)
    step = _check_int(raw_step, "step", MAX_STEP)
    checksum = _check_int(raw_checksum, "checksum", 2**64 - 1)
    base = None
    if raw_base is not None:
        base_step, base_checksum = _check_tuple(raw_base, 2)
        base = (
            _check_int(base_step, "base step", MAX_STEP),
            _check_int(base_checksum, "base checksum", 2**64 - 1),
        )
    entries: dict[str, TensorEntry] = {}
    # Tensors that only differ in their names are checked once. Packed, since 1 equals 1.0 and True.
    checked: dict[bytes, TensorEntry] = {}
    pack, num_left_bytes = msgpack.Packer().pack, max_bytes
    for _ in range(_check_int(num_tensors, "number of tensors", MAX_TENSORS)):
        fields = _check_tuple(unpacker.unpack(), 6)
        if (like := checked.get(key := pack(fields[1:]))) is None:
            like = checked[key] = _check_entry(fields, is_keyframe=base is None)
        entry = TensorEntry(_check_name(fields[0]), *like[1:])
        num_left_bytes -= entry.num_bytes
        if num_left_bytes < 0:
            raise OversizedError(f"a frame's tensors are over the cap of {max_bytes} bytes")
        if entry.name in entries:
            raise MalformedError(f"a frame holds {entry.name!r} twice")
        entries[entry.name] = entry
    aliases: dict[str, str] = {}
    for _ in range(_check_int(num_aliases, "number of tied names", MAX_TENSORS)):
        name, target = (_check_name(part) for part in _check_tuple(unpacker.unpack(), 2))
        if name in entries or name in aliases:
            raise MalformedError(f"a frame holds {name!r} twice")
        if target not in entries:
            raise MalformedError(f"a frame ties {name!r} to {target!r}, which it does not hold")
        aliases[name] = target
    if unpacker.tell() != num_footer_bytes:
        raise MalformedError("a frame's footer is longer than it says")
    listed = tuple(entries.values())
    bundles = join_entries(listed, is_joining=base is not None)
    _check_pieces(bundles)
    return FrameHeader(step, base, checksum, listed, aliases, bundles)


def _check_entry(fields: tuple[object, ...], *, is_keyframe: bool) -> TensorEntry:
    raw_name, dtype_text, wire_text, raw_shape, encoding, raw_pieces = fields
    name = _check_name(raw_name)
    dtype, wire_dtype = _check_dtype(dtype_text), _check_dtype(wire_text)
    if wire_dtype != dtype and (dtype, wire_dtype) not in _NARROWINGS:
        raise MalformedError(f"a frame has {name!r} as {wire_dtype}, which is not how {dtype} travels")
    shape = _check_ints(raw_shape, "size of a dimension", _MAX_ELEMENTS)
    if len(shape) > MAX_DIMS or math.prod(filter(None, shape)) > _MAX_ELEMENTS:
        raise OversizedError(f"a frame's tensor {name!r} has too many dimensions or elements")
    if type(encoding) is not str or encoding not in (KEYFRAME_ENCODINGS if is_keyframe else DELTA_ENCODINGS):
        raise MalformedError(f"a frame has {name!r} in an encoding that is unknown or not allowed there")
    if encoding not in (EXACT, SAME) and wire_dtype not in CODABLE_DTYPES:
        raise MalformedError(f"a frame has {name!r} as codes, which do not exist for {wire_dtype}")
    pieces = _check_ints(raw_pieces, "size of a piece", _MAX_PIECE_BYTES)
    return TensorEntry(name, dtype, wire_dtype, shape, encoding, pieces)


def _check_pieces(bundles: Sequence[Bundle]) -> None:
    for bundle in bundles:
        members, whole = bundle
        if len(whole.pieces) != whole.num_pieces or any(entry.pieces for entry in members[:-1]):
            raise MalformedError(
                f"a frame has {whole.name!r} in a number of pieces that does not fit its size"
            )


# Messages do not repeat a refused value: it can be nested more deeply than `repr` can go.


def _check_tuple(value: object, length: int | None = None) -> tuple[object, ...]:
    if type(value) is not tuple or (length is not None and len(value) != length):
        raise MalformedError("a frame's footer has another value where an array belongs")
    return value


def _check_int(value: object, what: str, highest: int) -> int:
    if type(value) is not int or not 0 <= value <= highest:
        raise MalformedError(f"a frame's {what} must be a whole number from 0 to {highest}")
    return value


def _check_ints(values: object, what: str, highest: int) -> tuple[int, ...]:
    numbers = _check_tuple(values)
    for number in numbers:
        _check_int(number, what, highest)
    return cast("tuple[int, ...]", numbers)


def _check_name(value: object) -> str:
    if type(value) is not str or not 0 < len(value) <= MAX_NAME_CHARS:
        raise MalformedError(f"a frame's tensors need names of 1 to {MAX_NAME_CHARS} characters")
    return value


def _check_dtype(value: object) -> torch.dtype:
    dtype = _DTYPES.get(value) if type(value) is str else None
    if dtype is None:
        raise MalformedError("a frame names a dtype that cannot travel")
    return dtype
