"""The metadata of each tensor in a compressed checkpoint (*frame*), and the rule for which tensors are compressed
together. Implements part of FORMAT.md.

Small tensors of a delta frame are *joined*: those with the same encoding and *wire dtype*, the dtype in which they are
sent, are concatenated. That is because an entropy coder's tables and a Blosc2 header cost as much for a few hundred
numbers as for a million. Which ones are joined follows from the entries alone, and both sides compute it with the same
function.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS, num_blocks
from p2pcodistill.core.checkpoint.codec.entropy import MAX_RAW_BYTES
from p2pcodistill.core.checkpoint.codec.quantize import ALPHABETS, SEGMENT_ELEMENTS

EXACT = "exact"
"""All bytes of the tensor in its wire dtype."""
INT8 = "int8"
"""In keyframes: 8-bit codes and block scales."""
LOSSLESS = "lossless"
"""In delta frames: by how many representable numbers each element has moved."""
SAME = "same"
"""In delta frames: no data, as the tensor has not changed."""
KEYFRAME_ENCODINGS = frozenset({EXACT, INT8})
DELTA_ENCODINGS = frozenset({EXACT, LOSSLESS, SAME, *ALPHABETS})
CODABLE_DTYPES = frozenset({torch.float16, torch.bfloat16, torch.float32})
"""Wire dtypes of tensors that may travel as codes or as lossless differences."""
CODE_PIECES = 3
"""Pieces of a segment of few-bit codes: the scales, a mask of the symbols that are not zero, and those symbols."""
_PIECES_OF_SEGMENT = {LOSSLESS: 1, INT8: 2}

# Found by trial: larger tensors differ so much in their statistics that sharing tables no longer pays.
SMALL_SIZE = 1 << 18
_FULL_SIZE = 1 << 20


class TensorEntry(NamedTuple):
    """How one tensor is encoded: its dtype in the sender's model and on the wire, and the size in bytes of each of its
    pieces in the frame's body."""

    name: str
    dtype: torch.dtype
    wire_dtype: torch.dtype
    shape: tuple[int, ...]
    encoding: str
    pieces: tuple[int, ...]

    @property
    def num_elements(self) -> int:
        """Elements of the tensor."""
        return math.prod(self.shape)

    @property
    def num_bytes(self) -> int:
        """Size of the decoded tensor."""
        return math.prod(self.shape) * self.wire_dtype.itemsize

    @property
    def num_wire_bytes(self) -> int:
        """Size in the frame's body."""
        return sum(self.pieces)

    @property
    def num_pieces(self) -> int:
        """The number of pieces that a tensor of this encoding and size needs."""
        if self.encoding == SAME:
            return 0
        if self.encoding == EXACT:
            return -(-self.num_bytes // MAX_RAW_BYTES)
        num_segments = -(-self.num_elements // SEGMENT_ELEMENTS)
        return _PIECES_OF_SEGMENT.get(self.encoding, CODE_PIECES) * num_segments


class Bundle(NamedTuple):
    """Tensors that are compressed together, in the footer's order: several small ones, or a single one."""

    members: tuple[TensorEntry, ...]
    whole: TensorEntry
    """The flat tensor that the members make together. For few-bit codes, each is padded to whole blocks."""

    @property
    def encoding(self) -> str:
        """The encoding of all members."""
        return self.whole.encoding


@dataclass(slots=True)
class _Open:
    members: list[TensorEntry] = field(default_factory=list)
    size: int = 0
    last: int = 0

    def close(self) -> Bundle:
        first, last = self.members[0], self.members[-1]
        num_elements = self.size // last.wire_dtype.itemsize if last.encoding == EXACT else self.size
        joined = last._replace(name=f"{first.name} to {last.name}", shape=(num_elements,))
        return Bundle(tuple(self.members), last if len(self.members) == 1 else joined)


def join_entries(entries: Sequence[TensorEntry], *, is_joining: bool) -> tuple[Bundle, ...]:
    """Group a frame's entries into bundles, in the order of their last members, which list the pieces.

    A small tensor joins the open bundle of its encoding and wire dtype, and closes it if that makes it full. All other
    tensors are on their own, and so is every tensor unless `is_joining`. A bundle never exceeds a segment or a raw piece.
    """
    bundles: dict[int, Bundle] = {}
    open_bundles: dict[tuple[str, torch.dtype], _Open] = defaultdict(_Open)
    for index, entry in enumerate(entries):
        if not (is_joining and entry.encoding != SAME and 0 < (size := _size(entry)) < SMALL_SIZE):
            bundles[index] = Bundle((entry,), entry)
            continue
        key = entry.encoding, entry.wire_dtype
        bundle = open_bundles[key]
        bundle.members.append(entry)
        bundle.size += size
        bundle.last = index
        if bundle.size >= _FULL_SIZE:
            bundles[index] = open_bundles.pop(key).close()
    bundles |= {bundle.last: bundle.close() for bundle in open_bundles.values()}
    return tuple(bundles[index] for index in sorted(bundles))


def _size(entry: TensorEntry) -> int:
    """What a tensor takes up in a bundle: bytes if it is raw, and otherwise elements, of which codes have whole blocks."""
    if entry.encoding == EXACT:
        return entry.num_bytes
    num_elements = entry.num_elements
    return num_blocks(num_elements) * BLOCK_ELEMENTS if entry.encoding in ALPHABETS else num_elements
