"""Table 1 of a clinical paper: the pooled cohort, overall and by outcome, and how far one site lies from the rest."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from p2pcodistill.training.regression.cohort import GAP, Cohort, Numbers
from p2pcodistill.training.regression.labels import Labels
from p2pcodistill.training.regression.paper_table import (
    COUNT,
    MEAN,
    MERGED,
    PEOPLE,
    WITHHELD,
)
from p2pcodistill.training.regression.summing import Array

_UNPRINTED = "0"
"""Among the levels of a column of numbers, the rows that are left after those that the table counts."""
_MAX_DISTANCE = 9.99


def without(cohort: Cohort, own: Cohort) -> Cohort:
    """The rest of the `cohort`, of which `own` is a part."""
    numbers = {}
    for name, whole in cohort.numbers.items():
        part = own.numbers[name]
        counts = (
            whole.count_G - part.count_G,
            whole.num_zeros - part.num_zeros,
            whole.num_ones - part.num_ones,
        )
        numbers[name] = Numbers(
            *counts, whole.sum_G - part.sum_G, whole.squares_G - part.squares_G, origin=whole.origin
        )
    categories = {
        name: {level: count_G - own.categories[name][level] for level, count_G in levels.items()}
        for name, levels in cohort.categories.items()
    }
    return replace(cohort, count_G=cohort.count_G - own.count_G, numbers=numbers, categories=categories)


def table_one(
    cohort: Cohort, own: Cohort, rest: Cohort, label: str, classes: Sequence[str], labels: Labels
) -> list[list[str]]:
    """The header and the rows. `own` are this site's rows, and `rest` those of the others; the last column has their
    standardised mean difference. A figure is `WITHHELD` if fewer than `min_rows` rows have it, or if it would give such a
    figure away."""
    table = [["column", "figure", "all", *(f"{label} = {name}" for name in classes), "this site", "SMD"]]
    shown_G = _shown(cohort.count_G[None], cohort.min_rows)[0]
    counts = [
        f"{count:,.0f}" if is_shown else WITHHELD
        for count, is_shown in zip(cohort.count_G, shown_G, strict=True)
    ]
    table.append(["rows", "n", *counts, f"{own.num_rows:,}", ""])
    if cohort.num_people < cohort.num_rows:
        table.append([PEOPLE, "n", f"{cohort.num_people:,}", *[""] * len(classes), f"{own.num_people:,}", ""])
    for name in labels.ordered_columns([*cohort.numbers, *cohort.categories]):
        table += [[labels.column(name), *row] for row in _of_column(name, cohort, own, rest, shown_G, labels)]
    return table


def _of_column(
    name: str, cohort: Cohort, own: Cohort, rest: Cohort, shown_G: Array, labels: Labels
) -> Iterator[list[str]]:
    """The rows of one column, from their `figure` on. `shown_G` says which groups have their size shown."""
    column, min_rows = cohort.numbers.get(name), cohort.min_rows
    lower = None if column is None else _lower_code(column, min_rows)
    if column is not None and lower is None:
        yield [MEAN, *_of_numbers(column, own.numbers[name], rest.numbers[name], min_rows)]
    levels, own_levels, rest_levels = (_levels_of(each, name, lower) for each in (cohort, own, rest))
    unprinted = _UNPRINTED if column is not None and _UNPRINTED in levels else None
    host = cohort.hosts.get(name)
    if column is not None and column.has_few_gaps:
        # Withholding the few rows would take a large category with them, from which they would follow. They are counted
        # as in the model, or else they would follow from that.
        host = _UNPRINTED if lower is None else f"{column.usual[0]:.0f}"
        for each in (levels, own_levels, rest_levels):
            each[host] = each[host] + each.pop(GAP)
    order = [level for level in labels.ordered_categories(name, levels) if levels[level][0]]
    shown_LG = _shown(np.array([levels[level] for level in order]), min_rows) & shown_G
    for level, is_shown_G in zip(order, shown_LG, strict=True):
        if level == unprinted:
            continue
        cells = [
            _count(count, whole) if is_shown else WITHHELD
            for count, whole, is_shown in zip(levels[level], cohort.count_G, is_shown_G, strict=True)
        ]
        here, there, distance = own_levels[level][0], rest_levels[level][0], ""
        if is_shown_G[0] and own.num_rows and rest.num_rows and not 0 < there < min_rows:
            shares = here / own.num_rows, there / rest.num_rows
            distance = _distance(*((share, math.sqrt(share * (1 - share))) for share in shares))
        is_few = 0 < here < min_rows or not is_shown_G[0]
        figure = f"{labels.category(name, level)}: {COUNT}{MERGED if level == host else ''}"
        yield [figure, *cells, WITHHELD if is_few else _count(here, own.num_rows), distance]
    if host is not None and host == unprinted:
        yield [f"{labels.category(name, GAP)}: {COUNT}", *[WITHHELD] * (len(shown_G) + 1), ""]


def _lower_code(column: Numbers, min_rows: int) -> int | None:
    """0 for a column of 0 and 1, and 1 for a column of 1 and 2: their values are counted. None for other numbers."""
    if column.is_thin(min_rows):
        return None
    if column.is_binary:
        return 0
    num_twos = column.count_G[0] - column.num_ones
    sums = [column.num_ones + 2 * num_twos, column.num_ones + 4 * num_twos]
    is_coded = np.allclose([column.sum_G[0], column.squares_G[0]], sums, rtol=0, atol=1e-6)
    return 1 if is_coded and column.num_ones else None


def _levels_of(cohort: Cohort, name: str, lower: int | None) -> dict[str, Array]:
    """The count_G of each category. Of numbers: that of gaps, and of `lower` and the next code, or of all values."""
    if name in cohort.categories:
        return dict(cohort.categories[name])
    column = cohort.numbers[name]
    gaps = {GAP: cohort.count_G - column.count_G}
    if lower is None:
        return {_UNPRINTED: column.count_G} | gaps
    upper_G = np.rint(column.sum_G) - lower * column.count_G
    return {str(lower): column.count_G - upper_G, str(lower + 1): upper_G} | gaps


def _shown(count_LG: Array, min_rows: int) -> Array:
    """Which counts may be shown. A single one that is withheld would follow from the totals, so the next smallest is,
    too."""

    def with_cover(is_hidden_L: Array) -> Array:
        if is_hidden_L.sum() == 1 and len(is_hidden_L) > 1:
            is_hidden_L[np.where(is_hidden_L, np.inf, count_LG[:, 0]).argmin()] = True
        return is_hidden_L

    is_small_LG = ~((count_LG == 0) | (count_LG >= min_rows))
    lacks_total_L = with_cover(is_small_LG[:, 0].copy())
    lacks_classes_L = with_cover(is_small_LG.any(axis=1) | lacks_total_L)
    return ~np.column_stack([lacks_total_L, *[lacks_classes_L] * (count_LG.shape[1] - 1)])


def _of_numbers(column: Numbers, own: Numbers, rest: Numbers, min_rows: int) -> Iterator[str]:
    for mean, deviation, count in zip(*column.mean_and_deviation(1), column.count_G, strict=True):
        yield _mean(mean, deviation) if count else ""
    here, there = (
        (float(mean_G[0]), float(sd_G[0]))
        for mean_G, sd_G in (own.mean_and_deviation(1), rest.mean_and_deviation(1))
    )
    is_told = not own.is_thin(min_rows)
    yield _mean(*here) if is_told else WITHHELD if own.count_G[0] else ""
    yield _distance(here, there) if is_told and not rest.is_thin(min_rows) else ""


def _mean(mean: float, deviation: float) -> str:
    if not math.isfinite(mean + deviation):
        return WITHHELD
    decimals = max(0, 2 - math.floor(math.log10(deviation or abs(mean) or 1)))
    return f"{mean:z,.{decimals}f} ({deviation:,.{decimals}f})"


def _count(count: float, whole: float) -> str:
    return f"{count:,.0f} ({100 * count / whole:.1f})" if whole else ""


def _distance(here: tuple[float, float], there: tuple[float, float]) -> str:
    """The difference of two means in units of their deviations (Austin 2009)."""
    deviation, difference = math.sqrt((here[1] ** 2 + there[1] ** 2) / 2), here[0] - there[0]
    if not math.isfinite(deviation + difference):
        return ""
    if abs(difference) > _MAX_DISTANCE * deviation:
        return f">{_MAX_DISTANCE}" if difference > 0 else f"<-{_MAX_DISTANCE}"
    return f"{difference / deviation if deviation else 0:z.2f}"
