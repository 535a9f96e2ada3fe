"""The rows that a site evaluates a model on, as far as thresholds need them: whose they are, and whether they have changed.

Tables are read here as plain cells, so that this holds for the models of all tasks. Of other data, such as folders of
pictures, only the number of rows in each class is known.

Axes of arrays: N rows.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from p2pcodistill.assembly.config.tasks.table_format import TableFormat, simplified
from p2pcodistill.errors import DataError
from p2pcodistill.federated.sums.added_rows import keys_of
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.training.data.batches import RowBatch, row_batches
from p2pcodistill.training.data.tables import open_table, table_files
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.summing import Array
from p2pcodistill.training.tasks.table.changes import views_of


@dataclass(frozen=True, slots=True)
class EvaluatedRows:
    """Implements `trainer.exact.summing.SeriesRows`. The numbers in `rows` are keys of the cells."""

    rows: Columns

    @property
    def digest(self) -> str:
        """The same for the same rows in any order."""
        views = views_of(self.rows, num_partners=0)
        keys = (np.sort(keys_N).tobytes() for _, keys_N in sorted(views.items()))
        return hashlib.sha256(b"".join(keys)).hexdigest()

    def fewest_people(self, num_rows: Array) -> Array:
        """For each number of rows, the fewest people that can have so many: scores do not say whose rows they count."""
        if self.rows.groups_N is None:
            return num_rows
        most_rows = np.cumsum(np.sort(np.bincount(self.rows.groups_N))[::-1])
        return np.where(num_rows > 0, np.searchsorted(most_rows[:-1], num_rows) + 1, 0)


@dataclass(frozen=True, slots=True)
class Layout:
    """How a site's tables are read."""

    format: TableFormat | None = None
    label_column: str | None = None
    group_column: str | None = None


def read_rows(
    data: Sequence[Path], layout: Layout, scores: Scores, advance: Callable[[], None]
) -> EvaluatedRows:
    """The rows of `data` that have a label, on which the model has these `scores`. `advance` is called now and then."""
    with suppress(DataError):  # the task has read these data, so they are no tables
        if len(rows := _columns_of(_batches(data, layout, advance), layout)):
            return EvaluatedRows(rows)
    counts = [sum(row.values()) for row in scores.confusion.values()] or [scores.num_rows]
    return EvaluatedRows(Columns({}, {}, np.repeat(np.arange(len(counts)), counts)))


def _batches(data: Sequence[Path], layout: Layout, advance: Callable[[], None]) -> Iterator[RowBatch]:
    for path in table_files(data):
        try:  # the label's column shows which row is the header
            table = open_table(
                path, layout.format, {"": layout.label_column} if layout.label_column else None
            )
        except DataError:  # some tasks have a column for each label instead
            table = open_table(path, layout.format)
        table.is_quiet = True
        for batch in row_batches(table):
            advance()
            yield batch


def _columns_of(batches: Iterator[RowBatch], layout: Layout) -> Columns:
    """Only the columns that all tables have."""
    label, group = (simplified(name or "") for name in (layout.label_column, layout.group_column))
    parts: dict[str, list[Array]] = defaultdict(list)
    num_rows = 0
    for batch in batches:
        texts = {simplified(name): [*map(_text_of, cells)] for name, cells in batch.columns.items()}
        is_kept_B = np.array([*map(bool, texts[label])] if label in texts else [True] * len(batch.rows))
        num_rows += int(is_kept_B.sum())
        for name, cells in texts.items():
            # A float64 holds 52 bits of a key exactly.
            parts[name].append((keys_of(cells)[is_kept_B] >> np.uint64(12)).astype(np.float64))
    keys = {name: np.concatenate(some) for name, some in parts.items() if sum(map(len, some)) == num_rows}
    groups_N = np.unique(keys.pop(group), return_inverse=True)[1] if group in keys else None
    return Columns(keys, {}, np.zeros(num_rows, np.int64), groups_N=groups_N)


def _text_of(cell: Any) -> str:
    """Another export of the same table may write 47 as 47.0."""
    return "" if cell is None or cell != cell else str(cell).strip().removesuffix(".0")
