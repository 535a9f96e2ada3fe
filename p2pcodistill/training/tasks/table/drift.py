"""Notices that a column of numbers means something else in a file than in training, or at one site than at another.

All that is known of the other side are its *moments* (see `statistics`), which saved models have and members send anyway.

Axes of arrays: B rows, D columns of numbers, G usual codes for gaps.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.training.data.values import GAP_CODES

_CODES_G = np.array(sorted(GAP_CODES), np.float64)
_MAX_DEVIATIONS = 20.0
"""Skewed columns, such as most of a laboratory's, reach ten."""
_MAX_DISTANCE = 3.0
"""Means that are more standard deviations apart than this suggest different units."""
_MAX_RATIO, _MAX_SPREAD_RATIO = 3.0, 5.0
"""A mean and a spread that both differ by the first factor suggest another unit. A spread that differs by the second
suggests a code for missing values, such as 999."""
_SURE_RATIO, _SURE_SKEWED_RATIO = 8.0, 50.0
"""Other people may have three times the mean and the spread, as adults have beside children, but hardly so many times.
Skewed columns differ far more, as CRP or the length of a stay do between a practice and intensive care."""
_BODY_CELSIUS = 37.5
MIN_VALUES = 20
"""Fewer tell too little of a column's spread, codes or categories."""
MIN_TELLING_VALUES = 5
"""So many that are all unlike those of training are no single odd case."""
_MIN_VALUES_OF_TAIL = 100
"""Fewer often lack the rare values that give a skewed column its spread."""
MIN_OTHER_SHARE = 0.2
"""If that share of the rows has other values where only 0 and 1 are expected, it is no slip."""
_CHANCE = 1e-3
_RECODE = "task.format.values"


@dataclass(frozen=True, slots=True)
class ColumnMoments:
    """Of one column: the `share` of rows that have a value, and the `mean` and `deviation` of these."""

    share: float
    mean: float
    deviation: float

    @classmethod
    def of(cls, share: float, total: float, squares: float) -> ColumnMoments:
        """From the means over all rows of having a value, of the value, and of its square."""
        mean, square = (each / share if share else 0.0 for each in (total, squares))
        variance = square - mean * mean
        return cls(share, mean, math.sqrt(variance) if variance > 1e-13 * square else 0.0)

    def __str__(self) -> str:
        return f"{self.mean:.4g} ± {self.deviation:.3g}"

    def has_only(self, low: int) -> bool:
        """Whether all values are `low` or `low + 1`: only then is the mean of (x - low)(x - low - 1) exactly 0."""
        above = self.mean - low
        return bool(self.share) and abs(self.deviation**2 + above * (above - 1)) < 1e-9


def other_codes(one: ColumnMoments, other: ColumnMoments) -> tuple[str, str] | None:
    """The codes of both, if one has 0 and 1 and the other has 1 and 2."""
    for low, their_low in ((0, 1), (1, 0)):
        if (
            one.has_only(low)
            and other.has_only(their_low)
            and not (one.has_only(their_low) or other.has_only(low))
        ):
            return f"{low} and {low + 1}", f"{their_low} and {their_low + 1}"
    return None


def is_rescaled(one: ColumnMoments, other: ColumnMoments) -> bool:
    """Whether both the mean and the spread of one are a multiple of the other's, as with another unit. Of a skewed column,
    such as most of a laboratory's, the means would be too close to show it."""
    small, large = sorted([one, other], key=lambda each: each.deviation)
    is_count = small.has_only(0) or abs(large.mean) < large.deviation / 5  # a rare event, or centred
    return (
        not is_count
        and large.deviation > _MAX_RATIO * small.deviation > 0
        and abs(large.mean) > _MAX_RATIO * abs(small.mean)
    )


def _are_far_apart(one: ColumnMoments, other: ColumnMoments) -> bool:
    return abs(one.mean - other.mean) > _MAX_DISTANCE * max(one.deviation, other.deviation)


def seem_other_units(one: ColumnMoments, other: ColumnMoments, *, trusts_spreads: bool = True) -> bool:
    """Whether they are too unlike for one regression, or for one model's predictions."""
    if one.has_only(0) and other.has_only(0):  # an event may be rare at one site
        return False
    narrow, wide = sorted([one.deviation, other.deviation])
    is_wider = trusts_spreads and wide > _MAX_SPREAD_RATIO * narrow > 0
    return _are_far_apart(one, other) or is_wider or is_rescaled(one, other)


def has_other_unit(one: ColumnMoments, other: ColumnMoments) -> bool:
    """Whether that is beyond doubt: the mean and the spread of one are about the same large multiple of the other's, or are
    those of a body's temperature in degrees Fahrenheit."""
    small, large = sorted([one, other], key=lambda each: abs(each.mean))
    # The means of rare events and of centred columns differ by any factor.
    if any(each.has_only(0) or not 0 < each.deviation < 2 * abs(each.mean) for each in (one, other)):
        return False
    are_bodies = all(abs(mean - _BODY_CELSIUS) < 2.5 for mean in (small.mean, (large.mean - 32) / 1.8))
    if are_bodies and large.deviation < large.mean / 20:
        return True
    ratio = large.mean / small.mean
    is_skewed = all(2 * each.deviation > abs(each.mean) for each in (one, other))
    is_multiple = ratio / 2 < large.deviation / small.deviation < 2 * ratio
    return is_multiple and ratio >= (_SURE_SKEWED_RATIO if is_skewed else _SURE_RATIO)


class Drift:
    """Holds rows against training. `moments_3D` are those of the columns `names` there."""

    def __init__(self, names: Sequence[str], moments_3D: NDArray[np.float64]) -> None:
        self._names = names
        self._trained = [ColumnMoments.of(*column) for column in moments_3D.T.tolist()]
        self._mean_D = np.array([each.mean for each in self._trained])
        self._far_D = np.array([_MAX_DEVIATIONS * each.deviation or math.inf for each in self._trained])
        self.num_rows = 0
        self._sums_3D = np.zeros((3, len(names)))
        self._num_far_D = np.zeros(len(names), np.int64)
        self._num_not_binary_D = np.zeros(len(names), np.int64)
        self._num_codes_DG = np.zeros((len(names), len(_CODES_G)), np.int64)
        self._range_2D = np.tile([[math.inf], [-math.inf]], len(names))
        """Of the values that are no such codes."""

    def add(self, numbers_BD: NDArray[np.floating]) -> None:
        """Count more rows; NaN is a gap."""
        values_BD = numbers_BD.astype(np.float64)
        has_BD = ~np.isnan(values_BD)
        self.num_rows += len(values_BD)
        self._sums_3D += [has_BD.sum(axis=0), np.nansum(values_BD, axis=0), np.nansum(values_BD**2, axis=0)]
        self._num_far_D += (np.abs(values_BD - self._mean_D) > self._far_D).sum(axis=0)
        self._num_not_binary_D += (has_BD & (values_BD != 0) & (values_BD != 1)).sum(axis=0)
        is_code_BD = np.isin(values_BD, _CODES_G)
        np.add.at(
            self._num_codes_DG, (is_code_BD.nonzero()[1], np.searchsorted(_CODES_G, values_BD[is_code_BD])), 1
        )
        others_BD = np.where(is_code_BD, np.nan, values_BD)
        self._range_2D[0] = np.fmin(self._range_2D[0], np.fmin.reduce(others_BD, axis=0, initial=math.inf))
        self._range_2D[1] = np.fmax(self._range_2D[1], np.fmax.reduce(others_BD, axis=0, initial=-math.inf))

    def contradictions(self) -> Iterator[tuple[str, str]]:
        """The columns whose codes or unit an exact fit would not pool with those of training, each with a phrase on that."""
        for place, name in enumerate(self._names):
            if contradiction := self._contradiction(place):
                yield name, contradiction

    def _contradiction(self, place: int) -> str | None:
        trained, num_values = self._trained[place], int(self._sums_3D[0, place])
        if num_values < MIN_TELLING_VALUES or not trained.deviation:  # no model reads a constant
            return None
        found = ColumnMoments.of(*(self._sums_3D[:, place] / self.num_rows).tolist())
        if found.deviation and (codes := other_codes(found, trained)):
            return f"has the codes {codes[0]}, but had {codes[1]} in training"
        num_others = self._num_not_binary_D[place]
        if trained.has_only(0) and num_others >= max(MIN_TELLING_VALUES, MIN_OTHER_SHARE * num_values):
            return f"had only 0 and 1 in training, but has other values in {num_others:,} rows"
        if num_values < MIN_VALUES:
            is_unlike = _are_far_apart(found, trained) and not trained.has_only(0)
        else:
            is_skewed = trained.deviation > max(found.deviation, abs(trained.mean))
            trusts_spreads = not is_skewed or num_values >= _MIN_VALUES_OF_TAIL
            is_unlike = seem_other_units(found, trained, trusts_spreads=trusts_spreads)
        if is_unlike or (num_values >= MIN_VALUES and has_other_unit(found, trained)):
            code = self._gap_code(place, num_values)
            cause = f"{code[0]:g} stood for a gap" if code else "it had another unit"
            return f"is {found}, but was {trained} in training, as if {cause}"
        return None

    def warnings(self) -> Iterator[str]:
        """One for each column that is unlike it was in training."""
        for place, name in enumerate(self._names):
            if self.num_rows and (warning := self._of_gaps(place) or self._of_values(place)):
                yield f"{name!r} {warning}"

    def _of_gaps(self, place: int) -> str | None:
        trained, num_values = self._trained[place], int(self._sums_3D[0, place])
        if not trained.share:
            return None
        expected = trained.share * self.num_rows
        usual = f"but {trained.share:.0%} had one in training: check that the file has them under this name"
        if not num_values and (1 - trained.share) ** self.num_rows < _CHANCE:
            return f"has no value in any row, {usual}"
        if num_values < expected / 2 - 3 * math.sqrt(expected * (1 - trained.share)) and expected >= 10:
            return f"has a value in only {num_values:,} of {self.num_rows:,} rows, {usual}"
        return None

    def _of_values(self, place: int) -> str | None:
        trained, found = (
            self._trained[place],
            ColumnMoments.of(*(self._sums_3D[:, place] / self.num_rows).tolist()),
        )
        num_values = int(self._sums_3D[0, place])
        if not num_values or not trained.deviation:
            return None
        if codes := other_codes(found, trained):
            return f"has the codes {codes[0]}, but had {codes[1]} in training: recode it, or map them in {_RECODE}"
        if code := self._gap_code(place, num_values):
            return (
                f"is {code[0]:g} in {code[1]:,} row(s), but was {trained} in training: if that stands for a gap, map it "
                f'to "" in {_RECODE}'
            )
        if trained.has_only(0) and not found.has_only(0):
            return f"had only 0 and 1 in training, but has other values: recode it, or map them in {_RECODE}"
        is_far = abs(found.mean - trained.mean) > (2 + 3 / num_values) * trained.deviation
        if (is_far and not trained.has_only(0)) or (
            num_values >= MIN_VALUES and not trained.has_only(0) and is_rescaled(found, trained)
        ):
            return f"is {found}, but was {trained} in training: check its unit, and how it writes gaps"
        if (num_far := self._num_far_D[place]) and not trained.has_only(0):
            return (
                f"has {num_far:,} value(s) more than {_MAX_DEVIATIONS:g} standard deviations from those of training "
                f"({trained}): check them"
            )
        return None

    def _gap_code(self, place: int, num_values: int) -> tuple[float, int] | None:
        """A usual code for gaps that does not fit in, and how many rows have it."""
        trained, (low, high) = self._trained[place], self._range_2D[:, place].tolist()
        counts = dict(zip(_CODES_G.tolist(), self._num_codes_DG[place].tolist(), strict=True))
        for code, count in sorted(counts.items(), key=lambda each: -abs(each[0])):
            if not count or (trained.has_only(0) and code == 0):
                continue
            distance = abs(code - trained.mean) / trained.deviation
            is_apart = not low <= code <= high and distance > (3 if count > 1 else 6 if code else 4)
            is_negative = code < 0 <= low < high - 2 and trained.mean > trained.deviation / 3 and count > 1
            is_heaped = code >= 999 and count >= max(3, num_values / 30) and trained.deviation > 100
            if is_apart or is_negative or is_heaped:
                return code, count
        return None
