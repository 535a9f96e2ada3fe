"""Batches and noise from the operating system's generator.

Seeded generators will not do: sites are seeded alike, seeds can be guessed, and a restored state repeats its noise. Whoever
knows the noise can subtract it.
"""

from __future__ import annotations

import os
from collections.abc import Hashable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.errors import ConfigError

_BITS = 52


def _words(count: int) -> NDArray[np.uint64]:
    return np.frombuffer(os.urandom(8 * count), np.uint64)


def _uniform(count: int) -> NDArray[np.float64]:
    """Strictly between 0 and 1, and symmetric about a half."""
    return ((_words(count) >> np.uint64(64 - _BITS)).astype(np.float64) + 0.5) / float(1 << _BITS)


def gaussian(count: int) -> Tensor:
    """Standard normal numbers, in float64 on the CPU."""
    noise_N: Tensor = torch.special.ndtri(torch.from_numpy(_uniform(count)))
    return noise_N


class Units:
    """The rows of a site, by the unit that each belongs to. N counts rows, U units."""

    def __init__(self, units: int | Sequence[Hashable] | Tensor | NDArray[np.generic]) -> None:
        """`units` has the unit of each row, or is the number of rows if each is its own. Raises ConfigError."""
        codes_N = np.arange(units) if isinstance(units, int) else _codes_of(units)
        if not len(codes_N):
            raise ConfigError("there are no rows to train on")
        self.num_rows = len(codes_N)
        self._rows_N = np.argsort(codes_N, kind="stable")
        self._sizes_U = np.bincount(codes_N)
        self._starts_U = np.cumsum(self._sizes_U) - self._sizes_U

    def __len__(self) -> int:
        return len(self._sizes_U)

    def draw(self, rate: float) -> Tensor:
        """The rows of a batch, ascending: each unit is taken with probability `rate` (Poisson sampling), with one row."""
        taken = np.flatnonzero(_uniform(len(self)) < rate)
        places = (_words(len(taken)) % self._sizes_U[taken].astype(np.uint64)).astype(np.int64)
        return torch.from_numpy(np.sort(self._rows_N[self._starts_U[taken] + places]))


def _codes_of(units: Sequence[Hashable] | Tensor | NDArray[np.generic]) -> NDArray[np.int64]:
    """Numbers the units from 0. Elements of tensors hash by identity, and each NaN would be a unit of its own."""
    values = units.tolist() if hasattr(units, "tolist") else units
    codes: dict[Hashable, int] = {}
    result = []
    for row, given in enumerate(values):
        value = given.item() if hasattr(given, "item") else given
        if not isinstance(value, str | bytes | int | float) or value != value or value == "":
            raise ConfigError(f"units= needs a text or a number for each row, and row {row} has none")
        result.append(codes.setdefault(value, len(codes)))
    return np.array(result, np.int64)
