"""Frames to references: the inverse of the encoder, safe for untrusted bytes."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.entries import (
    CODE_PIECES,
    EXACT,
    INT8,
    KEYFRAME_ENCODINGS,
    LOSSLESS,
    SAME,
    SMALL_SIZE,
    Bundle,
    TensorEntry,
)
from p2pcodistill.core.checkpoint.codec.entropy import (
    MAX_RAW_BYTES,
    decompress_codes,
    decompress_raw,
    decompress_symbols,
)
from p2pcodistill.core.checkpoint.codec.frames import RAW_CODES_VERSION, FrameHeader, read_header, read_pieces
from p2pcodistill.core.checkpoint.codec.quantize import (
    ALPHABETS,
    SEGMENT_ELEMENTS,
    Quantizers,
    decode_int8,
    decode_lossless,
    joined_in_blocks,
    num_blocks,
)
from p2pcodistill.core.checkpoint.codec.reference import (
    Reference,
    checksum_tensors,
    combine_checksums,
    flat,
    host_bytes,
)
from p2pcodistill.core.checkpoint.codec.scan import (
    check_finite,
    checksum_each,
    empty_tensor,
    find_largest,
    largest_magnitude,
    largest_of_each,
    scan_tensor,
)
from p2pcodistill.core.checkpoint.codec.threads import Job, Threads
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.core.checkpoint.stacks import SMALL_NUMBERS, copy_each
from p2pcodistill.core.distributed.shards import Cut
from p2pcodistill.errors import ChecksumError, MalformedError, NonFiniteError

_BF16_EXPONENT = 0x7F80
"""All of these bits are set in NaN and infinity."""
_QUANTIZERS = Quantizers()


def decode_frame(
    frame: bytes | memoryview,
    base: Reference | None,
    *,
    max_bytes: int,
    schema: Schema | None = None,
    threads: Threads | None = None,
) -> Reference:
    """The reference that `frame` leads to: a new one for a keyframe, or `base` itself, moved in place, for a delta frame.

    `max_bytes` caps the total size of the decoded tensors. With a `schema`, a keyframe of another model is refused by its
    header, because decoding tens of thousands of tiny tensors takes seconds. Raises MalformedError, OversizedError,
    SchemaMismatchError, ChecksumError or NonFiniteError, and nothing else, whatever `frame` holds. `base` is corrupt then,
    except after a SchemaMismatchError, or after a ChecksumError because the frame has another base.
    """
    view = memoryview(frame).cast("B")
    header = read_header(view, max_bytes=max_bytes)
    threads = threads or Threads(sum(entry.num_elements for entry in header.entries))
    if header.base is None:
        if schema is not None:
            schema.check(header.schema, is_header=True)
        reference = _decode_keyframe(view, header, threads)
        if schema is not None and schema.base_tag is not None:
            schema.check(reference.schema)
    else:
        reference = _check_base(header, base)
        bundles = read_pieces(view, header)
        threads.run_groups([[job for each in bundles for job in _delta_jobs(*each, header, reference)]])
        reference.step, reference.checksum = (
            header.step,
            checksum_tensors(reference.tensors.values(), threads),
        )
    if reference.checksum != header.checksum:
        raise ChecksumError("a frame's tensors do not match its checksum")
    return reference


def decode_shards(
    frame: bytes | memoryview,
    base: Reference | None,
    cuts: Mapping[str, Cut],
    *,
    max_bytes: int,
    schema: Schema,
) -> Reference:
    """Like `decode_frame`, but of the tensors in `cuts`, only these shards are decoded and kept.

    The checksum is that of whole tensors, and is taken on trust. So is that a delta frame leaves the shards finite. One rank
    has to call `decode_frame` with the same frames, and the others must not use what that rank refuses. `cuts` have to fit
    the `schema`, and to be `worth_cutting`.
    """
    view = memoryview(frame).cast("B")
    header = read_header(view, max_bytes=max_bytes)
    threads = Threads(sum(entry.num_elements for entry in header.entries))
    if header.base is None:
        schema.check(header.schema, is_header=True)
        reference = Reference(
            header.step,
            {entry.name: torch.empty(0, device="cpu") for entry in header.entries},
            {entry.name: entry.dtype for entry in header.entries},
            header.aliases,
            header.checksum,
            whole_shapes={entry.name: entry.shape for entry in header.entries if entry.name in cuts},
        )
    else:
        reference = _check_base(header, base)
    for bundle, pieces in read_pieces(view, header):
        entry = bundle.members[0]
        if entry.name in cuts:
            _decode_shard(bundle, pieces, header, reference, cuts[entry.name], threads)
        elif header.base is None:
            reference.tensors[entry.name] = empty_tensor(entry.shape, entry.wire_dtype)
            threads.run_groups([list(_filling_jobs(entry, pieces, reference.tensors[entry.name]))])
        else:
            threads.run_groups([list(_delta_jobs(bundle, pieces, header, reference))])
    reference.step, reference.checksum = header.step, header.checksum
    return reference


def worth_cutting(tensor: Tensor) -> bool:
    """Whether `decode_shards` can take a shard of this tensor. Smaller ones may share their pieces with others."""
    return tensor.is_floating_point() and tensor.numel() >= SMALL_SIZE


def _decode_shard(
    bundle: Bundle,
    pieces: Sequence[memoryview],
    header: FrameHeader,
    reference: Reference,
    cut: Cut,
    threads: Threads,
) -> None:
    """Decode the pieces that reach into the shard's rows. They go into a whole tensor, whose other pages stay untouched."""
    (entry,) = bundle.members
    if entry.encoding == SAME:
        return
    scratch = empty_tensor(entry.shape, entry.wire_dtype)
    numbers, row_size = scratch.view(-1), scratch[0].numel()
    first, last = cut[0].start * row_size, cut[0].stop * row_size
    jobs: list[Job[object]] = []
    if entry.encoding in KEYFRAME_ENCODINGS:
        start = 0
        for size, fill in _filling_jobs(entry, pieces, scratch):
            if start < last and start + size > first:
                jobs.append((size, fill))
            start += size
        threads.run_groups([jobs])
        reference.tensors[entry.name] = empty_tensor(scratch[cut].shape, entry.wire_dtype).copy_(scratch[cut])
        return
    for index in range(first // SEGMENT_ELEMENTS, -(-last // SEGMENT_ELEMENTS)):
        segment = numbers[index * SEGMENT_ELEMENTS : (index + 1) * SEGMENT_ELEMENTS].zero_()
        if entry.encoding == LOSSLESS:
            jobs.append((len(segment), partial(_add_lossless, pieces[index], segment)))
        else:
            jobs.append(
                (len(segment), partial(_move_by_codes, entry, pieces, header.version, index, [segment]))
            )
    scratch[cut] = reference.tensors[entry.name]  # each number moves by itself, whatever its neighbours are
    threads.run_groups([jobs])
    reference.tensors[entry.name].copy_(scratch[cut])


def read_codes(frame: bytes | memoryview, *, max_bytes: int) -> Iterator[tuple[TensorEntry, Tensor, Tensor]]:
    """(entry, symbols, bf16 scales) of each non-empty tensor that `frame` holds as few-bit codes."""
    view = memoryview(frame).cast("B")
    header = read_header(view, max_bytes=max_bytes)
    for bundle, pieces in read_pieces(view, header):
        if bundle.encoding in ALPHABETS and pieces:
            alphabet = ALPHABETS[bundle.encoding]
            parts = [
                _read_codes(bundle.whole, pieces, header.version, index) for index in _segments(bundle.whole)
            ]
            scales = torch.cat([scales for scales, _ in parts])
            symbols = torch.cat([symbols for _, symbols in parts])
            for entry, blocks in _split_blocks(bundle):
                rows = symbols.view(-1, alphabet.block_symbols)[blocks]
                yield entry, rows.view(-1), scales[blocks]


def _decode_keyframe(view: memoryview, header: FrameHeader, threads: Threads) -> Reference:
    tensors = {entry.name: empty_tensor(entry.shape, entry.wire_dtype) for entry in header.entries}
    jobs: dict[str, list[Job[int]]] = {}
    small: dict[str, Tensor] = {}
    for bundle, pieces in read_pieces(view, header):
        entry, tensor = bundle.members[0], tensors[bundle.members[0].name]
        if entry.encoding == EXACT and 0 < tensor.numel() <= SMALL_NUMBERS:  # these are checked together
            _read_exact(entry, pieces[0], tensor)
            small[entry.name] = tensor
        else:
            jobs[entry.name] = list(_filling_jobs(entry, pieces, tensor))
    for name, largest in zip(small, largest_of_each(small.values(), threads), strict=True):
        check_finite(name, largest)
    checksums = dict(zip(small, checksum_each(small.values()), strict=True))
    checksums.update(zip(jobs, map(sum, threads.run_groups([*jobs.values()])), strict=True))
    checksum = combine_checksums(checksums[name] for name in tensors)
    dtypes = {entry.name: entry.dtype for entry in header.entries}
    return Reference(header.step, tensors, dtypes, header.aliases, checksum)


def decode_tensor(entry: TensorEntry, pieces: Sequence[memoryview]) -> Tensor:
    """One tensor of a keyframe, without the frame's checksum. Raises RefusedError."""
    tensor = empty_tensor(entry.shape, entry.wire_dtype)
    for _, fill in _filling_jobs(entry, pieces, tensor):
        fill()
    return tensor


def _filling_jobs(entry: TensorEntry, pieces: Sequence[memoryview], tensor: Tensor) -> Iterator[Job[int]]:
    """The jobs that fill a new tensor and check it. Their results add up to its checksum."""
    num_pieces, size = (
        (2, SEGMENT_ELEMENTS) if entry.encoding == INT8 else (1, MAX_RAW_BYTES // tensor.itemsize)
    )
    for index in range(len(pieces) // num_pieces):
        part = tensor.view(-1)
        if len(pieces) > num_pieces:
            part = part[index * size : (index + 1) * size]
        own = pieces[index * num_pieces : (index + 1) * num_pieces]
        yield part.numel(), partial(_fill, entry, own, part, index * size * tensor.itemsize)


def _fill(entry: TensorEntry, pieces: Sequence[memoryview], part: Tensor, first_byte: int) -> int:
    if entry.encoding == INT8:
        scales = _read_scales(entry, pieces[0], num_blocks(len(part)))
        codes = np.empty(len(part), np.uint8)
        decompress_raw(pieces[1], codes, 1)
        decode_int8(torch.from_numpy(codes.view(np.int8)), scales, part)
    else:
        _read_exact(entry, pieces[0], part)
    scan = scan_tensor(part, first_byte=first_byte)
    check_finite(entry.name, scan.largest)
    return scan.checksum


def _check_base(header: FrameHeader, base: Reference | None) -> Reference:
    if base is None or header.base != (base.step, base.checksum):
        raise ChecksumError("a delta frame's base is not what its receiver holds")
    if list(base.tensors) != [entry.name for entry in header.entries] or base.aliases != header.aliases:
        raise MalformedError("a delta frame holds other tensors than its base")
    for entry in header.entries:
        held = base.tensors[entry.name]
        is_replaced = entry.encoding == EXACT
        if (
            base.shape_of(entry.name) != entry.shape
            or base.dtypes[entry.name] != entry.dtype
            or not (is_replaced or held.dtype == entry.wire_dtype)
        ):
            raise MalformedError(f"a delta frame has another shape or dtype for {entry.name!r} than its base")
    return base


def _delta_jobs(
    bundle: Bundle, pieces: Sequence[memoryview], header: FrameHeader, reference: Reference
) -> Iterator[Job[object]]:
    """The jobs that move a bundle of `reference`. Exact tensors are replaced, not overwritten: others may keep them."""
    whole = bundle.whole
    held = [reference.tensors[entry.name] for entry in bundle.members]
    if bundle.encoding == EXACT and len(held) > 1:
        yield whole.num_elements, partial(_replace_joined, bundle, pieces[0], reference)
    elif bundle.encoding == EXACT:
        reference.tensors[whole.name] = empty_tensor(whole.shape, whole.wire_dtype)
        yield from _filling_jobs(whole, pieces, reference.tensors[whole.name])
    elif bundle.encoding != SAME:
        for index in _segments(whole):
            parts = [*map(flat, held)]
            if len(parts) == 1:
                parts = [parts[0][index * SEGMENT_ELEMENTS : (index + 1) * SEGMENT_ELEMENTS]]
            num_elements = sum(map(torch.numel, parts))
            if bundle.encoding == LOSSLESS:
                yield num_elements, partial(_move_lossless, bundle, pieces[index], parts)
            else:
                yield num_elements, partial(_move_by_codes, whole, pieces, header.version, index, parts)


def _segments(entry: TensorEntry) -> range:
    return range(-(-entry.num_elements // SEGMENT_ELEMENTS))


def _replace_joined(bundle: Bundle, piece: memoryview, reference: Reference) -> None:
    whole = empty_tensor(bundle.whole.shape, bundle.whole.wire_dtype)
    _read_exact(bundle.whole, piece, whole)
    parts = whole.split_with_sizes([entry.num_elements for entry in bundle.members])
    for entry, part in zip(bundle.members, parts, strict=True):
        reference.tensors[entry.name] = part.clone().view(entry.shape)
    if not math.isfinite(find_largest(whole)):
        for entry, part in zip(bundle.members, parts, strict=True):
            largest_magnitude(entry.name, part)


def _move_lossless(bundle: Bundle, piece: memoryview, held: Sequence[Tensor]) -> None:
    """Move a segment of one tensor, or joined ones."""
    whole = held[0] if len(held) == 1 else torch.cat(list(held))
    _add_lossless(piece, whole)
    if len(held) > 1:
        copy_each(held, whole.split_with_sizes([*map(torch.numel, held)]))
    if not math.isfinite(find_largest(whole)):
        for entry, tensor in zip(bundle.members, held, strict=True):
            largest_magnitude(entry.name, tensor)


def _add_lossless(piece: memoryview, held: Tensor) -> None:
    is_short = held.element_size() == 2
    zigzag = np.empty(len(held), np.uint16 if is_short else np.uint32)
    decompress_symbols(piece, zigzag)
    decode_lossless(torch.from_numpy(zigzag.view(np.int16 if is_short else np.int32)), held)


def _move_by_codes(
    entry: TensorEntry, pieces: Sequence[memoryview], version: int, index: int, held: Sequence[Tensor]
) -> None:
    """Move a segment of one tensor, or joined ones."""
    scales, symbols = _read_codes(entry, pieces, version, index)
    with joined_in_blocks(held) if len(held) > 1 else contextlib.nullcontext(held[0]) as moved:
        _QUANTIZERS.on(moved.device).decode(symbols, scales, moved, ALPHABETS[entry.encoding])


def _split_blocks(bundle: Bundle) -> Iterator[tuple[TensorEntry, slice]]:
    """Each tensor of a bundle of codes, with its blocks of the whole."""
    start = 0
    for entry in bundle.members:
        blocks = slice(start, start + num_blocks(entry.num_elements))
        yield entry, blocks
        start = blocks.stop


def _read_exact(entry: TensorEntry, piece: memoryview, part: Tensor) -> None:
    raw = host_bytes(part)
    decompress_raw(piece, raw, entry.wire_dtype.itemsize)
    if entry.wire_dtype == torch.bool and raw.max() > 1:
        raise MalformedError(f"a frame's boolean tensor {entry.name!r} holds other values")


def _read_codes(
    entry: TensorEntry, pieces: Sequence[memoryview], version: int, index: int
) -> tuple[Tensor, Tensor]:
    """The bf16 scales and the symbols of one segment."""
    alphabet = ALPHABETS[entry.encoding]
    num_elements = min(SEGMENT_ELEMENTS, entry.num_elements - index * SEGMENT_ELEMENTS)
    scales_piece, mask, others = pieces[CODE_PIECES * index : CODE_PIECES * (index + 1)]
    scales = _read_scales(entry, scales_piece, num_blocks(num_elements))
    symbols = np.empty(len(scales) * alphabet.block_symbols, np.uint8)
    decompress_codes(mask, others, alphabet.zero_symbol, symbols, may_be_raw=version >= RAW_CODES_VERSION)
    return scales, torch.from_numpy(symbols)


def _read_scales(entry: TensorEntry, piece: memoryview, num_scales: int) -> Tensor:
    bits = np.empty(num_scales, np.uint16)
    decompress_symbols(piece, bits)
    if (bits & _BF16_EXPONENT == _BF16_EXPONENT).any():
        raise NonFiniteError(f"a frame's tensor {entry.name!r} has scales that are NaN or infinite")
    return torch.from_numpy(bits.view(np.int16)).view(torch.bfloat16)
