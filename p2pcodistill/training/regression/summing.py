"""How the statistics ask for a sum across sites."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

Array: TypeAlias = NDArray[Any]

_MAX_NUMBER = 1e15
"""Sums have a fixed point, so they only hold numbers up to about this size."""
_DIGIT_UNITS = tuple(2.0 ** (40 * place) for place in range(3, -4, -1))


@dataclass(frozen=True, slots=True)
class Part:
    """What a site adds to the sum of this `name`: a vector in float64. One that `is_last` comes after the pooled fit is
    settled, which therefore stands even if a member drops out of it. Its total is then 0."""

    name: str
    values: Array
    is_last: bool = False


type Summing[Result] = Generator[Part, Array, Result]
"""Yields parts, is sent the total of each, and returns a result."""


class SumAnewError(Exception):
    """The totals so far cannot be built on, as all members find at the same sum: they have to begin again."""


def fits(*arrays: ArrayLike) -> bool:
    """Whether all numbers in `arrays` are finite, and small enough for `add_up`."""
    return all(bool((np.abs(np.asarray(each)) < _MAX_NUMBER).all()) for each in arrays)


def add_up(
    name: str, *arrays: ArrayLike, is_wide: bool = False, is_last: bool = False
) -> Summing[list[Array]]:
    """The total over all sites of each of `arrays`, by one sum.

    With `is_wide`, numbers travel as several digits, and keep their precision from 1e-20 to 1e48: for columns in any unit.
    See `Part` for `is_last`.
    """
    parts = [np.asarray(each, np.float64) for each in arrays]
    values = np.concatenate([part.ravel() for part in parts])
    if is_wide:
        digits = []
        for unit in _DIGIT_UNITS:
            digits.append(np.rint(values / unit))
            values = values - digits[-1] * unit
        summed = (yield Part(name, np.concatenate(digits), is_last)).reshape(len(digits), -1)
        total = np.zeros(len(values))
        for unit, digit in zip(_DIGIT_UNITS, summed, strict=True):
            total += unit * digit
    else:
        total = yield Part(name, values, is_last)
    pieces = np.split(total, np.cumsum([part.size for part in parts])[:-1])
    return [piece.reshape(part.shape) for piece, part in zip(pieces, parts, strict=True)]


def alone[Result](summing: Summing[Result]) -> Result:
    """The result of `summing` at a site without others."""
    try:
        part = next(summing)
        while True:
            part = summing.send(part.values)
    except StopIteration as stop:
        result: Result = stop.value
        return result


def upper(matrix_PP: Array) -> Array:
    """The half of a symmetric matrix that has to be summed."""
    return matrix_PP[np.triu_indices(len(matrix_PP))]


def symmetric(half: Array, size: int) -> Array:
    """The inverse of `upper`, for a matrix with `size` rows."""
    matrix_PP = np.zeros((size, size))
    matrix_PP[np.triu_indices(size)] = half
    return matrix_PP + np.triu(matrix_PP, 1).T
