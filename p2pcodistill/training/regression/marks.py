"""Keeps a few values from marking their rows in the totals.

If a column has only one fraction, the decimals of its summed products with the other columns are those of that row. The same
holds for a value off any other grid, for what fills a gap, and for the leading digits if a value dwarfs all others.

Axes of arrays: N rows, V distinct values, R grids or bounds, F numbers that may fill a column's gaps.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.grids import COMMON_GRIDS, DECIMALS, Grid, grid_of, likely_grids
from p2pcodistill.training.regression.summing import Array, Summing, add_up
from p2pcodistill.training.regression.tally import key_of_number, number_of, tally
from p2pcodistill.training.regression.thresholds import Thresholds

_MIN_ON_GRID = 20
"""Fewer values may be even, say, by chance. For a number of decimals, `min_rows` are enough."""
_MAX_ROUNDINGS = 4
SLIGHT_SHARE = 1e-3
"""Rounding a few values to this share of their column's spread leaves the model as it was asked for. Any column with a fixed
number of significant digits needs that for its smallest values."""
_DOMINANCE = 9
"""An extreme value's squared distance from the median is so many times the sum of all the others' at a site."""
_SQUARES_R = 2.0 ** np.arange(-80, 160)


class Rounding(NamedTuple):
    """The `grids` to which this site rounds a few values. All sites know the coarsest `steps` to which any of them does so
    after a common check, and the columns that are `still_odd` after that."""

    grids: dict[str, Grid | None]
    steps: dict[str, float]
    still_odd: list[str]


def round_odd_values(own: Columns, thresholds: Thresholds) -> Summing[Rounding]:
    """Rounding to fives may leave a few values that are no tens, so it is repeated."""
    grids: dict[str, Grid | None] = {}
    steps: dict[str, float] = {}
    columns = [*own.numbers] if thresholds.has_readers else []
    if not thresholds.tells_precision:
        grids = {
            column: grid for column in columns if (grid := _slight_grid(own, column, thresholds.min_rows))
        }
    for number in range(_MAX_ROUNDINGS):
        found = yield from _find_odd_values(f"decimals-{number}", own.rounded(grids), columns, thresholds)
        for column, (grid, step) in found.items():
            grids[column] = grid or grids.get(column)
            steps[column] = max(step, steps.get(column, 0.0))
        columns = [*found]
    return Rounding(grids, steps, columns)


def _slight_grid(own: Columns, column: str, min_rows: int) -> Grid | None:
    """The grid to which a site rounds by itself, if a few of its values are off one that is fine enough for that."""
    chosen = None
    for _ in range(_MAX_ROUNDINGS):
        off_R, on_R = _count_on_grids(own.rounded({column: chosen}), column, min_rows)
        grid = next(
            itertools.compress(COMMON_GRIDS, (off_R > 0) & (off_R < min_rows) & (on_R >= min_rows)), None
        )
        if grid is None or grid.step > SLIGHT_SHARE * np.nanstd(own.numbers[column]):
            break
        chosen = grid
    return chosen


def _find_odd_values(
    name: str, own: Columns, columns: Sequence[str], thresholds: Thresholds
) -> Summing[dict[str, tuple[Grid | None, float]]]:
    """Those of the `columns` in which a few people are off a grid, each with that grid if they are at this site, and with
    the coarsest such step of any site."""
    least = thresholds.min_rows
    counts = {column: _count_on_grids(own, column, least) for column in columns}
    suspects = {column: off_R for column, (off_R, _) in counts.items()}
    if not thresholds.tells_precision:  # only the site's own values can show that a grid is the column's
        suspects = {column: off_R[on_R >= least] for column, (off_R, on_R) in counts.items()}
    columns = yield from _with_a_few(name, suspects, thresholds)
    if not columns:
        return {}
    off, on = np.concatenate([counts[column] for column in columns], axis=1)
    is_few = yield from thresholds.has_enough(f"{name}-grids", on)
    is_few[is_few] = yield from thresholds.has_a_few(name, off[is_few, None])
    found = {}
    for column, is_few_R in zip(columns, is_few.reshape(len(columns), -1), strict=True):
        if is_few_R.any():
            off_R = counts[column][0]
            grid = next(itertools.compress(COMMON_GRIDS, is_few_R & (off_R > 0) & (off_R < least)), None)
            found[column] = grid, COMMON_GRIDS[is_few_R.argmax()].step
    return found


def find_extreme_values(own: Columns, columns: Sequence[str], thresholds: Thresholds) -> Summing[list[str]]:
    """Those of the `columns` whose squares a few people dominate. Nobody learns how large their values are."""
    if not thresholds.has_readers:
        return []
    counts = {column: _count_extremes(own, column, thresholds.min_rows) for column in columns}
    columns = yield from _with_a_few("extremes", counts, thresholds)
    is_few = yield from thresholds.has_a_few("extremes", np.array([counts[column] for column in columns]))
    return [*itertools.compress(columns, is_few)]


def choose_fills(
    name: str,
    own: Columns,
    wanted: Mapping[str, tuple[float, float]],
    earlier: Mapping[str, float],
    thresholds: Thresholds,
) -> Summing[dict[str, float]]:
    """What the gaps count as in each column, for which a number is `wanted` with some leeway. A column is missing if no such
    number blends in with the values of two sites, or of all that have gaps: it has to be on their grids, and not extreme.

    One that a site has used `earlier` for the same rows comes first, since two different ones would mark them, too.
    """
    as_wanted = {column: best for column, (best, _) in wanted.items()}
    if not wanted or not thresholds.has_readers:
        return as_wanted
    if not thresholds.tells_precision:
        doubtful = []
        for column, best in as_wanted.items():
            before = earlier.get(column, best)
            _, (best_marks, before_marks), _ = _votes_on(np.array([best, before]), own.numbers[column], None)
            if best_marks or (before != best and not before_marks):
                doubtful.append(column)
        yield from _stop_in_doubt(name, doubtful, thresholds)
        return as_wanted
    keys = []
    for place, (column, (best, leeway)) in enumerate(wanted.items()):
        offers = {_nearest(own, column, best, thresholds.min_rows), earlier.get(column, best)}
        keys += [key_of_number(place, each) for each in offers if 0 < abs(each - best) <= leeway]
    fills = [[best] for best, _ in wanted.values()]
    for key in (yield from tally(name, keys)) or ():
        fills[key[0]].append(number_of(key))
    votes = [
        _votes_on(np.array(offered), own.numbers[column], earlier.get(column))
        for column, offered in zip(wanted, fills, strict=True)
    ]
    chosen = {}
    for column, offered, votes_3F in zip(
        wanted, fills, (yield from add_up(f"{name}-votes", *votes)), strict=True
    ):
        ranked = [
            (-num_earlier, num_on < 2, abs(fill - offered[0]), fill)
            for fill, num_on, num_marked, num_earlier in zip(offered, *votes_3F, strict=True)
            if num_on >= 2 or not num_marked
        ]
        if ranked:
            chosen[column] = min(ranked)[-1]
    return chosen


def _with_a_few(name: str, counts: Mapping[str, Array], thresholds: Thresholds) -> Summing[list[str]]:
    """The columns in which some site has a count of a few. The others need no costly comparison."""
    flags = [((each_R > 0) & (each_R < thresholds.min_rows)).any() for each_R in counts.values()]
    if counts and not thresholds.tells_precision:
        yield from _stop_in_doubt(name, [*itertools.compress(counts, flags)], thresholds)
        return []
    return [*itertools.compress(counts, (yield from thresholds.is_anywhere(name, np.array(flags))))]


def _stop_in_doubt(name: str, doubtful: Sequence[str], thresholds: Thresholds) -> Summing[None]:
    """Raise DataError at all sites if any has `doubtful` columns, which only that site is told."""
    if (yield from thresholds.is_refused(name, bool(doubtful))):
        columns = ", ".join(map(repr, doubtful)) or "a column of another site"
        raise DataError(
            f"nothing more is summed, since gaps, more precise values or extreme ones in {columns} may mark fewer than "
            f"{thresholds.min_rows} people (sums.min_rows). To check that together, each site adds tells_precision = true "
            "to [sums] in its own file: the members then learn how precise the columns are"
        )


def _count_on_grids(own: Columns, column: str, min_rows: int) -> Array:
    """For each of the `COMMON_GRIDS`: the people who are off it, and how far the values on it show that it is the column's.
    Both are enough at `min_rows`."""
    values_N = own.numbers[column]
    values_V, counts_V = np.unique(values_N[~np.isnan(values_N)], return_counts=True)
    max_visits = 1 if own.groups_N is None else int(np.bincount(own.groups_N).max(initial=1))
    max_off = (min_rows - 1) * max_visits
    counts_2R = np.tile([[min_rows], [0]], len(COMMON_GRIDS))
    for place in likely_grids(values_V, max_off):
        grid = COMMON_GRIDS[place]
        is_off_V = grid.is_off(values_V)
        num_off = int(counts_V[is_off_V].sum())
        if 0 < num_off <= max_off:
            num_off = own.people_in(np.isin(values_N, values_V[is_off_V]))
        if num_off < min_rows:
            num_on = counts_V[~is_off_V].sum() - counts_V[~is_off_V].max(
                initial=0
            )  # a single value is on many grids
            counts_2R[:, place] = num_off, num_on if grid in DECIMALS else num_on * min_rows // _MIN_ON_GRID
    return counts_2R


def _count_extremes(own: Columns, column: str, min_rows: int) -> Array:
    """The people beyond each of the `_SQUARES_R`; `min_rows` if the other values are spread widely enough to hide them."""
    has_N = ~np.isnan(own.numbers[column])
    if not has_N.any():
        return np.zeros(len(_SQUARES_R), np.int64)
    values = own.numbers[column][has_N]
    squares = (values - np.median(values)) ** 2
    if own.groups_N is not None:
        squares = np.bincount(own.groups_N[has_N], squares)
    squares.sort()
    num_within_R = np.searchsorted(squares, _SQUARES_R)
    within_R = np.append(0, squares.cumsum())[num_within_R]
    return np.where(_DOMINANCE * within_R > _SQUARES_R, min_rows, len(squares) - num_within_R)


def _nearest(own: Columns, column: str, value: float, min_rows: int) -> float:
    """On the site's grid, unless only a few people's values make that."""
    values_N = own.numbers[column]
    has_N = ~np.isnan(values_N)
    if not has_N.any() or own.people_in(has_N & (values_N != np.median(values_N[has_N]))) < min_rows:
        return value
    grid = grid_of(np.unique(values_N[has_N]))
    return grid.nearest(value) if grid and grid.is_off(np.array(value)) else value


def _votes_on(fills_F: Array, values_N: Array, earlier: float | None) -> Array:
    """Whether each blends in with the site's values, whether it would mark its gaps, and whether it is the `earlier` one."""
    values = values_N[~np.isnan(values_N)]
    if not len(values):
        return np.zeros((3, len(fills_F)))
    median = np.median(values)
    blends_F = (fills_F - median) ** 2 <= _DOMINANCE * ((values - median) ** 2).sum()
    if np.ptp(values) and (grid := grid_of(np.unique(values))):
        blends_F &= ~grid.is_off(fills_F)
    return np.array([blends_F, ~blends_F & (len(values) < len(values_N)), fills_F == earlier])
