"""Which columns a model predicts from, and which of them hold numbers. Nodes import this, so it needs no numpy."""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Generator, Sequence
from contextlib import closing
from itertools import islice
from typing import Any

from p2pcodistill.config.strict import StrictModel
from p2pcodistill.config.table_format import category_of, simplified
from p2pcodistill.config.tasks.table import TableConfig
from p2pcodistill.data.columns import listed
from p2pcodistill.data.formats.base import SAMPLE_ROWS, Table
from p2pcodistill.errors import DataError
from p2pcodistill.tasks.table.sources import labelled_tables

_MAX_SAMPLE_CELLS = 1_000_000
_MIN_ROWS_OF_IDS = 20
_NAME_OF_IDS = re.compile(r"(?:^|[\W_])(?:id|mrn|index)$|^unnamed: \d+$|^(?:patient|subject|record|case)id$")
_logger = logging.getLogger("p2pcodistill")


class Features(StrictModel):
    """The columns of a model. Their names are `simplified` and sorted, so sites may differ in their case and order."""

    numbers: tuple[str, ...]
    categories: dict[str, tuple[str, ...]]
    """Each with all its values, sorted; without any if they are hashed."""

    @property
    def names(self) -> tuple[str, ...]:
        """The columns of numbers, and then those of categories."""
        return (*self.numbers, *self.categories)

    @property
    def digest(self) -> str:
        """The same at sites whose models can be combined."""
        return hashlib.sha256(json.dumps([self.numbers, self.categories]).encode()).hexdigest()

    def require_in(self, table: Table) -> None:
        """Raise DataError unless `table` has all columns."""
        if lacking := [name for name in self.names if not table.has(name)]:
            raise DataError(
                f"{table.source} lacks columns of the model ({listed(lacking)}): add them, with empty cells for what was "
                "not measured"
            )


def find_features(config: TableConfig) -> Features:
    """The features that `config` lists, and the others of its data, whose types follow from the first rows.

    Raises DataError for a table that lacks one of them, and for a column that seems to hold ids.
    """
    categories = {
        simplified(name): tuple(sorted({*map(category_of, values)}))
        for name, values in config.categories.items()
    }
    names = sorted(map(simplified, config.features) if config.features else _other_columns(config))
    known = {*categories, *map(simplified, config.scales)}
    samples = _samples_of([name for name in names if name not in known], config)
    for name, sample in samples.items():
        if not sample.has_numbers:
            categories[name] = ()
    asked_for = {*map(simplified, config.features)}
    if ids := [
        name for name, sample in samples.items() if sample.has_ids(name, is_asked_for=name in asked_for)
    ]:
        raise DataError(
            f"{', '.join(map(str, config.data))}: most rows differ in {listed(ids)}, as ids, dates and notes do: leave out "
            "such columns (task.ignored_columns, or task.group_column for a patient's id), or list them in "
            "task.categories or task.scales"
        )
    if empty := [name for name, sample in samples.items() if not sample.texts]:
        _logger.warning(
            "there are no values in %s: taken for numbers; list them in task.categories if other sites have categories",
            listed(empty),
        )
    return Features(
        numbers=tuple(name for name in names if name not in categories),
        categories=dict(sorted(categories.items())),
    )


def _other_columns(config: TableConfig) -> set[str]:
    """The columns of all tables, and those that `config` describes, which have no other purpose."""
    names = {simplified(name) for table in labelled_tables(config.data, config) for name in table.names}
    names |= {*map(simplified, [*config.categories, *config.scales])}
    others = [
        config.label_column,
        config.time_column or "",
        config.group_column or "",
        *config.ignored_columns,
    ]
    names -= {*map(simplified, others)}
    if not names:
        raise DataError(f"{', '.join(map(str, config.data))} has no column to predict from: add some")
    return names


class _Sample:
    """The first values of a column that are not missing."""

    def __init__(self) -> None:
        self.texts: list[str] = []
        self._numbers: list[float] = []

    def add(self, table: Table, value: Any, row: int, column: str) -> None:
        if not table.is_missing(value):
            self.texts.append(table.as_written(value, row, column))
            # In CSV, true and false are no numbers either.
            if not isinstance(value, bool) and (number := table.as_number(value, row, column)) is not None:
                self._numbers.append(number)

    @property
    def has_numbers(self) -> bool:
        """If most values are numbers, the others are mistakes, which the reader will name."""
        return 2 * len(self._numbers) >= len(self.texts)

    def has_ids(self, name: str, *, is_asked_for: bool) -> bool:
        """Whether a model could only learn the rows by heart from this column."""
        if len(self.texts) < _MIN_ROWS_OF_IDS:
            return False
        if not self.has_numbers:
            is_named_so = _NAME_OF_IDS.search(name) is not None and not is_asked_for
            return len({*self.texts}) > len(self.texts) / (10 if is_named_so else 2)
        distinct = sorted({*self._numbers})
        if is_asked_for or not all(number.is_integer() for number in distinct):
            return False
        is_counting = len(distinct) == len(self._numbers) == distinct[-1] - distinct[0] + 1
        return is_counting or (
            _NAME_OF_IDS.search(name) is not None and len(distinct) > len(self._numbers) / 10
        )


def _samples_of(names: Sequence[str], config: TableConfig) -> dict[str, _Sample]:
    """The values in the first rows, and of a column that has none there, its first ones further down."""
    samples = {name: _Sample() for name in names}
    if not names:
        return samples
    num_rows = max(_MIN_ROWS_OF_IDS, min(SAMPLE_ROWS, _MAX_SAMPLE_CELLS // len(names)))
    with closing(_rows_of(names, config)) as rows:
        for table, row, values in islice(rows, num_rows):
            for name, value in zip(names, values, strict=True):
                samples[name].add(table, value, row, name)
        unseen = {place: name for place, name in enumerate(names) if not samples[name].texts}
        while unseen and (found := next(rows, None)) is not None:
            table, row, values = found
            for place, name in list(unseen.items()):
                samples[name].add(table, values[place], row, name)
                if len(samples[name].texts) >= _MIN_ROWS_OF_IDS:
                    del unseen[place]
    return samples


def _rows_of(
    names: Sequence[str], config: TableConfig
) -> Generator[tuple[Table, int, list[Any]], None, None]:
    for table in labelled_tables(config.data, config):
        Features(numbers=tuple(names), categories={}).require_in(table)
        with closing(table.rows(names)) as rows:
            for row, values in rows:
                yield table, row, values
