"""Tells whether a site's rows differ in only a few people from rows that it has added before; see `sums.added_rows`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.federated.sums.added_rows import Keys, by_person, keys_of, mixed
from p2pcodistill.training.regression.columns import Columns

PURPOSE = "table"
"""That of a table's `AddedRows`."""
_ROWS = "(Rows)"
"""The view of whole rows. The others are columns, each with the class."""
_IN_CLASS = "\n"
"""Between a column's name and a class's index, in the view of that column in the rows of that class."""
_TIMES = "\t"
"""Between two columns' names, in the view of both. Their products are summed, and show a change that the totals of a column
with few values do not."""
_VALUES_PER_PERSON = 4
"""In a column with fewer distinct values for each of `min_rows` people, changes of many rows may cancel."""


def views_of(rows: Columns, num_partners: int = 2) -> dict[str, Keys]:
    """They do not depend on the order of rows or columns. Each column is also seen with the `num_partners` that have the
    most values, of which one may have been recoded."""
    class_N = mixed(rows.class_N.astype(np.uint64))
    cells = {
        name: np.where(np.isnan(values_N), np.inf, values_N + 0.0).astype(np.float64).view(np.uint64)
        for name, values_N in rows.numbers.items()
    }
    cells |= {name: keys_of(coded.names)[coded.index_N] for name, coded in rows.categories.items()}
    views = {name: mixed(mixed(cells_N) + class_N + keys_of([name])) for name, cells_N in cells.items()}
    in_classes = {}
    for index in range(rows.num_classes):
        is_in_N = rows.class_N == index
        groups_N = None if rows.groups_N is None else rows.groups_N[is_in_N]
        for name, keys_N in views.items():
            in_classes[f"{name}{_IN_CLASS}{index}"] = by_person(keys_N[is_in_N], groups_N)
    views[_ROWS] = mixed(sum(views.values(), class_N))
    for other in sorted(cells, key=lambda name: (-_num_values(rows, name), name))[:num_partners]:
        views |= {
            f"{name}{_TIMES}{other}": mixed(views[name] + views[other]) for name in cells if name != other
        }
    return {name: by_person(keys_N, rows.groups_N) for name, keys_N in views.items()} | in_classes


def differs_in_few(rows: Columns, changes: Iterable[Mapping[str, int]], min_rows: int) -> bool:
    """Given the `changes` in the `views_of` these `rows` since each earlier version.

    A column that is new or recoded changes every row, and still leaves the other columns' totals to be compared.
    Totals are also made by class, so the only death among many new rows would show. Most columns of that class have then
    changed in a few people, which tells it from the correction of one column at a site that has few deaths.
    """
    for of_all_views in changes:
        change, is_few_by_class = dict[str, int](), defaultdict(list)
        for view, count in of_all_views.items():
            name, is_of_class, index = view.partition(_IN_CLASS)
            if is_of_class:
                is_few_by_class[index].append(0 < count < min_rows)
            else:
                change[name] = count
        if any(2 * sum(is_few) > len(is_few) for is_few in is_few_by_class.values()):
            return True
        few = {name for name, count in change.items() if 0 < count < min_rows}
        if not few:
            continue
        if _ROWS in few or all(count < min_rows for name, count in change.items() if name != _ROWS):
            return True
        if any(
            _num_values(rows, name.rpartition(_TIMES)[2]) >= _VALUES_PER_PERSON * min_rows for name in few
        ):
            return True
    return False


def refusal_of_changes(min_rows: int) -> DataError:
    """What a site whose rows differ in a few people tells its user."""
    return DataError(
        f"this site's rows, or those of one class, have changed in fewer than {min_rows} people (sums.min_rows) since it "
        "added them, and the difference of two totals would give these away: restore the rows, or wait until more "
        "have changed"
    )


def _num_values(rows: Columns, column: str) -> int:
    return len(np.unique(rows.numbers[column]) if column in rows.numbers else rows.categories[column].names)
