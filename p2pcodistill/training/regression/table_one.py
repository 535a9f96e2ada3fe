"""Table 1 of a clinical paper: the pooled cohort, overall and by outcome, and how far one site lies from the rest."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from p2pcodistill.training.regression.cohort import GAP, JOINER, OTHER, Cohort, Numbers, describe_site
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.design import shown
from p2pcodistill.training.regression.labels import Labels
from p2pcodistill.training.regression.paper_table import COUNT, MEAN, MERGED, PEOPLE, WITHHELD
from p2pcodistill.training.regression.summing import Array
from p2pcodistill.training.regression.thresholds import count_people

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
    cohort: Cohort, rows: Columns, rest: Cohort, label: str, classes: Sequence[str], labels: Labels
) -> list[list[str]]:
    """The header and the rows. `rows` are this site's, and `rest` those of the others; the last column has their
    standardised mean difference. A figure is `WITHHELD` if fewer than `min_rows` people have it, or if it would give such a
    figure away."""
    rows = rows.rounded(cohort.grids)
    own = describe_site(rows, cohort)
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
        table += [
            [labels.column(name), *row] for row in _of_column(name, cohort, rows, own, rest, shown_G, labels)
        ]
    return table


def _of_column(
    name: str, cohort: Cohort, rows: Columns, own: Cohort, rest: Cohort, shown_G: Array, labels: Labels
) -> Iterator[list[str]]:
    """The rows of one column, from their `figure` on. `shown_G` says which groups have their size shown."""
    column, min_rows = cohort.numbers.get(name), cohort.min_rows
    lower = None if column is None else _lower_code(column, min_rows)
    if column is not None and lower is None:
        values_N = rows.numbers[name]
        others = [~np.isnan(values_N) & (values_N != value) for value in (np.nan, *column.usual)]
        is_few = name in cohort.withheld_here or any(0 < rows.people_in(each) < min_rows for each in others)
        yield [MEAN, *_of_numbers(column, own.numbers[name], rest.numbers[name], min_rows, is_few)]
    levels, own_levels, rest_levels = (_levels_of(each, name, lower) for each in (cohort, own, rest))
    unprinted = _UNPRINTED if column is not None and _UNPRINTED in levels else None
    host = cohort.hosts.get(name)
    if column is None:
        level_N = cohort.level_N(name, rows.categories[name])
    else:
        values_N = rows.numbers[name]
        level_N = np.where(np.isnan(values_N), len(levels) - 1, lower is not None and values_N > lower)
    if column is not None and column.has_few_gaps:
        # Withholding the few rows would take a large category with them, from which they would follow. They are counted
        # as in the model, or else they would follow from that.
        host = _UNPRINTED if lower is None else f"{column.usual[0]:.0f}"
        level_N[np.isnan(values_N)] = [*levels].index(host)
        for each in (levels, own_levels, rest_levels):
            each[host] = each[host] + each.pop(GAP)
    order = [level for level in labels.ordered_categories(name, levels) if levels[level][0]]
    if column is None and order in ([host], [OTHER]):  # one category has taken in all others
        yield [COUNT, *[WITHHELD] * (len(shown_G) + 1), ""]
        return
    count_LG = np.array([levels[level] for level in order], float)
    if column is not None and column.has_few_gaps_in_a_class and GAP in order:
        count_LG[order.index(GAP), 1:] = np.nan
    people = dict(zip(levels, count_people(level_N, len(levels), rows.groups_N), strict=True))
    shown_here_L = _shown(np.array([[people[level]] for level in order]), min_rows)[:, 0]
    shown_LG = _shown(count_LG, min_rows) & shown_G
    for level, is_shown_G, is_shown_here in zip(order, shown_LG, shown_here_L, strict=True):
        if level == unprinted:
            continue
        cells = [
            _count(count, whole) if is_shown else WITHHELD
            for count, whole, is_shown in zip(levels[level], cohort.count_G, is_shown_G, strict=True)
        ]
        here, there, distance = own_levels[level][0], rest_levels[level][0], ""
        is_few = not (is_shown_here and is_shown_G[0]) or name in cohort.withheld_here
        if not is_few and own.num_rows and rest.num_rows and not 0 < there < min_rows:
            shares = here / own.num_rows, there / rest.num_rows
            distance = _distance(*((share, math.sqrt(share * (1 - share))) for share in shares))
        guests = f"{JOINER}{OTHER if column is None else shown(GAP)}" if level == host else ""
        figure = f"{labels.category(name, level + guests)}: {COUNT}{MERGED if guests else ''}"
        yield [figure, *cells, WITHHELD if is_few else _count(here, own.num_rows), distance]
    if host is not None and host == unprinted:
        yield [f"{labels.category(name, GAP)}: {COUNT}", *[WITHHELD] * (len(shown_G) + 1), ""]


def _lower_code(column: Numbers, min_rows: int) -> int | None:
    """0 for a column of 0 and 1, and 1 for a column of 1 and 2: their values are counted. None for other numbers."""
    if column.is_thin(min_rows):
        return None
    if column.is_binary:
        return 0
    return 1 if column.has_two_values and {*column.usual} == {1, 2} else None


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
    """Which counts may be shown. The sum of those that are withheld follows from the totals, so if it is a single count or
    a small one, the next smallest is withheld, too."""

    def with_cover(is_hidden_L: Array) -> Array:
        count_L = count_LG[:, 0]
        if is_hidden_L.sum() == 1 or 0 < count_L[is_hidden_L].sum() < min_rows:
            is_hidden_L[np.where(is_hidden_L | (count_L == 0), np.inf, count_L).argmin()] = True
        return is_hidden_L

    is_small_LG = ~((count_LG == 0) | (count_LG >= min_rows))
    lacks_total_L = with_cover(is_small_LG[:, 0].copy())
    lacks_classes_L = with_cover(is_small_LG.any(axis=1) | lacks_total_L)
    return ~np.column_stack([lacks_total_L, *[lacks_classes_L] * (count_LG.shape[1] - 1)])


def _of_numbers(column: Numbers, own: Numbers, rest: Numbers, min_rows: int, is_few: bool) -> Iterator[str]:
    """The cells of a row of means, all with the same decimals. If the site's own mean `is_few`, it is withheld."""
    pooled, (here, *_), (there, *_) = (
        [*zip(*each.mean_and_deviation(1), strict=True)] for each in (column, own, rest)
    )
    size = next(abs(each) for each in (*pooled[0][::-1], *here[::-1], 1) if 0 < abs(each) < math.inf)
    decimals = max(0, 2 - math.floor(math.log10(size)))
    if is_few or own.is_thin(min_rows):
        here = math.nan, math.nan
    for (mean, deviation), count in zip([*pooled, here], [*column.count_G, own.count_G[0]], strict=True):
        cell = f"{mean:z,.{decimals}f} ({deviation:,.{decimals}f})"
        yield "" if not count else cell if math.isfinite(mean + deviation) else WITHHELD
    yield "" if rest.is_thin(min_rows) else _distance(here, there)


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
