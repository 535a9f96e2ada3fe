"""The precision of a column of numbers, as the grid on which its values lie: whole numbers, say, or multiples of 5.

Axes of arrays: N rows, V distinct values in their order, R grids.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pcodistill.training.regression.summing import Array

_FLOAT32, _FLOAT64 = 2e-7, 1e-14
"""The relative errors of values that have been stored in these types."""
_MAX_ERROR = 1e-3
"""In steps."""
_MAX_STEPS = 1e11
"""With more, float64 cannot tell whether a value is on a grid."""
_NUM_TRIED = 64
_MAX_DIVISOR = 12


class Grid(NamedTuple):
    """The `origin` plus the multiples of the `step`, up to a relative `error`."""

    step: float
    origin: float = 0.0
    error: float = _FLOAT32

    def is_off(self, values_N: Array) -> Array:
        """Gaps are not."""
        steps_N = (values_N - self.origin) / self.step
        tolerance_N = np.minimum(self.error * (np.abs(values_N) + abs(self.origin)) / self.step, _MAX_ERROR)
        return np.asarray(np.abs(steps_N - np.rint(steps_N)) > tolerance_N)

    def nearest(self, value: float) -> float:
        """As it would be written: 0.3, and not three times 0.1."""
        return float(f"{self.origin + self.step * round((value - self.origin) / self.step):.15g}")

    def rounded(self, values_N: Array) -> Array:
        """With the values that are off the grid moved onto it. If all are positive, as exposures are, they stay so."""
        rounded_N = values_N.astype(np.float64)
        is_off_N = self.is_off(values_N)
        rounded_N[is_off_N] = [self.nearest(value) for value in values_N[is_off_N].tolist()]
        if not (values_N <= 0).any():
            rounded_N[rounded_N <= 0] += self.step
        return rounded_N


DECIMALS = [Grid(10.0**-digits, 0.0, error) for digits in range(10) for error in (_FLOAT64, _FLOAT32)]
_STEPS = [
    first * 10.0**power for first in (1, 1.2, 1.25, 1.5, 2, 2.5, 3, 4, 5, 6, 7) for power in range(-4, 6)
]
_STEPS += [1 / parts for parts in (3, 6, 7, 12, 24, 30, 60, 365, 365.25)]
COMMON_GRIDS = sorted(
    {*DECIMALS, *(Grid(step, origin) for step in _STEPS for origin in (0.0, step / 2))},
    key=lambda grid: (-grid.step, grid.origin, grid.error),
)
"""The coarsest first. Half a step is the origin of the middles of bands, such as the ages 25, 35 and 45."""
_ALL_AT_ONCE = Grid(*np.array(COMMON_GRIDS).T[:, :, None])


def likely_grids(values_V: Array, max_off: int) -> list[int]:
    """The places of the `COMMON_GRIDS` that at most `max_off` of a sample of the values are off."""
    num_off_R = _ALL_AT_ONCE.is_off(values_V[:: 1 + len(values_V) // (_NUM_TRIED + 4 * max_off)]).sum(axis=1)
    finest = np.abs(values_V).max(initial=0) / _MAX_STEPS
    return [at for at in np.flatnonzero(num_off_R <= max_off).tolist() if COMMON_GRIDS[at].step > finest]


def grid_of(values_V: Array) -> Grid | None:
    """The coarsest that has all of at least two values, even if they were converted from pounds, or standardised."""
    grids = [COMMON_GRIDS[place] for place in likely_grids(values_V, 0)]
    common = next((grid for grid in grids if not grid.is_off(values_V).any()), None)
    width = float(np.ptp(values_V))
    num_steps = min(width / np.diff(values_V).min(), _MAX_STEPS)
    for divisor in range(1, 1 + _MAX_DIVISOR):
        grid = Grid(width / round(divisor * num_steps), float(values_V[0]))
        if common and grid.step < (1 + _MAX_ERROR) * common.step:
            break
        if not grid.is_off(values_V).any():
            return grid
    return common


def recoded(values_N: Array, codes: Sequence[float] | None) -> Array:
    """Each value as the nearer of two `codes`, if there are any. Gaps stay."""
    if codes is None:
        return values_N
    return np.select([values_N <= sum(codes) / 2, values_N > sum(codes) / 2], sorted(codes), np.nan)
