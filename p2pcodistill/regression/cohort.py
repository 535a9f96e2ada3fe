"""The pooled cohort, from two sums: first counts, and then only what enough rows stand behind.

The first sum also shows whether the sites mean the same model. Categories go into it as hashes; the second has the names of
those that at least `min_rows` rows have, and the means and deviations.

Axes of arrays: N rows, G groups of rows (all of them, and then each class), L categories of a column.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum

import numpy as np

from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.regression.summing import Array, Summing, add_up
from p2pcodistill.regression.tally import MAX_IN_KEY, MAX_KEYS, Count, Key, hashed, tally

GAP, OTHER = "", "(Other)"
"""The category of empty cells, and that of all the rare ones. Those of the data are in lower case."""
MAX_NAME_BYTES = 1000
_MAX_NAMED = 3
_PACKED_BYTES = 5
"""So many bytes of a name go into one number. Its total over all sites is exact in float64."""


@dataclass(frozen=True, slots=True)
class Coded:
    """A column of categories: each row's index in `names`."""

    index_N: Array
    names: Sequence[str]


@dataclass(frozen=True, slots=True)
class Columns:
    """Rows by their columns, in the same order at all sites. Gaps in numbers are NaN. Without classes, `class_N` is all
    0."""

    numbers: Mapping[str, Array]
    categories: Mapping[str, Coded]
    class_N: Array
    num_classes: int = 0

    def __len__(self) -> int:
        return len(self.class_N)

    def take(self, chosen: Array | slice) -> Columns:
        """The `chosen` rows."""
        numbers = {name: values_N[chosen] for name, values_N in self.numbers.items()}
        categories = {name: Coded(each.index_N[chosen], each.names) for name, each in self.categories.items()}
        return replace(self, numbers=numbers, categories=categories, class_N=self.class_N[chosen])

    def by_group(self, values_N: Array) -> Array:
        """The sums_G of `values_N`."""
        sums = np.bincount(self.class_N, values_N, self.num_classes or 1)
        return np.concatenate([[sums.sum()], sums[: self.num_classes]])


@dataclass(frozen=True, slots=True)
class Numbers:
    """A column of numbers. Sums are NaN where too few rows stand behind them."""

    count_G: Array
    num_zeros: int
    num_ones: int
    sum_G: Array
    squares_G: Array

    @property
    def is_binary(self) -> bool:
        """Whether it has values, and they are all 0 or 1."""
        return bool(self.num_zeros + self.num_ones == self.count_G[0] > 0)

    def is_thin(self, min_rows: int) -> bool:
        """Whether fewer than `min_rows` rows have a value, or another one than 0, or than 1."""
        count = self.count_G[0]
        return bool(
            count < min_rows or any(0 < count - n < min_rows for n in (self.num_zeros, self.num_ones))
        )

    def mean_and_deviation(self, ddof: int = 0) -> tuple[Array, Array]:
        """Both by group. The deviation is 0 if the values differ by no more than rounding does."""
        with np.errstate(all="ignore"):
            mean_G = self.sum_G / self.count_G
            spread_G = self.squares_G - self.sum_G * mean_G
            return mean_G, np.sqrt(
                spread_G * (spread_G > 1e-13 * self.squares_G) / (self.count_G - ddof)
            ) + 0.0


@dataclass(frozen=True, slots=True)
class Cohort:
    """The rows of all sites that add theirs, or those of one site."""

    count_G: Array
    numbers: dict[str, Numbers]
    categories: dict[str, dict[str, Array]]
    """For each column, the count_G of each of its categories, in their order; then that of `OTHER`."""
    num_sites: int = 1
    min_rows: int = 1
    """The largest that any of these sites asks for."""
    num_rare: dict[str, int] = field(default_factory=dict)
    """How many categories of a column are in `OTHER`."""

    @property
    def num_rows(self) -> int:
        """Of all classes."""
        return int(self.count_G[0])


class _Kind(IntEnum):
    """The first number of a key. Each column of categories has one of its own, from `CATEGORY` on."""

    SETTING, MIN_ROWS, ROWS, VALUES, EQUALS, CATEGORY = range(6)


def describe_cohort(own: Columns, settings: Sequence[str], min_rows: int) -> Summing[Cohort]:
    """The cohort of all sites, of which this one adds the rows `own`, which may be none.

    `settings` are phrases for all that has to be the same at every site. Raises ConfigError if they differ, and DataError if
    there are no rows or too many categories.
    """
    counts = yield from tally("counts", _counts_of(own, settings, min_rows))
    if counts is None:
        raise DataError(
            f"the sites have over {MAX_KEYS:,} columns and categories, too many for an exact fit: leave out columns with "
            "many categories, or remove [sums] to train by steps"
        )
    thresholds = {key[1]: count.num_sites for key, count in counts.items() if key[0] == _Kind.MIN_ROWS}
    if not thresholds:
        raise DataError(
            "no site may add its rows: too few have the rows that their sums.min_rows asks for, or the company that "
            "sums.min_members does; add rows or members, or lower these keys"
        )
    _require_agreement(counts, settings, sum(thresholds.values()))
    min_rows, groups = max(thresholds), range(1 + own.num_classes)

    def counted(*key: int) -> int:
        return counts.get((key[0], key[1], key[2], 0), Count(0, 0)).total

    numbers, moments = {}, []
    for place, (name, values_N) in enumerate(own.numbers.items()):
        count_G = np.array([counted(_Kind.VALUES, place, group) for group in groups])
        unknown_G = np.full(len(groups), np.nan)
        equal = [counted(_Kind.EQUALS, place, value) for value in (0, 1)]
        numbers[name] = column = Numbers(count_G, equal[0], equal[1], unknown_G, unknown_G)
        # The total would give away the one class that is left out.
        has_classes = not ((count_G > 0) & (count_G < min_rows)).any()
        is_told_G = ((np.array(groups) == 0) | has_classes) & (not column.is_thin(min_rows))
        moments.append((is_told_G, _moments_of(own, values_N) * is_told_G))
    frequent = [
        (key, count) for key, count in counts.items() if key[0] >= _Kind.CATEGORY and count.total >= min_rows
    ]
    held = _categories_of(own)
    nothing = b"", np.zeros(len(groups))
    *sums, by_class, spelled = yield from add_up(
        "columns",
        *(part for _, part in moments),
        [held.get(key, nothing)[1] for key, _ in frequent],
        np.concatenate([[], *(_name_digits(held.get(key, nothing)[0], key[1]) for key, _ in frequent)]),
        is_wide=True,
    )
    for name, (is_told_G, _), total in zip(own.numbers, moments, sums, strict=True):
        sum_G, squares_G = np.where(is_told_G, total, np.nan)
        numbers[name] = replace(numbers[name], sum_G=sum_G, squares_G=squares_G)
    count_G = np.array([counted(_Kind.ROWS, group, 0) for group in groups])
    found: list[dict[str, Array]] = [{} for _ in own.categories]
    for (key, count), each_G in zip(frequent, by_class, strict=True):
        digits, spelled = np.split(spelled, [-(-key[1] // _PACKED_BYTES)])
        found[key[0] - _Kind.CATEGORY][_name_of(digits / count.num_sites, key[1])] = each_G
    categories, num_rare = {}, {}
    for place, (name, levels) in enumerate(zip(own.categories, found, strict=True)):
        categories[name] = dict(sorted(levels.items())) | {OTHER: count_G - sum(levels.values())}
        num_rare[name] = sum(key[0] == _Kind.CATEGORY + place for key in counts) - len(levels)
    return Cohort(count_G, numbers, categories, sum(thresholds.values()), min_rows, num_rare)


def describe_site(own: Columns, like: Cohort) -> Cohort:
    """The rows `own` alone, with the categories of the cohort `like`. Nothing is summed."""
    numbers = {
        name: Numbers(
            own.by_group(~np.isnan(values_N)),
            int((values_N == 0).sum()),
            int((values_N == 1).sum()),
            *_moments_of(own, values_N),
        )
        for name, values_N in own.numbers.items()
    }
    count_G, categories = own.by_group(np.ones(len(own))), {}
    for name, coded in own.categories.items():
        held = dict(zip(coded.names, _counts_by_category(own, coded), strict=True))
        levels = {level: held.get(level, 0 * count_G) for level in like.categories[name] if level != OTHER}
        categories[name] = levels | {OTHER: count_G - sum(levels.values())}
    return Cohort(count_G, numbers, categories)


def _counts_of(own: Columns, settings: Sequence[str], min_rows: int) -> dict[Key, int]:
    counts: dict[Key, int] = {}
    if len(own):
        counts |= {(_Kind.SETTING, 0, *hashed(setting)): 0 for setting in settings}
        counts[_Kind.MIN_ROWS, min(min_rows, MAX_IN_KEY), 0, 0] = 0
        for group, count in enumerate(own.by_group(np.ones(len(own)))):
            counts[_Kind.ROWS, group, 0, 0] = int(count)
        for place, values_N in enumerate(own.numbers.values()):
            for group, count in enumerate(own.by_group(~np.isnan(values_N))):
                counts[_Kind.VALUES, place, group, 0] = int(count)
            for value in (0, 1):
                counts[_Kind.EQUALS, place, value, 0] = int((values_N == value).sum())
        counts |= {key: int(count_G[0]) for key, (_, count_G) in _categories_of(own).items()}
    return counts


def _categories_of(own: Columns) -> dict[Key, tuple[bytes, Array]]:
    """The name and the count_G of each category that a row has."""
    held = {}
    for place, (column, coded) in enumerate(own.categories.items()):
        for name, count_G in zip(coded.names, _counts_by_category(own, coded), strict=True):
            if len(spelled := name.encode(errors="replace")) > MAX_NAME_BYTES:
                raise DataError(
                    f"a value in {column!r} has over {MAX_NAME_BYTES} bytes, too many for a category: shorten it, or list "
                    "the column in task.ignored_columns"
                )
            if count_G[0]:
                held[_Kind.CATEGORY + place, len(spelled), *hashed(name)] = spelled, count_G
    return held


def _counts_by_category(own: Columns, coded: Coded) -> Array:
    width = own.num_classes or 1
    counts = np.bincount(coded.index_N * width + own.class_N, minlength=len(coded.names) * width)
    counts = counts.reshape(-1, width)
    return np.column_stack([counts.sum(axis=1), counts[:, : own.num_classes]])


def _moments_of(own: Columns, values_N: Array) -> Array:
    values_N = np.nan_to_num(values_N.astype(np.float64))
    return np.array([own.by_group(values_N), own.by_group(values_N**2)])


def _name_digits(spelled: bytes, num_bytes: int) -> list[int]:
    """A name as numbers. Their total is the name times the sites that have it; the others add zeros."""
    return [
        int.from_bytes(spelled[start : start + _PACKED_BYTES], "little")
        for start in range(0, num_bytes, _PACKED_BYTES)
    ]


def _name_of(digits: Array, num_bytes: int) -> str:
    numbers = [round(digit) % 256**_PACKED_BYTES for digit in digits.tolist()]
    spelled = b"".join(number.to_bytes(_PACKED_BYTES, "little") for number in numbers)
    return spelled[:num_bytes].decode(errors="replace")


def _require_agreement(counts: Mapping[Key, Count], settings: Sequence[str], num_sites: int) -> None:
    shared = {
        key[2:] for key, count in counts.items() if key[0] == _Kind.SETTING and count.num_sites == num_sites
    }
    if unshared := [each for each in settings if hashed(each) not in shared]:
        more = f", and {len(unshared) - _MAX_NAMED} more" if len(unshared) > _MAX_NAMED else ""
        raise ConfigError(
            f"not all members have {'; '.join(unshared[:_MAX_NAMED])}{more}, as this site does: compare what `p2pcodistill "
            "node FILE --check` prints at each, and correct the site that differs"
        )
    if sum(key[0] == _Kind.SETTING for key in counts) > len({*settings}):
        raise ConfigError(
            "another member has a column that this site lacks, and is told which: add it here, or have it listed in "
            "task.ignored_columns there"
        )
