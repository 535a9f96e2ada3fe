"""Which columns a model predicts from, and which of them hold numbers. Nodes import this, so it needs no numpy."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Generator, Sequence
from contextlib import closing
from itertools import islice
from typing import Any

from pydantic import Field

from p2pcodistill.assembly.config.tasks.table_format import category_of, simplified
from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.columns import listed
from p2pcodistill.training.data.formats.base import SAMPLE_ROWS, Table
from p2pcodistill.training.tasks.table.categories import SPELLING, listed_categories
from p2pcodistill.training.tasks.table.doubts import numbers_in_disguise
from p2pcodistill.training.tasks.table.samples import MIN_ROWS_OF_IDS, Sample
from p2pcodistill.training.tasks.table.sources import labelled_tables

_MAX_SAMPLE_CELLS = 1_000_000


class Features(StrictModel):
    """The columns of a model. Their names are `simplified` and sorted, so sites may differ in their case and order."""

    numbers: tuple[str, ...]
    categories: dict[str, tuple[str, ...]]
    """Each with all its values, sorted; without any if they are hashed."""
    spelling: int = Field(default=1, ge=1, le=SPELLING)
    """See `categories.unlisted_category`."""

    @property
    def names(self) -> tuple[str, ...]:
        """The columns of numbers, and then those of categories."""
        return (*self.numbers, *self.categories)

    @property
    def digest(self) -> str:
        """The same at sites whose models can be combined."""
        categories = {name: [*map(category_of, values)] for name, values in self.categories.items()}
        return hashlib.sha256(json.dumps([self.numbers, categories]).encode()).hexdigest()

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
    categories = {simplified(name): listed_categories(values) for name, values in config.categories.items()}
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
        for name in ids:
            if doubt := numbers_in_disguise(name, samples[name]):
                raise DataError(f"{', '.join(map(str, config.data))}: {name!r} {doubt}")
        raise DataError(
            f"{', '.join(map(str, config.data))}: most rows differ in {listed(ids)}, as ids, dates and notes do: leave out "
            "such columns (task.ignored_columns, or task.group_column for a patient's id), or list them in "
            "task.categories or task.scales"
        )
    if empty := [name for name, sample in samples.items() if not sample.texts]:
        warn(
            f"there are no values in {listed(empty)}: taken for numbers; list them in task.categories if other sites "
            "have categories"
        )
    return Features(
        numbers=tuple(name for name in names if name not in categories),
        categories=dict(sorted(categories.items())),
        spelling=SPELLING,
    )


def _other_columns(config: TableConfig) -> set[str]:
    """The columns of all tables, and those that `config` describes, which have no other purpose."""
    names = {simplified(name) for table in labelled_tables(config.data, config) for name in table.names}
    names |= {*map(simplified, [*config.categories, *config.scales])}
    others = [
        config.label_column,
        config.follow_up_column or "",
        config.group_column or "",
        *config.ignored_columns,
    ]
    names -= {*map(simplified, others)}
    if not names:
        raise DataError(f"{', '.join(map(str, config.data))} has no column to predict from: add some")
    return names


def _samples_of(names: Sequence[str], config: TableConfig) -> dict[str, Sample]:
    """The values in the first rows, and of a column that has none there, its first ones further down."""
    samples = {name: Sample() for name in names}
    if not names:
        return samples
    num_rows = max(MIN_ROWS_OF_IDS, min(SAMPLE_ROWS, _MAX_SAMPLE_CELLS // len(names)))
    with closing(first_rows(names, config)) as rows:
        for table, row, values in islice(rows, num_rows):
            for name, value in zip(names, values, strict=True):
                samples[name].add(table, value, row, name)
        unseen = {place: name for place, name in enumerate(names) if not samples[name].texts}
        while unseen and (found := next(rows, None)) is not None:
            table, row, values = found
            for place, name in list(unseen.items()):
                samples[name].add(table, values[place], row, name)
                if len(samples[name].texts) >= MIN_ROWS_OF_IDS:
                    del unseen[place]
    return samples


def first_rows(names: Sequence[str], config: TableConfig) -> Generator[tuple[Table, int, list[Any]]]:
    """Yield the table, the number and the cells of each row of `config.data`, for a look at them: nothing is noted of what
    is left out. Raises DataError."""
    for table in labelled_tables(config.data, config):
        table.is_quiet = True
        Features(numbers=tuple(names), categories={}).require_in(table)
        with closing(table.rows(names)) as rows:
            for row, values in rows:
                yield table, row, values
