"""Table 1 of a clinical paper: the pooled cohort, overall and by outcome, and how far one site lies from the rest."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from p2pcodistill.regression.cohort import GAP, Cohort, Numbers
from p2pcodistill.regression.design import shown
from p2pcodistill.regression.summing import Array

TABLE_ONE_FILE = "table1.csv"
WITHHELD = "*"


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
        numbers[name] = Numbers(*counts, whole.sum_G - part.sum_G, whole.squares_G - part.squares_G)
    categories = {
        name: {level: count_G - own.categories[name][level] for level, count_G in levels.items()}
        for name, levels in cohort.categories.items()
    }
    return replace(cohort, count_G=cohort.count_G - own.count_G, numbers=numbers, categories=categories)


def table_one(
    cohort: Cohort, own: Cohort, rest: Cohort, label: str, classes: Sequence[str]
) -> list[list[str]]:
    """The header and the rows. `own` are this site's rows, and `rest` those of the others; the last column has their
    standardised mean difference. A figure is `WITHHELD` if fewer than `min_rows` rows have it, or if it would give such a
    one away."""
    table = [["column", "figure", "all", *(f"{label} = {name}" for name in classes), "this site", "SMD"]]
    shown_G = _shown(cohort.count_G[None], cohort.min_rows)[0]
    counts = [
        f"{count:,.0f}" if is_shown else WITHHELD
        for count, is_shown in zip(cohort.count_G, shown_G, strict=True)
    ]
    table.append(["rows", "n", *counts, f"{own.num_rows:,}", ""])
    for name in sorted([*cohort.numbers, *cohort.categories]):
        column = cohort.numbers.get(name)
        is_binary = column is not None and column.is_binary and not column.is_thin(cohort.min_rows)
        if column is not None and not is_binary:
            table.append(
                [
                    name,
                    "mean (SD)",
                    *_of_numbers(column, own.numbers[name], rest.numbers[name], cohort.min_rows),
                ]
            )
        levels, own_levels, rest_levels = (_levels_of(each, name, is_binary) for each in (cohort, own, rest))
        levels = {level: count_G for level, count_G in levels.items() if count_G[0]}
        shown_LG = _shown(np.array([*levels.values()]), cohort.min_rows) & shown_G
        for (level, count_G), is_shown_G in zip(levels.items(), shown_LG, strict=True):
            if column is not None and level == "0":  # it is the rest
                continue
            cells = [
                _count(count, whole) if is_shown else WITHHELD
                for count, whole, is_shown in zip(count_G, cohort.count_G, is_shown_G, strict=True)
            ]
            here, there = own_levels[level][0], rest_levels[level][0]
            distance = ""
            if is_shown_G[0] and own.num_rows and rest.num_rows and not 0 < there < cohort.min_rows:
                shares = here / own.num_rows, there / rest.num_rows
                distance = _distance(*((share, math.sqrt(share * (1 - share))) for share in shares))
            is_few = 0 < here < cohort.min_rows or not is_shown_G[0]
            table.append(
                [
                    name,
                    f"{shown(level)}: n (%)",
                    *cells,
                    WITHHELD if is_few else _count(here, own.num_rows),
                    distance,
                ]
            )
    return table


def _levels_of(cohort: Cohort, name: str, is_binary: bool) -> Mapping[str, Array]:
    """The count_G of each category; of numbers, that of gaps, of ones if `is_binary`, and of the other values as "0"."""
    if name in cohort.categories:
        return cohort.categories[name]
    column = cohort.numbers[name]
    ones_G = np.rint(column.sum_G) if is_binary else 0 * column.count_G
    return {"0": column.count_G - ones_G, "1": ones_G, GAP: cohort.count_G - column.count_G}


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
    return f"{mean:,.{decimals}f} ({deviation:,.{decimals}f})"


def _count(count: float, whole: float) -> str:
    return f"{count:,.0f} ({100 * count / whole:.1f})" if whole else ""


def _distance(here: tuple[float, float], there: tuple[float, float]) -> str:
    """The difference of two means in units of their deviations (Austin 2009)."""
    deviation, difference = math.sqrt((here[1] ** 2 + there[1] ** 2) / 2), here[0] - there[0]
    if not math.isfinite(deviation + difference):
        return ""
    return f"{difference / deviation if deviation else math.copysign(math.inf, difference) if difference else 0:.2f}"
