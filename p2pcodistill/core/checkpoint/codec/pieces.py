"""Encodes tensors into *pieces*, the byte strings that make up the body of a compressed checkpoint. Each encoding has a
function that returns its jobs for the codec's `threads`. All jobs but those for few-bit codes also update the encoder's
copy of the receivers' weights (the *reference*)."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS, flat, host_bytes
from p2pcodistill.core.checkpoint.codec.codes import SegmentCodes
from p2pcodistill.core.checkpoint.codec.entries import TensorEntry
from p2pcodistill.core.checkpoint.codec.entropy import (
    MAX_RAW_BYTES,
    compress_codes,
    compress_raw,
    compress_symbols,
)
from p2pcodistill.core.checkpoint.codec.frames import FrameWriter
from p2pcodistill.core.checkpoint.codec.quantize import (
    SEGMENT_ELEMENTS,
    Alphabet,
    decode_int8,
    encode_int8,
    encode_lossless,
)
from p2pcodistill.core.checkpoint.codec.threads import CodecThreads, Job

PieceJob: TypeAlias = Job[list[bytes]]
"""Its result is the next pieces of the frame."""


def write_entries(
    writer: FrameWriter,
    entries: Sequence[TensorEntry],
    jobs: Sequence[Iterable[PieceJob]],
    threads: CodecThreads,
) -> list[int]:
    """Write each entry with the pieces of its jobs, while later ones are being made. Returns the bytes of each."""
    groups, sizes_bytes = [list(group) for group in jobs], []
    with threads.in_order(itertools.chain.from_iterable(groups)) as results:
        for entry, group in zip(entries, groups, strict=True):
            before = writer.num_bytes
            for piece in itertools.chain.from_iterable(itertools.islice(results, len(group))):
                writer.add_piece(piece)
            writer.end_tensor(entry.name, entry.dtype, entry.wire_dtype, entry.shape, entry.encoding)
            sizes_bytes.append(writer.num_bytes - before)
    return sizes_bytes


def exact_jobs(tensor: Tensor, wire: Tensor | None = None) -> Iterator[PieceJob]:
    """For the bytes of a tensor as they are; or as they are in `wire` (same shape), which is filled with it."""
    filled, source = (tensor, None) if wire is None else (wire, tensor)
    if 0 < filled.nbytes <= MAX_RAW_BYTES:
        yield filled.numel(), partial(_encode_exact, filled, source)
        return
    for values, part in _parts(MAX_RAW_BYTES // filled.element_size(), tensor, filled):
        yield part.numel(), partial(_encode_exact, part, None if source is None else values)


def _encode_exact(wire: Tensor, source: Tensor | None) -> list[bytes]:
    if source is not None:
        wire.copy_(source)
    return [compress_raw(host_bytes(wire), wire.dtype.itemsize)]


def copying_jobs(pieces: Sequence[memoryview]) -> list[PieceJob]:
    """For pieces that have been made before."""
    return [(len(piece), partial(lambda made: [bytes(made)], piece)) for piece in pieces]


def int8_jobs(tensor: Tensor, wire: Tensor) -> Iterator[PieceJob]:
    """For `tensor` as codes. They fill `wire` (fp16, same shape) with what receivers decode from them."""
    for weights, decoded in _parts(SEGMENT_ELEMENTS, tensor, wire):
        yield weights.numel(), partial(_encode_int8, weights, decoded)


def _encode_int8(weights: Tensor, decoded: Tensor) -> list[bytes]:
    codes, scales = encode_int8(weights)
    decoded.copy_(decode_int8(codes, scales, decoded.dtype))
    return [compress_symbols(_unsigned(scales)), compress_raw(codes.cpu().numpy().view(np.uint8), 1)]


def lossless_jobs(tensors: Sequence[Tensor], references: Sequence[Tensor]) -> Iterator[PieceJob]:
    """For how far each element of one tensor, or of joined ones, has moved. Each reference becomes its tensor, rounded to
    its own dtype."""
    if len(tensors) > 1:
        yield sum(map(torch.numel, tensors)), partial(_encode_lossless_joined, tensors, references)
        return
    for weights, held in _parts(SEGMENT_ELEMENTS, tensors[0], references[0]):
        yield weights.numel(), partial(_encode_lossless, weights, held)


def _encode_lossless(weights: Tensor, held: Tensor) -> list[bytes]:
    target = weights.to(held.dtype)
    piece = compress_symbols(_unsigned(encode_lossless(target, held)))
    held.copy_(target)
    return [piece]


def _encode_lossless_joined(tensors: Sequence[Tensor], references: Sequence[Tensor]) -> list[bytes]:
    joined = join_flat(references)
    same = [tensor if tensor.dtype == joined.dtype else tensor.to(joined.dtype) for tensor in tensors]
    pieces = _encode_lossless(join_flat(same), joined)
    for held, part in zip(references, joined.split_with_sizes([*map(torch.numel, references)]), strict=True):
        flat(held).copy_(part)  # they may be on several devices
    return pieces


def code_job(codes: SegmentCodes, alphabet: Alphabet) -> PieceJob:
    """For the few-bit `codes` of a segment."""

    def compress() -> list[bytes]:
        symbols = codes.symbols.view(-1).numpy()
        mask, others = compress_codes(symbols, alphabet.zero_symbol)
        return [compress_symbols(_unsigned(codes.scales)), mask, others]

    return len(codes.scales) * BLOCK_ELEMENTS, compress


def join_flat(tensors: Sequence[Tensor]) -> Tensor:
    """Join tensors into one flat tensor on the first one's device. A single tensor is not copied."""
    device = tensors[0].device
    parts = [flat(tensor if tensor.device == device else tensor.to(device)) for tensor in tensors]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def _parts(num_elements: int, first: Tensor, second: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Flat views of two tensors of one shape, `num_elements` at a time."""
    first, second = first.view(-1), second.view(-1)
    if 0 < first.numel() <= num_elements:
        yield first, second
    elif first.numel():
        yield from zip(torch.split(first, num_elements), torch.split(second, num_elements), strict=True)


def _unsigned(tensor: Tensor) -> np.ndarray[tuple[int, ...], np.dtype[np.unsignedinteger]]:
    """The bits of a tensor with 2- or 4-byte elements, as unsigned integers."""
    if tensor.dtype == torch.bfloat16:
        tensor = tensor.view(torch.int16)
    return tensor.cpu().numpy().view(np.uint16 if tensor.element_size() == 2 else np.uint32)
