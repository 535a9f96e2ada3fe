"""Reads a table a few rows at a time, column by column."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import Any

from p2pcodistill.training.data.formats.base import Table

_MAX_ROWS, _MAX_CELLS = 512, 100_000


@dataclass(frozen=True, slots=True)
class RowBatch:
    """Consecutive rows of a `table`: their numbers, and their cells as they were saved, by the names of the columns as the
    table spells them."""

    table: Table
    rows: Sequence[int]
    columns: dict[str, Sequence[Any]]

    def cells(self, column: str) -> Sequence[Any]:
        """The cells of a column that was read, whatever the case and spaces of its name, as `Table.rows` has them."""
        cells, recode = self.columns[self.table.find(column)], self.table.recoder(column)
        return cells if recode is None else [*map(recode, cells, self.rows, strict=True)]


def row_batches(
    table: Table, columns: Sequence[str] | None = None, *, after: range = range(0)
) -> Iterator[RowBatch]:
    """Yield all rows of `table` with these `columns`, or with all; if some rows were read in blocks, only those `after`
    them. Raises DataError like `Table.rows`."""
    names = table.names if columns is None else [*dict.fromkeys(map(table.find, columns))]
    num_rows = max(1, min(_MAX_ROWS, _MAX_CELLS // max(1, len(names))))
    # Batches end where they always do, so the same fault is met first.
    num_next = num_rows - len(after) % num_rows
    with closing(table.saved_rows(names, after[-1] if after else 0)) as rows:
        while batch := list(islice(rows, num_next)):
            numbers, values = zip(*batch, strict=True)
            yield RowBatch(table, numbers, dict(zip(names, zip(*values, strict=True), strict=True)))
            num_next = num_rows
