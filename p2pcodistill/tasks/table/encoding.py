"""Turns the cells of a table into what the model reads.

A category is two rows of one embedding table, packed into an int32. One that is listed has a row of its own, twice. Any
other is hashed to two rows (Weinberger et al. 2009; Serrà and Karatzoglou 2017): so sites agree on them without a word, and
two categories hardly ever share both. A gap is a category, too.

Axes of arrays: B rows, D columns of numbers, C columns of categories.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.config.table_format import category_of
from p2pcodistill.config.tasks.table import TableConfig
from p2pcodistill.data.batches import RowBatch, row_batches
from p2pcodistill.data.formats.base import Table
from p2pcodistill.data.labels import ClassFinder
from p2pcodistill.data.left_out import LeftOutRows
from p2pcodistill.data.validation import group_key, key_of
from p2pcodistill.errors import DataError
from p2pcodistill.tasks.table.features import Features

ROW_BITS = 16
_MAX_NUMBER = 1e18
"""Squares of larger ones would leave the range of float32."""
_MAX_REMEMBERED = 100_000


def num_embeddings(features: Features, num_buckets: int) -> int:
    """The rows of the embedding table: those of listed categories and their gaps, then any buckets."""
    has_hashed = not all(features.categories.values())
    return (
        sum(len(values) + 1 for values in features.categories.values() if values) + has_hashed * num_buckets
    )


@dataclass(frozen=True, slots=True)
class LabelledRows:
    """Rows that have a label: the index of its class, or a number. NaN is a gap."""

    numbers_BD: NDArray[np.float32]
    codes_BC: NDArray[np.int32]
    labels_B: NDArray[np.float32]
    groups_B: NDArray[np.uint64]
    """The key of each row's group; empty if none was asked for."""


class Encoder:
    """Every method raises DataError, which names the row and column of a cell that it cannot use, but not the cell."""

    def __init__(self, features: Features, config: TableConfig) -> None:
        self._features, self._config = features, config
        self._classes = ClassFinder(config.classes)
        self._listed: dict[str, dict[str, int]] = {}
        self._first_bucket = 0
        for name, values in features.categories.items():
            if values:
                self._listed[name] = {
                    value: row for row, value in enumerate(("", *values), self._first_bucket)
                }
                self._first_bucket += len(values) + 1
        self._remembered: dict[tuple[str, str], int] = {}

    @property
    def gap_codes(self) -> list[int]:
        """The code of a gap in each column of categories."""
        return [self._pack(name, "") for name in self._features.categories]

    def inputs(self, batch: RowBatch) -> tuple[NDArray[np.float32], NDArray[np.int32]]:
        """(numbers_BD, codes_BC) of the rows."""
        features = self._features
        numbers_BD = np.empty((len(batch.rows), len(features.numbers)), np.float32)
        for place, name in enumerate(features.numbers):
            numbers_BD[:, place] = _numbers(
                batch, name, "if the model is yet to be trained, task.categories can list the column"
            )
        codes_BC = np.empty((len(batch.rows), len(features.categories)), np.int32)
        for place, name in enumerate(features.categories):
            codes_BC[:, place] = self._codes(batch, name)
        return numbers_BD, codes_BC

    def labelled(self, tables: Iterable[Table], group_column: str | None = None) -> Iterator[LabelledRows]:
        """Yield the rows of all `tables` that have a label. The others are left out, and counted in a warning."""
        label_column, left_out, num_kept = self._config.label_column, LeftOutRows(self._config.format), 0
        for table in tables:
            self._features.require_in(table)
            groups = [table.find(group_column, "task.group_column")] if group_column else []
            for batch in row_batches(table, [*self._features.names, label_column, *groups]):
                (numbers_BD, codes_BC), labels_B = self.inputs(batch), self._labels(batch)
                is_kept_B = ~np.isnan(labels_B)
                for place in np.flatnonzero(~is_kept_B).tolist():
                    left_out.add(table, batch.rows[place], label_column)
                num_kept += int(is_kept_B.sum())
                groups_B = _groups(batch, groups[0], is_kept_B) if groups else np.empty(0, np.uint64)
                yield LabelledRows(numbers_BD[is_kept_B], codes_BC[is_kept_B], labels_B[is_kept_B], groups_B)
        left_out.finish(num_kept)

    def _labels(self, batch: RowBatch) -> NDArray[np.float32]:
        column = self._config.label_column
        if not self._config.classes:
            return _numbers(batch, column, "if the labels are classes, list them in task.classes")
        find, table = self._classes.find, batch.table
        found = [
            find(table, cell, row, column) for row, cell in zip(batch.rows, batch.cells(column), strict=True)
        ]
        return np.array(found, np.float32)  # None becomes NaN

    def _codes(self, batch: RowBatch, column: str) -> list[int]:
        codes, remembered = [], self._remembered
        for row, cell in zip(batch.rows, batch.cells(column), strict=True):
            text = cell if isinstance(cell, str) else batch.table.as_written(cell, row, column)
            if (code := remembered.get((column, text))) is None:
                code = self._code(batch.table, text, row, column)
                if len(remembered) < _MAX_REMEMBERED:
                    remembered[column, text] = code
            codes.append(code)
        return codes

    def _code(self, table: Table, text: str, row: int, column: str) -> int:
        category, listed = category_of(text), self._listed.get(column, {})
        if category not in listed and table.is_missing(text):  # a listed category may be called NA
            category = ""
        if listed and category not in listed:
            raise DataError(
                f"{table.place(row)}: the value in {column!r} is not one of task.categories: correct it, or list it "
                "at all sites before training"
            )
        return self._pack(column, category)

    def _pack(self, column: str, category: str) -> int:
        if column in self._listed:
            first = second = self._listed[column][category]
        else:
            halves = divmod(key_of(f"{column}\0{category}"), 1 << 32)
            first, second = (self._first_bucket + half % self._config.num_buckets for half in halves)
        return first << ROW_BITS | second


def _numbers(batch: RowBatch, column: str, other_fix: str) -> NDArray[np.float32]:
    numbers = batch.table.as_numbers(batch.cells(column), batch.rows, column)
    if None in numbers:
        raise DataError(
            f"{batch.table.place(batch.rows[numbers.index(None)])}: the value in {column!r} is no number: correct it, or "
            f"list it in task.format.missing; {other_fix}"
        )
    numbers_B = np.array(numbers, np.float64)
    if (is_huge_B := np.abs(numbers_B) > _MAX_NUMBER).any():
        place = batch.table.place(batch.rows[int(is_huge_B.argmax())])
        raise DataError(
            f"{place}: the number in {column!r} is beyond {_MAX_NUMBER:g}: correct it, or leave the cell empty"
        )
    return numbers_B.astype(np.float32)


def _groups(batch: RowBatch, column: str, is_kept_B: NDArray[np.bool_]) -> NDArray[np.uint64]:
    keys = []
    for row, cell, is_kept in zip(batch.rows, batch.cells(column), is_kept_B.tolist(), strict=True):
        if is_kept:
            if not (text := batch.table.as_text(cell, row, column)):
                raise DataError(
                    f"{batch.table.place(row)} has no {column!r}: fill it in, or remove task.group_column"
                )
            keys.append(group_key(text))
    return np.array(keys, np.uint64)
