"""Computes and applies the quantised weight differences (*codes*) of a delta frame, for all of its segments at once.

A *segment* is a part of one large tensor, or several small tensors concatenated. The arithmetic runs on a `CopyStream`,
and only each segment's scales and packed symbols reach the host.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import flat, num_blocks
from p2pcodistill.core.checkpoint.codec.quantize import (
    SEGMENT_ELEMENTS,
    Alphabet,
    apply_codes,
    encode_codes,
)
from p2pcodistill.core.checkpoint.slabs import HOST
from p2pcodistill.core.checkpoint.staging import CopyStream

type Segment = Sequence[Tensor]
"""Its flat tensors."""


def segments_of(tensors: Sequence[Tensor]) -> list[Segment]:
    """Those of the tensors of a bundle."""
    if len(tensors) > 1:
        return [[*map(flat, tensors)]]
    whole = flat(tensors[0])
    return [[whole[start : start + SEGMENT_ELEMENTS]] for start in range(0, len(whole), SEGMENT_ELEMENTS)]


class SegmentCodes(NamedTuple):
    """The codes of one segment on the host: a bf16 scale and a row of symbols for each block."""

    scales: Tensor
    symbols: Tensor


class Codes:
    """The buffers for the codes that update these segments of a `reference`."""

    def __init__(self, reference: Sequence[Segment], alphabet: Alphabet, copy_stream: CopyStream) -> None:
        self._reference, self._alphabet, self._copy_stream = (
            [*chain.from_iterable(reference)],
            alphabet,
            copy_stream,
        )
        counts = [sum(num_blocks(part.numel()) for part in segment) for segment in reference]
        self._scales_B = copy_stream.table(sum(counts), dtype=torch.bfloat16)
        self._symbols_BS = copy_stream.table(sum(counts), alphabet.block_symbols, dtype=torch.uint8)
        scales, symbols = (table.split_with_sizes(counts) for table in (self._scales_B, self._symbols_BS))
        self.of_segments = [*map(SegmentCodes, scales, symbols, strict=True)]
        """In the order of the segments."""

    def make(self, weights: Sequence[Segment], steps: Sequence[float], *, rounds_first: bool = True) -> None:
        """Encode the difference to these `weights`, and move the reference in place. `steps` has one for each tensor of
        each segment. For these and `rounds_first`, see `encode_codes`."""
        counts_T = torch.tensor([num_blocks(part.numel()) for part in self._reference], device=HOST)
        steps_B = self._copy_stream.table(len(self._scales_B), dtype=torch.float32)
        steps_B.copy_(torch.tensor(steps, dtype=torch.float32, device=HOST).repeat_interleave(counts_T))
        self._copy_stream.run(
            functools.partial(encode_codes, self._alphabet, rounds_first=rounds_first),
            [[*chain.from_iterable(weights)], self._reference, steps_B],
            [self._reference, self._scales_B, self._symbols_BS],
        )

    def apply(self, moved: Sequence[Segment]) -> None:
        """Once all segments have their codes: write the moved reference into these, which may be its own."""
        self._copy_stream.run(
            functools.partial(apply_codes, self._alphabet),
            [self._reference, self._scales_B, self._symbols_BS],
            [[*chain.from_iterable(moved)]],
        )
