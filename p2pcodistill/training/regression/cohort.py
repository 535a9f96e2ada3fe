"""The pooled cohort. Only figures that enough people stand behind are summed.

The first sum shows whether the sites mean the same model, and has nothing of their rows. Then they round the values
that are `marks`, find the `common_values`, and take categories together until no cell is few (see `thresholds`): first in
all rows, and then in each class. They withhold a column of each of the `combinations` that is few, and those whose
`codings` nearly equal earlier ones. The last sum has the names, counts, means and deviations.

Axes of arrays: N rows, G groups of rows (all of them, and then each class), K classes, L categories of a column.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum

import numpy as np

from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.training.regression.codings import (
    DIFFERS,
    CategoryCoding,
    Coding,
    History,
    NumberCoding,
    id_of,
)
from p2pcodistill.training.regression.columns import Coded, Columns
from p2pcodistill.training.regression.combinations import find_combinations
from p2pcodistill.training.regression.common_values import (
    CommonValues,
    find_common_values,
    require_short_names,
)
from p2pcodistill.training.regression.grids import DECIMALS, Grid
from p2pcodistill.training.regression.marks import SLIGHT_SHARE, find_extreme_values, round_odd_values
from p2pcodistill.training.regression.merging import Meaning, joined, neighbours, taken_together
from p2pcodistill.training.regression.scales import MAX_STEPS, Declared
from p2pcodistill.training.regression.summing import Array, SumAnewError, Summing, add_up
from p2pcodistill.training.regression.tally import MAX_IN_KEY, MAX_KEYS, Key, hashed, tally
from p2pcodistill.training.regression.thresholds import Contest, Thresholds, Verdict, count_people

GAP, OTHER = "", "(Other)"
"""The category of empty cells, and that of all the rare ones. Those of the data are in lower case."""
JOINER = " OR "
"""Between the names of categories that are taken together."""
RELEASE = "0.5.0"
"""The one in which the sums last changed."""
ODD = "a few people have more precise values than all others"
_EXTREME = (
    "a few people have extreme values, such as a code for a gap; as the column was not summed, a new run may correct or "
    "transform it"
)
_MAX_COMBINED = 2000
"""So many categories and codes are searched for combinations. No model has more."""
_MAX_NAMED = 3
_NARROW = 1e-4
"""A deviation that is a smaller share of its mean has lost half of its digits."""


@dataclass(frozen=True, slots=True)
class Numbers:
    """A column of numbers. Counts and sums are NaN where they are withheld. Those of all sites only count zeros and ones
    if the column `has_two_values`."""

    count_G: Array
    num_zeros: int
    num_ones: int
    sum_G: Array
    squares_G: Array
    usual: tuple[float, ...] = ()
    """The values that many rows of some site have, the most frequent first."""
    has_two_values: bool = False
    """Or fewer, all of which are `usual`."""
    has_few_gaps: bool = False
    has_few_gaps_in_a_class: bool = False
    origin: float = 0.0
    """What is subtracted from the values before they and their squares are summed; see `_centred`."""

    @property
    def is_binary(self) -> bool:
        """Whether it has values, and they are all 0 or 1."""
        return bool(self.num_zeros + self.num_ones == self.count_G[0] > 0)

    @property
    def fill(self) -> float | None:
        """What a gap without a term counts as, if not the mean. Among codes, the mean would be a rare code of its own."""
        return self.usual[0] if len(self.usual) > 1 else None

    def rounded_like_totals(self, value: float) -> float:
        """To the decimals that the column's totals have, which all members know."""
        sum_G = self.sum_G + self.origin * self.count_G
        squares_G = self.squares_G * (not self.origin)  # the sums alone may end in zeros by chance
        for grid in DECIMALS:
            if not grid.is_off(np.append(sum_G, squares_G / grid.step)).any():
                return grid.nearest(value)
        return value

    def is_thin(self, min_rows: int) -> bool:
        """Whether it is withheld, or fewer than `min_rows` rows have a value, or another one than 0, or than 1."""
        count = self.count_G[0]
        is_lopsided = any(0 < count - n < min_rows for n in (self.num_zeros, self.num_ones))
        return bool(np.isnan(self.sum_G[0]) or count < min_rows or is_lopsided)

    def mean_and_deviation(self, ddof: int = 0) -> tuple[Array, Array]:
        """Both by group. The deviation is 0 if the values differ by no more than rounding does."""
        with np.errstate(all="ignore"):
            mean_G = self.sum_G / self.count_G
            spread_G = self.squares_G - self.sum_G * mean_G
            rounding_G = 1e-13 * self.squares_G + self.count_G * (1e-12 * self.origin) ** 2
            deviation_G = np.sqrt(spread_G * (spread_G > rounding_G) / (self.count_G - ddof)) + 0.0
            return self.origin + mean_G, deviation_G

    def for_model(self, num_rows: int) -> Numbers:
        """The figures of all `num_rows` that a model may hand on. A few gaps are filled, or else the mean and the deviation
        are rounded: as fractions, they would tell the number of values."""
        if not self.has_few_gaps or np.isnan(self.sum_G[0]):
            return self
        if (fill := self.fill) is not None:
            num_gaps, fill = num_rows - self.count_G[0], fill - self.origin
            total, squares = self.sum_G[0] + num_gaps * fill, self.squares_G[0] + num_gaps * fill**2
        else:
            mean, deviation = (float(each_G[0]) for each_G in self.mean_and_deviation())
            if deviation:
                decimals = 1 - math.floor(math.log10(deviation))
                mean, deviation = round(mean, decimals), round(deviation, decimals)
            mean -= self.origin
            total, squares = num_rows * mean, num_rows * (mean**2 + deviation**2)
        return Numbers(
            np.array([num_rows]), 0, 0, np.array([total]), np.array([squares]), self.usual, origin=self.origin
        )


@dataclass(frozen=True, slots=True)
class Cohort:
    """The rows of all sites that add theirs, or those of one site. Counts by class are NaN where they are withheld."""

    count_G: Array
    numbers: dict[str, Numbers]
    categories: dict[str, dict[str, Array]]
    """For each column, the count_G of each of its categories, in their order; then that of `OTHER`."""
    thresholds: Thresholds = field(default_factory=Thresholds)
    num_people: int = 0
    hosts: dict[str, str] = field(default_factory=dict)
    """The columns whose rare categories are too few even together, each with the category that they are counted with."""
    by_class: dict[str, list[tuple[str, ...]]] = field(default_factory=dict)
    """Each column's categories, taken together so that they have enough people in every class, or none."""
    rare_classes: tuple[int, ...] = ()
    """Those with too few people, or none."""
    ranks: dict[str, dict[str, int]] = field(default_factory=dict)
    """The order of the `categories`, in the columns that have one."""
    joints: dict[str, dict[str, str]] = field(default_factory=dict)
    """By column, the ordered categories that are counted with a neighbour, each with their name among the `categories`."""
    withheld: dict[str, set[str]] = field(default_factory=dict)
    """The columns that are not summed, each with those in whose combination it would pick out a few people."""
    withheld_here: set[str] = field(default_factory=set)
    """Those that would do so among this site's rows."""
    reasons: dict[str, str] = field(default_factory=dict)
    """Why columns are `withheld`, if it is not for a combination."""
    grids: dict[str, Grid | None] = field(default_factory=dict)
    """The columns in which a few values are rounded, each with its grid if these are this site's."""
    rounding_steps: dict[str, float] = field(default_factory=dict)
    """The coarsest step in each of these columns, unless this site has rounded by itself, of which no other knows."""
    history: History = field(default_factory=History)

    @property
    def num_rows(self) -> int:
        """Of all classes."""
        return int(self.count_G[0])

    @property
    def num_sites(self) -> int:
        """Those that add."""
        return self.thresholds.num_sites

    @property
    def min_rows(self) -> int:
        """The largest that any of these sites asks for."""
        return self.thresholds.min_rows

    def level_N(self, column: str, coded: Coded) -> Array:
        """For each row, the place among the `categories` of `column` at which it is counted."""
        places = {level: place for place, level in enumerate(self.categories[column])}
        places |= {name: places[joint] for name, joint in self.joints.get(column, {}).items()}
        rest = places[self.hosts.get(column, OTHER)]
        return np.array([places.get(name, rest) for name in coded.names], np.int64)[coded.index_N]

    def is_rounded_coarsely(self, column: str) -> bool:
        """Whether one of the `rounding_steps` changes the model."""
        deviation = self.numbers[column].mean_and_deviation()[1][0]
        return not self.rounding_steps[column] <= SLIGHT_SHARE * deviation  # a withheld one is NaN

    def members_of(self, column: str, level: str) -> list[str]:
        """The names in the data that one of the `categories` of `column` has."""
        return [name for name, joint in self.joints.get(column, {}).items() if joint == level] or [level]

    def meaning_of(self, column: str) -> Meaning[str]:
        """Of its `categories`."""
        return Meaning(self.ranks.get(column, {}), GAP, OTHER)


class _Kind(IntEnum):
    """The first number of a key in the first sum."""

    SETTING, MIN_ROWS, LOT, RULE, PRECISION = range(5)


@dataclass(slots=True)
class _Screening:
    """What the tests have found. Categories are indices among the `common` ones; the index after these is for the rest."""

    own: Columns
    common: CommonValues
    thresholds: Thresholds
    history: History
    levels: dict[str, list[tuple[int, ...]]] = field(default_factory=dict)
    """The categories that are counted together. The rest is in the last, unless nobody has a further category."""
    hosts: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """The level that a column's rest has joined; empty if one was not enough."""
    ranks: dict[str, dict[int, int]] = field(default_factory=dict)
    """The order of the categories that anybody has; empty if the column is no scale."""
    by_class: dict[str, list[tuple[int, ...]]] = field(default_factory=dict)
    """The indices of the `levels` that are counted together in each class."""
    numbers: dict[str, Verdict] = field(default_factory=dict)
    """On each column's `_sets_of`."""
    told_by_class: set[str] = field(default_factory=set)
    """The columns of numbers whose means in each class may be summed."""
    few_gaps_by_class: set[str] = field(default_factory=set)
    withheld: dict[str, set[str]] = field(default_factory=dict)
    withheld_by_class: set[str] = field(default_factory=set)
    withheld_here: set[str] = field(default_factory=set)
    reasons: dict[str, str] = field(default_factory=dict)
    fills: dict[str, float] = field(default_factory=dict)
    """The most frequent code of each column that has codes and gaps."""

    def withhold(self, column: str, along_with: Collection[str] = (), reason: str = "") -> None:
        """Sum nothing of `column`."""
        self.withheld[column] = {*along_with}
        if reason:
            self.reasons[column] = reason
        if column in self.levels:
            self.levels[column] = [(*range(len(self.common.categories[column]) + 1),)]
            self.hosts[column] = ()

    def ids_of(self, column: str, level: tuple[int, ...]) -> list[str]:
        """Of its categories."""
        return [id_of(self.common.categories[column][index].key[2:]) for index in level]

    def coding_of(self, column: str) -> CategoryCoding:
        """Its `levels`, for the `history`."""
        named = self.named(column)
        return CategoryCoding(
            column=column,
            num_rows=len(self.own),
            min_rows=self.thresholds.min_rows,
            groups={each: place for place, level in enumerate(named) for each in self.ids_of(column, level)},
            rest=len(named) - bool(self.hosts.get(column)),
        )

    def level_N(self, column: str) -> Array:
        """Each row's index in `levels`."""
        num_categories = len(self.common.categories[column]) + 1
        return _group_of(self.levels[column], num_categories)[self.common.index_N[column]]

    def named(self, column: str) -> list[tuple[int, ...]]:
        """For each of the `levels` but a rest without a host, the categories whose names are summed."""
        rest, host = len(self.common.categories[column]), self.hosts.get(column)
        named = [level for level in self.levels[column] if rest not in level]
        return [*named, host] if host else named

    def meaning_of(self, column: str) -> Meaning[int]:
        """Of the indices of the `levels`."""
        named, categories = self.named(column), self.common.categories[column]
        ranks = enumerate(map(Meaning(self.ranks[column]).rank_of, named))
        gap = next((place for place, level in enumerate(named) if categories[level[0]].is_gap), None)
        return Meaning({place: rank for place, rank in ranks if rank is not None}, gap, len(named))

    def find_order(self, column: str, first: Verdict) -> None:
        """A column is a scale if most of the categories that are not empty in the `first` verdict have ranks."""
        categories, ranks = self.common.categories[column], self.common.ranks[column]
        used = [at for at in np.flatnonzero(~first.is_empty_C[:-1]).tolist() if not categories[at].is_gap]
        ranks = {index: ranks[index] for index in used if index in ranks}
        self.ranks[column] = ranks if max(1, len(used) / 2) < len(ranks) <= MAX_STEPS else {}

    def take_verdict(self, column: str, verdict: Verdict, host: int | None) -> None:
        """Ordered `levels` that are few join a neighbour, and other such levels the rest. If only the rest is few, it
        joins the level `host`. Levels of a scale that nobody has are dropped."""
        *named, rest = self.levels[column]
        is_kept_L = ~verdict.is_empty_C[:-1]
        named, size_L = [*itertools.compress(named, is_kept_L)], verdict.size_C[:-1][is_kept_L]
        few, meaning = np.flatnonzero(verdict.is_few_C[:-1][is_kept_L]).tolist(), Meaning(self.ranks[column])
        if not verdict.is_few_C.any():
            self.levels[column] = named if verdict.is_empty_C[-1] else [*named, rest]
            return
        ordered = [place for place in few if meaning.rank_of(named[place]) is not None]
        if pairs := neighbours(named, ordered, size_L, meaning):
            self.levels[column] = [*joined(named, pairs), rest]
            return
        if host is not None:
            few = [named.index(self.levels[column][host])]
            self.hosts[column] = () if column in self.hosts else self.levels[column][host]
        rest += tuple(index for place in few for index in named[place])
        self.levels[column] = [*(level for place, level in enumerate(named) if place not in few), rest]

    def is_told(self, column: str) -> bool:
        """Whether the mean of a column of numbers may be summed."""
        verdict = self.numbers[column]
        return not (
            verdict.is_empty_C[_VALUES] or verdict.is_few_C[_VALUES:].any() or column in self.withheld
        )

    def has_two_values(self, column: str) -> bool:
        """See `Numbers`."""
        return len(self.common.usual[column]) <= 2 and bool(self.numbers[column].is_empty_C[_UNUSUAL])


_GAPS, _UNUSUAL, _VALUES = range(3)
"""The first `_sets_of` a column of numbers. For each usual value, the rows with another value follow."""


def describe_cohort(
    own: Columns,
    settings: Sequence[str],
    min_rows: int,
    secret: bytes | None = None,
    declared: Mapping[str, Declared] | None = None,
    rule: str | None = "pairs",
    history: History | None = None,
    tells_precision: bool = True,
) -> Summing[Cohort]:
    """The cohort of all sites, of which this one adds the rows `own`, which may be none.

    `settings` are phrases for all that has to be the same at every site; see `Thresholds` for the `secret`. The site
    may have `declared` the categories of some columns, its `rule` is `sums.thresholds`, and its `history` has what it
    has summed before. `tells_precision` is that key of `[sums]`.

    Raises ConfigError if the settings differ, DataError if there are too few people or too many categories, and
    SumAnewError.
    """
    require_short_names(own)
    thresholds = yield from agree_on_thresholds(
        len(own) > 0, settings, min_rows, secret or os.urandom(32), RELEASE, rule, tells_precision
    )
    grids, steps, still_odd = yield from round_odd_values(own, thresholds)
    rounded = own.rounded(grids)
    common = yield from find_common_values(rounded, thresholds, declared or {})
    screening = _Screening(rounded, common, thresholds, history or History())
    classes = yield from _screen_all_rows(screening)
    for name in still_odd:
        screening.withhold(name, reason=ODD)
    yield from _screen_numbers(screening)
    yield from _screen_combinations(screening)
    yield from _screen_codings(screening, own, grids)
    has_classes = bool(own.num_classes) and not classes.is_few_C.any()
    screening.by_class = {name: [(*range(len(levels)),)] for name, levels in screening.levels.items()}
    if has_classes:
        yield from _screen_classes(screening)
    cohort = yield from _sum_columns(screening, has_classes=has_classes)
    cohort.numbers.update((yield from _centred(rounded, cohort.numbers)))
    cohort = replace(
        cohort, grids=grids, rounding_steps=steps, reasons=screening.reasons, history=screening.history
    )
    return replace(cohort, rare_classes=(*np.flatnonzero(classes.is_few_C | classes.is_empty_C).tolist(),))


def describe_site(own: Columns, like: Cohort) -> Cohort:
    """The rows `own` alone, with the categories of the cohort `like`. Nothing is summed."""
    numbers = {}
    for name, values_N in own.rounded(like.grids).numbers.items():
        origin = like.numbers[name].origin
        count_G, sum_G, squares_G = _moments_of(own, values_N - origin)
        numbers[name] = Numbers(
            count_G, int((values_N == 0).sum()), int((values_N == 1).sum()), sum_G, squares_G, origin=origin
        )
    categories = {}
    for name, coded in own.categories.items():
        counts_LG = _counts_of(own, like.level_N(name, coded), len(like.categories[name]))
        categories[name] = dict(zip(like.categories[name], counts_LG, strict=True))
    return Cohort(own.by_group(np.ones(len(own))), numbers, categories, num_people=own.num_people)


def agree_on_thresholds(
    adds: bool,
    settings: Sequence[str],
    min_rows: int,
    secret: bytes,
    release: str = "0.3.0",
    rule: str | None = None,
    tells_precision: bool = False,
) -> Summing[Thresholds]:
    """The first sum, which has nothing of the rows. It names the `release` in which the later sums last changed.
    See `describe_cohort` for the other arguments and the errors."""
    version = f"p2pcodistill {release} or later"
    settings = [*settings, version]
    lot: Key = (_Kind.LOT, 0, *hashed(f"lot {secret.hex()}"))
    keys = [lot, (_Kind.MIN_ROWS, min(min_rows, MAX_IN_KEY), 0, 0)]
    keys += [(_Kind.SETTING, 0, *hashed(setting)) for setting in settings]
    keys += [(_Kind.RULE, 0, *hashed(rule))] if rule else []
    consent: Key = (_Kind.PRECISION, 0, 0, 0)
    if tells_precision:
        keys.append(consent)
    counts = yield from tally("counts", keys if adds else ())
    if counts is None:
        raise DataError(
            f"the sites have over {MAX_KEYS:,} columns, too many for an exact fit: leave some out"
        )
    asked = {key[1]: count for key, count in counts.items() if key[0] == _Kind.MIN_ROWS}
    if not asked:
        raise DataError(
            "no site may add its rows: too few have the rows that their sums.min_rows asks for, or the company that "
            "sums.min_members does; add rows or members, or lower these keys"
        )
    if (_Kind.SETTING, 0, *hashed(version)) not in counts:
        raise SumAnewError  # the stored total of an earlier release
    num_sites = sum(asked.values())
    _require_agreement(counts, settings, num_sites)
    lots = [key for key in counts if key[0] == _Kind.LOT]
    rules = {key[2:]: count for key, count in counts.items() if key[0] == _Kind.RULE}
    return Thresholds(
        max(asked),
        num_sites,
        lots.index(lot) if lot in lots else None,
        secret,
        checks_pairs=rules.get(hashed("terms")) != num_sites,
        checks_jointly=num_sites in (1, sum(rules.values())),
        tells_precision=counts.get(consent) == num_sites,
    )


def _judge[Name: Hashable](
    thresholds: Thresholds, name: str, cells: Mapping[Name, tuple[Array, Array | bool]]
) -> Summing[dict[Name, Verdict]]:
    """One test of several `cells`, each with this site's counts, and whether a member's own are subtracted."""
    counts = [np.zeros(0), *(counts_C.ravel() for counts_C, _ in cells.values())]
    subtracts = [np.zeros(0, bool), *(np.full(counts_C.size, each) for counts_C, each in cells.values())]
    verdict = yield from thresholds.judge(name, np.concatenate(counts), subtracts_C=np.concatenate(subtracts))
    ends = itertools.pairwise(itertools.accumulate(map(len, counts)))
    return {key: verdict[start:end] for key, (start, end) in zip(cells, ends, strict=True)}


def _sets_of(values_N: Array, usual: Sequence[float]) -> list[Array]:
    has_N = ~np.isnan(values_N)
    return [~has_N, has_N & ~np.isin(values_N, usual), has_N, *(has_N & (values_N != each) for each in usual)]


def _screen_all_rows(screening: _Screening) -> Summing[Verdict]:
    """Find the `levels`, and judge the `numbers`. Returns the verdict on the classes."""
    own, common, thresholds = screening.own, screening.common, screening.thresholds
    screening.levels = {
        name: [(each,) for each in range(len(of) + 1)] for name, of in common.categories.items()
    }

    def cells_of(columns: Collection[str]) -> dict[str | int, tuple[Array, bool]]:
        return {
            name: (count_people(screening.level_N(name), len(screening.levels[name]), own.groups_N), True)
            for name in columns
        }

    cells = cells_of(own.categories)
    for name, values_N in own.numbers.items():
        sets = _sets_of(values_N, common.usual[name])
        cells[name] = np.array([*map(own.people_in, sets)]), True
    everybody, classes = 0, 1
    cells[everybody] = np.array([own.num_people]), True
    cells[classes] = count_people(own.class_N, own.num_classes or 1, own.groups_N)[: own.num_classes], True
    first = found = yield from _judge(thresholds, "cells-0", cells)
    if first[everybody].is_few_C[0]:
        raise DataError(
            f"without the largest site, fewer than {thresholds.min_rows} people are left, which is the largest "
            "sums.min_rows of the members: add rows or members"
        )
    screening.numbers = {name: first[name] for name in own.numbers}
    columns = [*own.categories]
    for name in columns:
        screening.find_order(name, first[name])
    for number in itertools.count(1):
        hosts = yield from _choose_hosts(
            f"largest-{number}", screening, {name: found[name] for name in columns}
        )
        for name in columns:
            screening.take_verdict(name, found[name], hosts.get(name))
        if not (columns := [name for name in columns if found[name].is_few_C.any()]):
            break
        found = yield from _judge(thresholds, f"cells-{number}", cells_of(columns))
    return first[classes]


def _choose_hosts(
    title: str, screening: _Screening, verdicts: Mapping[str, Verdict]
) -> Summing[dict[str, int]]:
    """In the columns in which only the rest is few, the level that it joins."""
    earlier = screening.history.hosts(screening.own)
    contests = {}
    for name, verdict in verdicts.items():
        named = verdict[:-1]
        if verdict.is_few_C[-1] and not named.is_few_C.any():
            levels = screening.levels[name]
            counts_L = count_people(screening.level_N(name), len(levels), screening.own.groups_N)[:-1]
            was_host_L = [
                bool(earlier.get(name, set()) & {*screening.ids_of(name, each)}) for each in levels[:-1]
            ]
            most_L = screening.thresholds.at_most(named.size_C) * ~named.is_empty_C
            contests[name] = Contest(
                counts_L, ~named.is_empty_C & was_host_L, most_L > named.size_C.max(), most_L.max()
            )
    return (yield from screening.thresholds.choose_largest(title, contests))


def _screen_numbers(screening: _Screening) -> Summing[None]:
    """Withhold the columns that have a few extreme values, and find the `fills`."""
    own = screening.own
    thresholds = screening.thresholds
    measured = [
        name for name in own.numbers if screening.is_told(name) and not screening.has_two_values(name)
    ]
    for name in (yield from find_extreme_values(own, measured, thresholds)):
        screening.withhold(name, reason=_EXTREME)
    earlier = screening.history.fills(own)
    contests = {}
    for name, usual in screening.common.usual.items():
        verdict = screening.numbers[name]
        if len(usual) > 1 and screening.is_told(name) and not verdict.is_empty_C[_GAPS]:
            contests[name] = Contest(
                np.array([own.people_in(own.numbers[name] == value) for value in usual]),
                np.array(usual) == earlier.get(name),
                np.ones(len(usual), bool),
                thresholds.at_most(verdict.size_C)[_VALUES],
            )
    for name, place in (yield from thresholds.choose_largest("largest-0", contests)).items():
        screening.fills[name] = screening.common.usual[name][place]


def _screen_codings(
    screening: _Screening, unrounded: Columns, grids: Mapping[str, Grid | None]
) -> Summing[None]:
    """Withhold the columns that would differ in a few people from earlier sums, and note the others."""
    codings: list[Coding] = [*map(screening.coding_of, screening.levels)]
    for name in filter(screening.is_told, unrounded.numbers):
        codings.append(NumberCoding(column=name, num_rows=len(unrounded), grid=grids.get(name)))
    for name in (
        yield from screening.history.find_differing("earlier", unrounded, codings, screening.thresholds)
    ):
        screening.withhold(name, reason=DIFFERS)
    screening.history.note(each for each in codings if each.column not in screening.withheld)


def _screen_combinations(screening: _Screening) -> Summing[None]:
    """Of each combination that is few, withhold the last column, which has the fewest categories."""
    own = screening.own
    sets: list[tuple[str, Array]] = []
    for name, levels in sorted(screening.levels.items(), key=lambda of: -len(of[1])):
        level_N = screening.level_N(name)
        known = {*range(len(levels))} - {screening.meaning_of(name).gap}
        sets += [(name, level_N == place) for place in sorted(known) if 1 < len(levels) <= MAX_STEPS]
    for name, usual in screening.common.usual.items():
        if len(usual) > 1 and screening.is_told(name):
            sets += [(name, own.numbers[name] == value) for value in usual[1:]]
    sets.sort(key=lambda each: each[0] == each[0].lower())  # only the label and the time have capitals
    for number in itertools.count():
        title = f"combinations-{number}"
        sets = [each for each in sets[:_MAX_COMBINED] if each[0] not in screening.withheld]
        found, people_RG = yield from find_combinations(title, own, sets, screening.thresholds)
        cells = {"all": (people_RG[:, 0], True), "classes": (people_RG[:, 1:], False)}
        verdicts = yield from _judge(screening.thresholds, title, cells)
        for index, places in enumerate(found):
            *others, name = columns = [sets[place][0] for place in places]
            if not screening.withheld.keys().isdisjoint(columns):
                continue
            if verdicts["all"].is_few_C[index]:
                screening.withhold(name, others)
            elif verdicts["classes"].is_few_C.reshape(len(found), -1)[index].any():
                screening.withheld_by_class.add(name)
            if 0 < people_RG[index, 0] < screening.thresholds.min_rows:
                screening.withheld_here.add(name)
        if not verdicts["all"].is_few_C.any():
            return


def _screen_classes(screening: _Screening) -> Summing[None]:
    """Find what may be summed in each class."""
    own, by_class = screening.own, screening.by_class

    def in_classes(index_N: Array, size: int) -> Array:
        cell_N = np.where(index_N < 0, -1, index_N * own.num_classes + own.class_N)
        return count_people(cell_N, size * own.num_classes, own.groups_N)

    def group_N(column: str) -> Array:
        return _group_of(by_class[column], len(screening.levels[column])).take(screening.level_N(column))

    cells: dict[str, tuple[Array, Array | bool]] = {}
    for name in filter(screening.is_told, own.numbers):
        sets = _sets_of(own.numbers[name], screening.common.usual[name])
        subtracts_C = np.repeat(np.arange(len(sets)) != _GAPS, own.num_classes) & (
            not screening.has_two_values(name)
        )
        cells[name] = np.array([in_classes(each - 1, 1) for each in sets]), subtracts_C
    by_class |= {name: [(each,) for each in range(len(levels))] for name, levels in screening.levels.items()}
    columns = [*by_class]
    for number in itertools.count():
        for name in columns:
            cells[name] = in_classes(group_N(name), len(by_class[name])), False
        found = yield from _judge(screening.thresholds, f"classes-{number}", cells)
        for name in found.keys() & own.numbers:
            gaps_K, others_C = np.split(found[name].is_few_C, [own.num_classes])
            if gaps_K.any():
                screening.few_gaps_by_class.add(name)
            if not others_C.any() and name not in screening.withheld_by_class:
                screening.told_by_class.add(name)
        columns, cells = [name for name in columns if found[name].is_few_C.any()], {}
        if not columns:
            return
        # The last sum has these counts in any case.
        counts = [np.bincount(group_N(name), minlength=len(by_class[name])) for name in columns]
        for name, size_L in zip(columns, (yield from add_up(f"columns-{number}", *counts)), strict=True):
            is_few_L = found[name].is_few_C.reshape(-1, own.num_classes).any(axis=1)
            few = np.flatnonzero(is_few_L).tolist()
            by_class[name] = taken_together(by_class[name], few, size_L, screening.meaning_of(name))


def _sum_columns(screening: _Screening, *, has_classes: bool) -> Summing[Cohort]:
    """The last sum. `has_classes`: whether all classes have enough people, or none."""
    own, common, thresholds = screening.own, screening.common, screening.thresholds

    def told_G(in_all: bool, by_class: bool) -> Array:
        return np.array([in_all, *[by_class] * own.num_classes])

    # This site's figures, each with whether it is summed.
    figures: dict[tuple[str, str], tuple[Array, Array | bool]] = {}
    figures["", "rows"] = (
        own.by_group(np.ones(len(own))),
        told_G(True, has_classes or thresholds.num_sites == 1),
    )
    figures["", "people"] = np.array(own.num_people), True
    for name, values_N in own.numbers.items():
        is_told_G = told_G(screening.is_told(name), name in screening.told_by_class)
        # The count of values is known anyway if all rows have a value, or none has.
        is_known = bool(screening.numbers[name].is_empty_C[[_GAPS, _VALUES]].any())
        is_counted_G = is_told_G | told_G(is_known, is_known and has_classes)
        figures[name, "moments"] = _moments_of(own, values_N), np.array([is_counted_G, is_told_G, is_told_G])
        codes = np.array([(values_N == 0).sum(), (values_N == 1).sum()])
        figures[name, "codes"] = codes, screening.is_told(name) and screening.has_two_values(name)
    for name, levels in screening.levels.items():
        apart = {group[0] for group in screening.by_class[name] if len(group) == 1 and has_classes}
        apart = set() if name in screening.withheld_by_class else apart
        is_told_LG = np.array([told_G(True, place in apart) for place in range(len(levels))])
        figures[name, "counts"] = _counts_of(own, screening.level_N(name), len(levels)), is_told_LG
        for index in itertools.chain(*screening.named(name)):
            figures[name, str(index)] = np.array(common.categories[name][index].digits), True
    sums = yield from add_up("columns", *(part * is_told for part, is_told in figures.values()), is_wide=True)
    totals = {key: np.where(figures[key][1], total, np.nan) for key, total in zip(figures, sums, strict=True)}

    cohort = Cohort(totals["", "rows"], {}, {}, thresholds, int(totals["", "people"]))
    cohort = replace(cohort, withheld=screening.withheld, withheld_here=screening.withheld_here)
    for name, verdict in screening.numbers.items():
        count_G, sum_G, squares_G = totals[name, "moments"]
        num_zeros, num_ones = np.nan_to_num(totals[name, "codes"]).astype(int).tolist()
        others = dict(zip(common.usual[name], verdict.size_C[_VALUES + 1 :].tolist(), strict=True))
        if name in screening.fills:
            others[screening.fills[name]] = -1
        cohort.numbers[name] = Numbers(
            count_G,
            num_zeros,
            num_ones,
            sum_G,
            squares_G,
            usual=tuple(sorted(others, key=others.__getitem__)),
            has_two_values=screening.has_two_values(name),
            has_few_gaps=bool(verdict.is_few_C[_GAPS]),
            has_few_gaps_in_a_class=name in screening.few_gaps_by_class,
        )
    for name, levels in screening.levels.items():
        names, ranks = [], screening.meaning_of(name).ranks
        for level in screening.named(name):
            members = [
                common.categories[name][index].name_from(totals[name, str(index)])
                for index in sorted(level, key=lambda index: screening.ranks[name].get(index, 0))
            ]
            names.append(JOINER.join(members))
            if len(members) > 1:
                cohort.joints.setdefault(name, {}).update(dict.fromkeys(members, names[-1]))
        if ranks:
            cohort.ranks[name] = {names[place]: rank for place, rank in ranks.items()}
        if screening.hosts.get(name):
            cohort.hosts[name] = names[-1]
        names = [*names, OTHER][: len(levels)]
        counts = dict(zip(names, totals[name, "counts"], strict=True))
        rest_G = counts.pop(OTHER, np.zeros(len(cohort.count_G)))
        cohort.categories[name] = dict(sorted(counts.items())) | {OTHER: rest_G}
        cohort.by_class[name] = [tuple(names[place] for place in group) for group in screening.by_class[name]]
    return cohort


def _centred(own: Columns, numbers: Mapping[str, Numbers]) -> Summing[dict[str, Numbers]]:
    """The columns whose deviation is lost in the rounding of their squares, such as dates written as 20240131, summed again
    around their means. These totals only have further digits of the same figures."""
    origins = {}
    for name, column in numbers.items():
        mean, deviation = (float(each_G[0]) for each_G in column.mean_and_deviation())
        if deviation < _NARROW * abs(mean) and not column.is_binary:
            origins[name] = mean
    if not origins:
        return {}
    parts = (
        _moments_of(own, own.numbers[name] - origin)[1:] * ~np.isnan(numbers[name].sum_G)
        for name, origin in origins.items()
    )
    centred = {}
    for name, total_2G in zip(origins, (yield from add_up("centred", *parts, is_wide=True)), strict=True):
        sum_G, squares_G = np.where(np.isnan(numbers[name].sum_G), np.nan, total_2G)
        centred[name] = replace(numbers[name], sum_G=sum_G, squares_G=squares_G, origin=origins[name])
    return centred


def _group_of(groups: Sequence[tuple[int, ...]], num_indices: int) -> Array:
    """For each index, the place of its group. No row has an index that is in none."""
    places = np.zeros(num_indices, np.int64)
    for place, group in enumerate(groups):
        places[[*group]] = place
    return places


def _counts_of(own: Columns, level_N: Array, num_levels: int) -> Array:
    """The rows of each level, as counts_LG."""
    width = own.num_classes or 1
    counts = np.bincount(level_N * width + own.class_N, minlength=num_levels * width).reshape(-1, width)
    return np.column_stack([counts.sum(axis=1), counts[:, : own.num_classes]])


def _moments_of(own: Columns, values_N: Array) -> Array:
    """The count_G of the values, their sum_G, and that of their squares."""
    filled_N = np.nan_to_num(values_N.astype(np.float64))
    return np.array([own.by_group(~np.isnan(values_N)), own.by_group(filled_N), own.by_group(filled_N**2)])


def _require_agreement(counts: Mapping[Key, int], settings: Sequence[str], num_sites: int) -> None:
    shared = {key[2:] for key, count in counts.items() if key[0] == _Kind.SETTING and count == num_sites}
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
