"""Lossless compression of arrays: the entropy coders of the checkpoint codec, each from a library.

*Raw* bytes (fp16 and other values) are Blosc2 chunks: a byte shuffle, then zstd. This comes within a percent of the order-0
entropy of the byte planes, and decodes at memory speed. *Symbols* (packed codes of delta frames, scales, differences) go
through Pcodec. Its tANS coder stays within a few percent of the entropy even far below one bit per weight, where the Huffman
coder inside zstd cannot go. But it encodes at an eighth of the speed, so from version 4 on, codes are raw where that is
about as small. Codes do not repeat, so zstd should hardly search them for matches. Blosc2 has no parameter for that, so
their chunks are put together here, as its README_CHUNK_FORMAT specifies.

Decoding treats its input as untrusted. The caller passes the expected number of values, and no more than that is ever
written. A Blosc2 chunk must look like one written here before Blosc2 sees it, because a chunk's header can name other
codecs and filters, even ones that Blosc2 would search for on disk and load.
"""

from __future__ import annotations

import itertools
import struct
from compression import zstd
from typing import Any

import blosc2
import numpy as np
from numpy.typing import NDArray
from pcodec import ChunkConfig, DeltaSpec, ModeSpec, standalone

from p2pcodistill.errors import MalformedError

MAX_RAW_BYTES = 8 * 1024**2
"""The size of one raw piece before compression."""
MAX_SYMBOLS = 1 << 22
"""The number of symbols in one piece."""
BLOCK_BYTES = 1024 * 1024
"""The size of a Blosc2 block. It is fixed because the default depends on the cache sizes of the encoding machine."""
MAX_OVERHEAD_BYTES = 4096
"""How much larger than its content a piece can be, at worst."""

# Level 8 is the lowest at which every symbol gets a bin of its own. Codes have no structure worth searching for.
_SYMBOLS_CONFIG = ChunkConfig(
    compression_level=8, mode_spec=ModeSpec.classic(), delta_spec=DeltaSpec.no_op(), enable_8_bit=True
)
_SYMBOLS_MAGIC = b"pco!"  # a Blosc2 chunk begins with its version, a small number
_SAMPLE_SYMBOLS = 1 << 14
_MIN_RAW_BITS = 2.5  # of entropy a symbol; with less, zstd finds matches by chance, which cost time and bytes
_MAX_RAW_EXCESS = 1.03
# The fastest strategy, with the smallest table and the longest matches that it allows: little is left but Huffman's code.
_CODES_OPTIONS: dict[int, int] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.hash_log: 6,
    zstd.CompressionParameter.min_match: 7,
}
_SPLIT_SYMBOLS = 1 << 17  # their indices, of 8 bytes each, stay in the cache
_CHUNK_HEADER = struct.Struct("<4B3i6s2B6s2B")
_CHUNK_VERSIONS = 5, 1  # of the chunk's format, and of its codec's
# Flags: 32-byte header; content copied instead of compressed; delta filter; one stream a block; and above these, the codec.
_CHUNK_EXTENDED = 0x05
_CHUNK_COPIED = 0x02
_CHUNK_DELTA = 0x08
_CHUNK_UNSPLIT = 0x10
_CHUNK_CODEC_SHIFT = 5
_CHUNK_ZSTD = 4
_CHUNK_FILTERS = bytes(5) + b"\x01"  # byte shuffle alone, sorted
_CHUNK_FILTERS_PLACE = slice(16, 22)
# The last byte: regular, or all zeros; not lazy, no dictionary, nothing left uninitialised.
_CHUNK_KINDS = (0x00, 0x10)


def compress_raw(raw: NDArray[np.uint8], itemsize: int) -> bytes:
    """Compress at most MAX_RAW_BYTES, which hold values of `itemsize` bytes each, into a Blosc2 chunk."""
    blosc2.set_releasegil(True)  # encoding runs alongside the training thread
    chunk: bytes = blosc2.compress2(
        raw,
        typesize=itemsize,
        codec=blosc2.Codec.ZSTD,
        clevel=1,
        filters=[blosc2.Filter.SHUFFLE],
        filters_meta=[0],
        blocksize=BLOCK_BYTES,
        nthreads=1,
    )
    return chunk


def _compress_raw_codes(symbols: NDArray[np.uint8]) -> bytes:
    """Like `compress_raw` for single bytes, of which there are some, but twice as fast if they do not repeat."""
    num_block_bytes = min(len(symbols), BLOCK_BYTES)
    streams = []
    for start in range(0, len(symbols), num_block_bytes):
        block = symbols[start : start + num_block_bytes].data
        packed = zstd.compress(block, options=_CODES_OPTIONS)
        stream = packed if len(packed) < len(block) else block  # one as long as its block is a copy
        streams.append(struct.pack("<i", len(stream)) + stream)
    *starts, end = itertools.accumulate(map(len, streams), initial=_CHUNK_HEADER.size + 4 * len(streams))
    flags = _CHUNK_EXTENDED | _CHUNK_UNSPLIT | _CHUNK_ZSTD << _CHUNK_CODEC_SHIFT
    header = _CHUNK_HEADER.pack(
        *_CHUNK_VERSIONS, flags, 1, len(symbols), num_block_bytes, end,
        _CHUNK_FILTERS, blosc2.Codec.ZSTD.value, 0, bytes(6), 0, 0,
    )  # fmt: skip
    return b"".join([header, struct.pack(f"<{len(starts)}i", *starts), *streams])


def decompress_raw(piece: memoryview, into: NDArray[np.uint8], itemsize: int) -> None:
    """Fill `into`, whose length is the expected one. Raises MalformedError."""
    _check_chunk(piece, itemsize=itemsize, num_bytes=into.nbytes)
    blosc2.set_releasegil(True)
    if itemsize == 1:
        # Unshuffling single bytes changes nothing, but takes Blosc2 three times as long as decompressing them.
        piece = memoryview(bytearray(piece))
        piece[_CHUNK_FILTERS_PLACE] = bytes(len(_CHUNK_FILTERS))
    try:
        blosc2.decompress2(piece, dst=into, nthreads=1)
    except ValueError, RuntimeError:
        raise MalformedError("a piece of a frame does not decompress") from None


def _check_chunk(piece: memoryview, *, itemsize: int, num_bytes: int) -> None:
    """Raise MalformedError unless a Blosc2 chunk claims exactly these sizes and only features that `compress_raw` uses.

    The layout is that of Blosc2's README_CHUNK_FORMAT.
    """
    if len(piece) < _CHUNK_HEADER.size:
        raise MalformedError("a piece of a frame is too short")
    (
        _, _, flags, typesize, num_raw_bytes, num_block_bytes, num_chunk_bytes,
        filters, _, codec_meta, filters_meta, more_flags, kind,
    ) = _CHUNK_HEADER.unpack_from(piece)  # fmt: skip
    is_ours = (
        (num_raw_bytes, num_chunk_bytes, typesize) == (num_bytes, len(piece), itemsize)
        and 0 < num_block_bytes <= BLOCK_BYTES
        and flags & (_CHUNK_EXTENDED | _CHUNK_DELTA) == _CHUNK_EXTENDED
        and (flags >> _CHUNK_CODEC_SHIFT == _CHUNK_ZSTD or flags & _CHUNK_COPIED)
        and bytes(sorted(filters)) == _CHUNK_FILTERS
        and (codec_meta, filters_meta, more_flags) == (0, bytes(6), 0)
        and kind in _CHUNK_KINDS
    )
    if not is_ours:
        raise MalformedError("a frame holds a Blosc2 chunk of another size or kind than its header says")


def compress_symbols(symbols: NDArray[Any]) -> bytes:
    """Compress at most MAX_SYMBOLS unsigned numbers of 8, 16 or 32 bits."""
    return bytes(standalone.simple_compress(symbols, _SYMBOLS_CONFIG))


def decompress_symbols(piece: memoryview, into: NDArray[Any]) -> None:
    """Fill `into`, whose length and dtype are the expected ones. Raises MalformedError."""
    try:
        progress = standalone.simple_decompress_into(bytes(piece), into)
    except RuntimeError, TypeError, ValueError:
        raise MalformedError("a piece of a frame does not decompress") from None
    if progress.n_processed != len(into) or not progress.finished:
        raise MalformedError("a piece of a frame holds another number of codes than its tensor needs")


def compress_codes(symbols: NDArray[np.uint8], zero: int) -> tuple[bytes, bytes]:
    """The pieces *mask* and *others* for the symbols of a segment, of which `zero` stands for "nothing has moved".

    Separating those first saves the entropy coder's time, and lets it price symbols that are rarer than its tables resolve.
    Where that is as small, a piece is a Blosc2 chunk, or the mask is empty and the other piece has all symbols.
    """
    if whole := _raw_if_as_small(symbols):
        return b"", whole
    mask, others = (_raw_if_as_small(part) or compress_symbols(part) for part in split_zeros(symbols, zero))
    return mask, others


def _raw_if_as_small(symbols: NDArray[np.uint8]) -> bytes | None:
    """Many symbols as a Blosc2 chunk, if that comes close to the entropy of a sample of them."""
    if len(symbols) < _SAMPLE_SYMBOLS:
        return None
    counts = np.bincount(symbols[:: len(symbols) // _SAMPLE_SYMBOLS | 1])  # odd: not in step with rows
    shares = counts[counts > 0] / counts.sum()
    num_bits = -float((shares * np.log2(shares)).sum())
    if num_bits < _MIN_RAW_BITS:
        return None
    chunk = _compress_raw_codes(symbols)
    return chunk if 8 * len(chunk) <= _MAX_RAW_EXCESS * num_bits * len(symbols) else None


def decompress_codes(
    mask_piece: memoryview, others_piece: memoryview, zero: int, into: NDArray[np.uint8], *, may_be_raw: bool
) -> None:
    """The inverse of `compress_codes`: fill `into`, whose length is the expected one. Frames before version 4 may
    not have raw codes. Raises MalformedError."""

    def read(piece: memoryview, array: NDArray[np.uint8]) -> NDArray[np.uint8]:
        if may_be_raw and len(array) and piece[: len(_SYMBOLS_MAGIC)] != _SYMBOLS_MAGIC:
            decompress_raw(piece, array, 1)
        else:
            decompress_symbols(piece, array)
        return array

    if may_be_raw and not mask_piece:
        read(others_piece, into)
        return
    mask = read(mask_piece, np.empty(len(into) // 8, np.uint8))
    join_zeros(mask, read(others_piece, np.empty(count_others(mask), np.uint8)), zero, into)


def split_zeros(symbols: NDArray[np.uint8], zero: int) -> tuple[NDArray[np.uint8], NDArray[np.uint8]]:
    """Return a bitmap (lowest bit first) of the symbols that are not `zero`, and those symbols."""
    masks, others = [], []
    for start in range(0, max(len(symbols), 1), _SPLIT_SYMBOLS):
        part = symbols[start : start + _SPLIT_SYMBOLS]
        mask = part != zero
        masks.append(np.packbits(mask, bitorder="little"))
        others.append(part.take(np.flatnonzero(mask)))  # several times as fast as selecting by mask
    return np.concatenate(masks), np.concatenate(others)


def count_others(mask: NDArray[np.uint8]) -> int:
    """The number of symbols that are not zero, according to a mask."""
    return int(np.bitwise_count(mask).sum())


def join_zeros(
    mask: NDArray[np.uint8], others: NDArray[np.uint8], zero: int, into: NDArray[np.uint8]
) -> None:
    """The inverse of `split_zeros`."""
    into.fill(zero)
    for start in range(0, len(into), _SPLIT_SYMBOLS):
        bits = np.unpackbits(mask[start // 8 : (start + _SPLIT_SYMBOLS) // 8], bitorder="little")
        places = np.flatnonzero(bits.view(np.bool_))
        into[start:][places], others = others[: len(places)], others[len(places) :]
