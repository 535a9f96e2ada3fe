"""Decodes compressed checkpoints (*frames*) into tensors (a `Reference`). It is safe for untrusted bytes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS, flat, host_bytes, num_blocks
from p2pcodistill.core.checkpoint.codec.codes import Codes, Segment, SegmentCodes, segments_of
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
from p2pcodistill.core.checkpoint.codec.measure import require_finite
from p2pcodistill.core.checkpoint.codec.pieces import join_flat
from p2pcodistill.core.checkpoint.codec.quantize import (
    ALPHABETS,
    SEGMENT_ELEMENTS,
    decode_int8,
    decode_lossless,
)
from p2pcodistill.core.checkpoint.codec.reference import Reference, checksum_tensors
from p2pcodistill.core.checkpoint.codec.threads import Job
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.core.checkpoint.stacks import copy_each
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.allocation import empty_tensor
from p2pcodistill.core.distributed.profiling import phase
from p2pcodistill.core.distributed.shards import Cut
from p2pcodistill.errors import ChecksumError, MalformedError, NonFiniteError

_BF16_EXPONENT = 0x7F80
"""All of these bits are set in NaN and infinity."""
_ALL = range(2**63)
_PHASE = "p2pcodistill.decode"


def decode_frame(
    frame: bytes | memoryview,
    base: Reference | None,
    *,
    max_bytes: int,
    schema: Schema | None = None,
    copy_stream: CopyStream | None = None,
    into: Mapping[str, Tensor] | None = None,
) -> Reference:
    """The reference that `frame` leads to: a new one for a keyframe, or `base` itself for a delta frame.

    Its tensors move in place, except on a `copy_stream` with a GPU. There, each frame gives new tensors in pinned memory,
    so the last ones may be kept, or be on their way to the device. A caller may also choose the new tensors, on any
    stream: these go `into` memory of its own, which has to fit the `schema` and the wire dtypes, and all others move in
    place.

    `max_bytes` caps the total size of the decoded tensors. With a `schema`, a keyframe of another model is refused by its
    header, because decoding tens of thousands of tiny tensors takes seconds. Raises MalformedError, OversizedError,
    SchemaMismatchError, ChecksumError or NonFiniteError, and nothing else, whatever `frame` holds. `base` is corrupt then,
    except after a SchemaMismatchError, or after a ChecksumError because the frame has another base.
    """
    view = memoryview(frame).cast("B")
    header = read_header(view, max_bytes=max_bytes)
    copy_stream = copy_stream or CopyStream(None, sum(entry.num_elements for entry in header.entries))
    if header.base is None and schema is not None:
        schema.check(header.schema, is_header=True)
    with phase(_PHASE):
        reference = _decode(view, header, base, {}, copy_stream, into)
        if header.base is None and schema is not None and schema.base_tag is not None:
            schema.check(reference.schema)
        reference.checksum = checksum_tensors(reference.tensors.values(), copy_stream)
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
    copy_stream: CopyStream | None = None,
) -> Reference:
    """Like `decode_frame`, but of the tensors in `cuts`, only these shards are decoded and kept.

    The checksum is that of whole tensors, and is taken on trust. So is that the shards are finite. One rank
    has to call `decode_frame` with the same frames, and the others must not use what that rank refuses. `cuts` have to fit
    the `schema`, and to be `can_decode_shard`.
    """
    view = memoryview(frame).cast("B")
    header = read_header(view, max_bytes=max_bytes)
    if header.base is None:
        schema.check(header.schema, is_header=True)
    copy_stream = copy_stream or CopyStream(None, sum(entry.num_elements for entry in header.entries))
    with phase(_PHASE):
        return _decode(view, header, base, cuts, copy_stream)


def can_decode_shard(tensor: Tensor) -> bool:
    """Whether `decode_shards` can take a shard of this tensor. Smaller ones may share their pieces with others."""
    return tensor.is_floating_point() and tensor.numel() >= SMALL_SIZE


def _decode(
    view: memoryview,
    header: FrameHeader,
    base: Reference | None,
    cuts: Mapping[str, Cut],
    copy_stream: CopyStream,
    into: Mapping[str, Tensor] | None = None,
) -> Reference:
    """With the header's checksum. Exact tensors are always replaced, not overwritten: others may keep them."""
    if header.base is None:
        dtypes = {entry.name: entry.dtype for entry in header.entries}
        shapes = {entry.name: entry.shape for entry in header.entries if entry.name in cuts}
        reference = Reference(header.step, {}, dtypes, header.aliases, header.checksum, whole_shapes=shapes)
    else:
        reference = _check_base(header, base)
    old, is_replaced, into = reference.tensors, copy_stream.gpu is not None and into is None, into or {}
    specs = {
        name: ([axis.stop - axis.start for axis in cuts[name]] if name in cuts else shape, wire_dtype)
        for name, _, wire_dtype, shape, encoding, _ in header.entries
        if (encoding in KEYFRAME_ENCODINGS or is_replaced) and name not in into
    }
    made, work = old | copy_stream.empty(specs) | dict(into), _Work(header.version, copy_stream)
    new = {entry.name: made[entry.name] for entry in header.entries}
    for bundle, pieces in read_pieces(view, header):
        names = [entry.name for entry in bundle.members]
        before, after = [old.get(name, new[name]) for name in names], [new[name] for name in names]
        if names[0] in cuts and bundle.encoding != SAME:
            _decode_shard(
                bundle, pieces, before[0], after[0], cuts[names[0]], _Work(header.version, copy_stream)
            )
        else:
            work.add(bundle, pieces, before, after)
    work.do()
    # Codes keep their results within the range of the dtype.
    unchecked = (entry.name for entry in header.entries if entry.encoding in (EXACT, LOSSLESS))
    require_finite({name: new[name] for name in unchecked if name not in cuts}, copy_stream)
    reference.step, reference.tensors, reference.checksum = header.step, new, header.checksum
    return reference


class _Work:
    """What some bundles of a frame with this format `version` ask for. The host decompresses and checks their pieces, and
    the `copy_stream` applies their codes."""

    def __init__(self, version: int, copy_stream: CopyStream) -> None:
        self._version, self._copy_stream = version, copy_stream
        self._jobs: list[Job[object]] = []
        self._coded: dict[str, list[tuple[TensorEntry, Sequence[memoryview], Segment, Segment]]] = (
            defaultdict(list)
        )

    def add(
        self,
        bundle: Bundle,
        pieces: Sequence[memoryview],
        old: Sequence[Tensor],
        new: Sequence[Tensor],
        within: range = _ALL,
    ) -> None:
        """The `old` tensors of the bundle become the `new` ones, which may be the same. Pieces without any of the elements
        `within` are left out."""
        whole = bundle.whole
        if whole.encoding == SAME:
            if new[0] is not old[0]:
                new[0].copy_(old[0])
        elif whole.encoding in KEYFRAME_ENCODINGS and len(new) > 1:
            self._jobs.append((whole.num_elements, partial(_fill_joined, whole, pieces[0], new)))
        elif whole.encoding in KEYFRAME_ENCODINGS:
            self._jobs += _filling_jobs(whole, pieces, new[0], within)
        else:
            befores = segments_of(old)
            afters = befores if new[0] is old[0] else segments_of(new)
            for index in _reaching(within, SEGMENT_ELEMENTS, len(befores)):
                before, after = befores[index], afters[index]
                if whole.encoding == LOSSLESS:
                    size = sum(map(torch.numel, before))
                    self._jobs.append((size, partial(_move_lossless, pieces[index], before, after)))
                else:
                    own = pieces[CODE_PIECES * index : CODE_PIECES * (index + 1)]
                    self._coded[whole.encoding].append((whole, own, before, after))

    def do(self) -> None:
        """Raises RefusedError."""
        moves = []
        for encoding, segments in self._coded.items():
            codes = Codes([before for _, _, before, _ in segments], ALPHABETS[encoding], self._copy_stream)
            moves.append(partial(codes.apply, [after for _, _, _, after in segments]))
            for (entry, pieces, _, _), into in zip(segments, codes.of_segments, strict=True):
                size = len(into.scales) * BLOCK_ELEMENTS
                self._jobs.append((size, partial(_read_codes, entry, pieces, self._version, into)))
        self._copy_stream.threads.run(self._jobs)
        for move in moves:
            move()


def _reaching(within: range, size: int, count: int) -> range:
    """Those of `count` parts of this `size` that have elements `within`."""
    return range(within.start // size, min(count, -(-within.stop // size)))


def _decode_shard(
    bundle: Bundle, pieces: Sequence[memoryview], old: Tensor, new: Tensor, cut: Cut, work: _Work
) -> None:
    """Decode the pieces that reach into the shard's rows. They go into a whole tensor, whose other pages stay untouched."""
    scratch = empty_tensor(bundle.whole.shape, bundle.whole.wire_dtype)
    row_size = scratch[0].numel()
    if bundle.encoding not in KEYFRAME_ENCODINGS:
        scratch[cut] = old  # each number moves by itself, whatever its neighbours are
    work.add(bundle, pieces, [scratch], [scratch], range(cut[0].start * row_size, cut[0].stop * row_size))
    work.do()
    new.copy_(scratch[cut])


def read_codes(frame: bytes | memoryview, *, max_bytes: int) -> Iterator[tuple[TensorEntry, Tensor, Tensor]]:
    """(entry, symbols, bf16 scales) of each non-empty tensor that `frame` holds as few-bit codes."""
    view = memoryview(frame).cast("B")
    header = read_header(view, max_bytes=max_bytes)
    for bundle, pieces in read_pieces(view, header):
        if bundle.encoding in ALPHABETS and pieces:
            counts = [num_blocks(entry.num_elements) for entry in bundle.members]
            scales = empty_tensor([sum(counts)], torch.bfloat16)
            symbols = empty_tensor([sum(counts), ALPHABETS[bundle.encoding].block_symbols], torch.uint8)
            size = SEGMENT_ELEMENTS // BLOCK_ELEMENTS
            for index, start in enumerate(range(0, sum(counts), size)):
                into = SegmentCodes(scales[start : start + size], symbols[start : start + size])
                own = pieces[CODE_PIECES * index : CODE_PIECES * (index + 1)]
                _read_codes(bundle.whole, own, header.version, into)
            of_members = map(torch.flatten, symbols.split_with_sizes(counts))
            yield from zip(bundle.members, of_members, scales.split_with_sizes(counts), strict=True)


def decode_tensor(entry: TensorEntry, pieces: Sequence[memoryview]) -> Tensor:
    """One tensor of a keyframe, without the frame's checksum. Raises RefusedError."""
    tensor = empty_tensor(entry.shape, entry.wire_dtype)
    for _, fill in _filling_jobs(entry, pieces, tensor):
        fill()
    require_finite({entry.name: tensor})
    return tensor


def _filling_jobs(
    entry: TensorEntry, pieces: Sequence[memoryview], tensor: Tensor, within: range = _ALL
) -> Iterator[Job[None]]:
    """The jobs that fill a new tensor."""
    num_pieces, size = (
        (2, SEGMENT_ELEMENTS) if entry.encoding == INT8 else (1, MAX_RAW_BYTES // tensor.itemsize)
    )
    for index in _reaching(within, size, len(pieces) // num_pieces):
        part = flat(tensor)
        if len(pieces) > num_pieces:
            part = part[index * size : (index + 1) * size]
        yield part.numel(), partial(_fill, entry, pieces[index * num_pieces : (index + 1) * num_pieces], part)


def _fill(entry: TensorEntry, pieces: Sequence[memoryview], part: Tensor) -> None:
    if entry.encoding == INT8:
        scales, codes = empty_tensor([num_blocks(len(part))], torch.bfloat16), np.empty(len(part), np.uint8)
        _read_scales(entry, pieces[0], scales)
        decompress_raw(pieces[1], codes, 1)
        part.copy_(decode_int8(torch.from_numpy(codes.view(np.int8)), scales, part.dtype))
    else:
        raw = host_bytes(part)
        decompress_raw(pieces[0], raw, entry.wire_dtype.itemsize)
        if entry.wire_dtype == torch.bool and raw.max() > 1:
            raise MalformedError(f"a frame's boolean tensor {entry.name!r} holds other values")


def _fill_joined(whole: TensorEntry, piece: memoryview, tensors: Sequence[Tensor]) -> None:
    _fill(whole, [piece], joined := empty_tensor(whole.shape, whole.wire_dtype))
    _split_into(joined, [*map(flat, tensors)])


def _split_into(joined: Tensor, parts: Segment) -> None:
    copy_each(parts, joined.split_with_sizes([*map(torch.numel, parts)]))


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


def _move_lossless(piece: memoryview, old: Segment, new: Segment) -> None:
    held = join_flat(old)
    zigzag = np.empty(len(held), f"u{held.itemsize}")
    decompress_symbols(piece, zigzag)
    _split_into(decode_lossless(torch.from_numpy(zigzag.view(f"i{held.itemsize}")), held), new)


def _read_codes(entry: TensorEntry, pieces: Sequence[memoryview], version: int, into: SegmentCodes) -> None:
    """Those of the segment with these `pieces`."""
    alphabet, symbols = ALPHABETS[entry.encoding], into.symbols.view(-1).numpy()
    scales, mask, others = pieces
    _read_scales(entry, scales, into.scales)
    decompress_codes(mask, others, alphabet.zero_symbol, symbols, may_be_raw=version >= RAW_CODES_VERSION)
    if symbols.max() >= alphabet.num_symbols:
        raise MalformedError("a frame holds a code that its alphabet does not have")


def _read_scales(entry: TensorEntry, piece: memoryview, into: Tensor) -> None:
    bits = into.view(torch.int16).numpy().view(np.uint16)
    decompress_symbols(piece, bits)
    if (bits & _BF16_EXPONENT == _BF16_EXPONENT).any():
        raise NonFiniteError(f"a frame's tensor {entry.name!r} has scales that are NaN or infinite")
