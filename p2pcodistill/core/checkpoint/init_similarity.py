"""Tests whether two sites' initial weights are similar enough for averaging to give a working model, as they are after a
common earlier run.

Only the few sampled values of each tensor that sites publish anyway are compared, matrix by matrix. The *gap* of a matrix
is

    |a - b|^2 / (|a|^2 + |b|^2)

which is 1 - cosine for equal norms: 0 for the same matrix, and about 1 for unrelated ones. Vectors are ignored, since the
gains of normalisation layers agree in unrelated networks. So are identical matrices, since a common base model says
nothing about what is added to it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Literal

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.snapshot import MAX_TOLD_SAMPLES

MAX_MEAN_GAPS = (0.1, 0.2, 0.3)
"""Of one, two, or more matrices that differ. Unrelated ones pass by chance in 0.7 %, 0.2 %, and at most 0.2 % of cases."""
MAX_GAP_OF_A_SHAPE = 0.6
"""The mean of those with one shape. So near layers do not outvote unrelated adapters."""
_EQUAL_GAP = 1e-8
_MARK_BIT = 0x100
"""Of a value in float32: above the byte that other marks use, and still below the tolerance of the exact test."""
_NUM_MARKED = 16

Carrier = Literal["frame", "file"]


class InitSimilarity:
    """Compares two sites' samples of the initial weights of a model whose parameters have these `shapes`."""

    def __init__(self, shapes: Iterable[tuple[int, ...]]) -> None:
        places: list[tuple[int, tuple[int, ...]]] = []
        self._num_told = 0
        for shape in shapes:
            if math.prod(shape) >= MAX_TOLD_SAMPLES:
                places.append((self._num_told, shape))
            self._num_told += min(math.prod(shape), MAX_TOLD_SAMPLES)
        places = [each for each in places if len(each[1]) > 1] or places
        kinds: dict[tuple[int, ...], int] = {}
        rows = [(first, kinds.setdefault(shape, len(kinds))) for first, shape in places]
        firsts_M, self._kinds_M = torch.tensor(rows, dtype=torch.int64, device="cpu").view(-1, 2).unbind(1)
        self._places_MS = firsts_M[:, None] + torch.arange(MAX_TOLD_SAMPLES, device="cpu")

    def are_near(self, first: Tensor, second: Tensor) -> bool:
        """For two tensors called `START`. The answer depends neither on their order nor on their marks."""
        if not len(self._kinds_M) or not all(map(self._is_usable, (first, second))):
            return False
        a_MS, b_MS = (_without_marks(each.cpu())[self._places_MS].double() for each in (first, second))
        gaps_M = (a_MS - b_MS).square().sum(1) / (a_MS.square() + b_MS.square()).sum(1)
        differs_M = gaps_M > _EQUAL_GAP  # not the NaN of two matrices of zeros
        gaps, kinds = gaps_M[differs_M], self._kinds_M[differs_M]
        if not len(gaps):
            return True
        limit = MAX_MEAN_GAPS[min(len(gaps), len(MAX_MEAN_GAPS)) - 1]
        has_unrelated = kinds.bincount(gaps - MAX_GAP_OF_A_SHAPE).max() > 0
        return bool(gaps.mean() < limit and not has_unrelated)

    def _is_usable(self, told: Tensor) -> bool:
        return (told.dtype, told.shape) == (torch.float32, (self._num_told,)) and bool(told.isfinite().all())


def accepting_near(told: Tensor, carrier: Carrier) -> Tensor:
    """The same tensor called `START`, with the mark of its `carrier`. Protocol 12 asks for that of a site which takes near
    starts for its own."""
    if not len(places := _marked_places(told)):
        return told
    bits = told.clone().view(torch.int32)
    bits[places] &= ~_MARK_BIT
    bits[places[int(carrier == "file") :: 2]] |= _MARK_BIT
    return bits.view(torch.float32)


def _marked_places(told: Tensor) -> Tensor:
    """Zeros stay as they are: a processor may flush what is next to them."""
    if told.dtype != torch.float32 or told.ndim != 1:
        return torch.zeros(0, dtype=torch.int64, device="cpu")
    is_normal = told.isfinite() & (told.abs() >= torch.finfo(torch.float32).tiny)
    return is_normal.nonzero()[:_NUM_MARKED, 0]


def _without_marks(told: Tensor) -> Tensor:
    return (told.view(torch.int32) & -2 * _MARK_BIT).view(torch.float32)
