"""Finds how a site's file and tables spell and order columns and categories, for what is printed and for which
categories are neighbours."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import closing, suppress
from typing import Any

import numpy as np

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.formats.base import SAMPLE_ROWS, Table
from p2pcodistill.training.data.values import ANSWERS, is_number, spelling_of
from p2pcodistill.training.regression.cohort import GAP, Cohort
from p2pcodistill.training.regression.labels import Labels
from p2pcodistill.training.regression.scales import Declared
from p2pcodistill.training.tasks.table.categories import unlisted_category
from p2pcodistill.training.tasks.table.encoding import Encoder
from p2pcodistill.training.tasks.table.exact_rows import LABEL, TIME, ExactRows
from p2pcodistill.training.tasks.table.features import first_rows
from p2pcodistill.training.tasks.table.sources import labelled_tables


def labels_of(rows: ExactRows, cohort: Cohort) -> Labels:
    """The labels of the site that has `rows`, for the categories of `cohort`.

    Columns are spelt as in the header, and ordered as in `task.features` or else as in the header. Categories are spelt and
    ordered as in `task.categories`, or else as the levels of a factor or the labels of values; the others are spelt as most
    of their first cells.
    """
    config, tables = rows.config, _tables_of(rows)
    in_header = {simplified(name): name for table in reversed(tables) for name in table.names}
    keys = {simplified(config.label_column): LABEL, simplified(config.follow_up_column or ""): TIME}
    columns: dict[str, str] = {}
    header = tables[0].names if tables else ()
    for name in (*config.features, *header, config.follow_up_column or "", config.label_column):
        plain = simplified(name)
        columns.setdefault(keys.get(plain, plain), " ".join(in_header.get(plain, name).split()))
    declared = _declared(rows, tables)
    spelt = _spelt_in_cells(rows, cohort, declared)
    return Labels(
        columns,
        {name: _with_both_answers(spelt.get(name, {}) | levels) for name, levels in declared.items()},
        {
            name: {level: place for place, level in enumerate(levels or _scale_of(name, cohort))}
            for name, levels in declared.items()
        },
        {keys.get(simplified(name), simplified(name)): unit for name, unit in config.format.units.items()},
        frozenset(name for name, values_N in rows.rows.numbers.items() if not np.any(values_N % 1 > 0)),
    )


def declared_of(rows: ExactRows) -> dict[str, Declared]:
    """For each column of categories, those that `task.categories` lists, or else its levels as a factor."""
    tables = _tables_of(rows) if rows.features.categories else []
    return {
        name: Declared([*levels], is_listed=bool(rows.features.categories[name]))
        for name, levels in _declared(rows, tables).items()
    }


def _tables_of(rows: ExactRows) -> list[Table]:
    try:
        return [*labelled_tables(rows.config.data, rows.config)]
    except DataError, OSError:  # the files may have gone since they were read
        return []


def _scale_of(column: str, cohort: Cohort) -> list[str]:
    ranks = cohort.ranks.get(column, {})
    return [
        name for level in sorted(ranks, key=ranks.__getitem__) for name in cohort.members_of(column, level)
    ]


def _declared(rows: ExactRows, tables: Iterable[Table]) -> dict[str, dict[str, str]]:
    """For each column of categories, the spelling of those that are declared, in their order."""
    listed = {simplified(name): values for name, values in rows.config.categories.items() if values}
    declared: dict[str, dict[str, str]] = {}
    for name in rows.features.categories:
        declared[name] = {spelling_of(value): value for value in listed.get(name, ())}
        for table in () if name in listed else tables:
            for level in table.levels(name):
                declared[name].setdefault(unlisted_category(level, rows.features.spelling), level.strip())
    return declared


def _spelt_in_cells(
    rows: ExactRows, cohort: Cohort, declared: dict[str, dict[str, str]]
) -> dict[str, dict[str, str]]:
    """Reads the first rows, and goes on until it has met each category that the site has in common with `cohort`."""
    unseen = {
        (name, level)
        for name, coded in rows.rows.categories.items()
        for level in coded.names
        if level not in (GAP, *declared[name])
        and (level in cohort.categories.get(name, ()) or level in cohort.joints.get(name, ()))
    }
    names, encoder = sorted({name for name, _ in unseen}), Encoder(rows.features, rows.config)
    counts: Counter[tuple[str, str]] = Counter()
    categories: dict[tuple[str, str], str] = {}

    def meet(table: Table, row: int, name: str, cell: Any) -> None:
        key = name, table.as_written(cell, row, name)
        if key not in counts:
            categories[key] = encoder.category(table, cell, row, name)
            unseen.discard((name, categories[key]))
        counts[key] += 1

    with suppress(DataError, OSError), closing(first_rows(names, rows.config)) as found:
        for num_rows, (table, row, cells) in enumerate(found if names else (), 1):
            for name, cell in zip(names, cells, strict=True):
                meet(table, row, name, cell)
            if num_rows >= SAMPLE_ROWS and not unseen:
                break
    spelt: dict[str, dict[str, str]] = {name: {} for name in names}
    for (name, text), _ in counts.most_common():
        if category := categories[name, text]:
            spelt[name].setdefault(category, category if is_number(category) else " ".join(text.split()))
    return spelt


def _with_both_answers(spelt: dict[str, str]) -> dict[str, str]:
    """Sums know yes and no as `true` and `false`. A site that only has `No` prints the other sites' `true` as `Yes`."""
    for side, (known, lacking) in enumerate((("true", "false"), ("false", "true"))):
        if known in spelt and lacking not in spelt:
            word = spelt[known]
            other = next((pair[1 - side] for pair in ANSWERS if pair[side] == simplified(word)), lacking)
            return spelt | {
                lacking: other.upper() if word.isupper() else other.title() if word.istitle() else other
            }
    return spelt
