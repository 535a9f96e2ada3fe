"""Turns the cells of a table into what the model reads.

A category is two rows of one embedding table, packed into an int32. One that is listed has a row of its own, twice. Any
other is hashed to two rows (Weinberger et al. 2009; Serrà and Karatzoglou 2017): so sites agree on them without a word, and
two categories hardly ever share both. A gap is a category, too.

Axes of arrays: N rows, B of a batch, D columns of numbers, C columns of categories.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.errors import DataError, escaped
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.batches import RowBatch, row_batches
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.formats.blocks import Block
from p2pcodistill.training.data.labels import ClassFinder
from p2pcodistill.training.data.validation import group_key, key_of
from p2pcodistill.training.data.values import LabelledValue, split_unit
from p2pcodistill.training.tasks.table.categories import ListedCategories, unlisted_category
from p2pcodistill.training.tasks.table.comparison import ColumnComparison, Trained
from p2pcodistill.training.tasks.table.features import Features
from p2pcodistill.training.tasks.table.screening import LeftOut, Screening
from p2pcodistill.training.tasks.table.sources import follow_up_key

Floats: TypeAlias = NDArray[np.floating[Any]]
"""In float32 for a network, and in float64 for an exact fit."""
ROW_BITS = 16
AMBIGUOUS = "(Ambiguous)"
"""Stands for categories that were hashed to the same code."""
_MAX_NUMBER = 1e18
"""Squares of larger ones would leave the range of float32."""
_MAX_REMEMBERED = 100_000
_MIN_COLUMNS_OF_BLANKS = 3
"""With fewer columns, a row of gaps is an ordinary row."""


def num_embeddings(features: Features, num_buckets: int) -> int:
    """The rows of the embedding table: those of listed categories and their gaps, then any buckets."""
    has_hashed = not all(features.categories.values())
    return (
        sum(len(values) + 1 for values in features.categories.values() if values) + has_hashed * num_buckets
    )


@dataclass(frozen=True, slots=True)
class Rows:
    """Rows that have a label: the index of its class, or a number. NaN is a gap."""

    numbers_ND: Floats
    codes_NC: NDArray[np.int32]
    labels_N: Floats
    times_N: Floats | None
    """The time or the exposure of each row, with a `follow_up_column`."""
    groups_N: NDArray[np.uint64] | None
    """The key of each row's group, if one was asked for."""

    def __len__(self) -> int:
        return len(self.labels_N)

    def take(self, chosen: NDArray[Any]) -> Rows:
        """A copy of the rows with these indices, or of those for which `chosen` is true."""
        times_N = None if self.times_N is None else self.times_N[chosen]
        groups_N = None if self.groups_N is None else self.groups_N[chosen]
        return Rows(self.numbers_ND[chosen], self.codes_NC[chosen], self.labels_N[chosen], times_N, groups_N)


class Encoder:
    """Every method raises DataError, which names the row and column of a cell that it cannot use, but not the cell.

    For a model that is `trained`, it finds categories in the spelling that the model knows, and holds the rows against
    training: call `warn` after the last. With `is_exact`, numbers keep all their digits.
    """

    def __init__(
        self,
        features: Features,
        config: TableConfig,
        trained: Trained | None = None,
        *,
        is_exact: bool = False,
    ) -> None:
        self.dtype: np.dtype[np.floating[Any]] = np.dtype(np.float64 if is_exact else np.float32)
        self.left_out = LeftOut()
        """The rows that the last call of `labelled` has left out."""
        self._features, self._config = features, config
        self._classes = ClassFinder(config.classes)
        self._listed: dict[str, dict[str, int]] = {}
        self._finders: dict[str, ListedCategories] = {}
        self._first_bucket = 0
        for name, values in features.categories.items():
            if values:
                self._listed[name] = {
                    value: row for row, value in enumerate(("", *values), self._first_bucket)
                }
                self._finders[name] = ListedCategories(values)
                self._first_bucket += len(values) + 1
        self._remembered: dict[tuple[str, str], int] = {}
        self.categories: dict[str, dict[int, str]] = {name: {} for name in features.categories}
        """By column and code, the categories that were read, up to a hundred thousand; "" is a gap."""
        self._gap_codes_C = np.array(self.gap_codes, np.int32)
        self._is_counted_M = np.array([not name.startswith("redcap_") for name in features.names], bool)
        """REDCap fills its own columns in every row."""
        self._comparison = None if trained is None else ColumnComparison(features, config, trained)

    @property
    def gap_codes(self) -> list[int]:
        """The code of a gap in each column of categories."""
        return [self._pack(name, "") for name in self._features.categories]

    def inputs(self, batch: RowBatch) -> tuple[Floats, NDArray[np.int32]]:
        """(numbers_BD, codes_BC) of the rows."""
        numbers_BD, codes_BC = self._inputs(batch)
        self._compare(batch.table, numbers_BD, codes_BC, None)
        return numbers_BD, codes_BC

    def is_gap(self, numbers_BD: Floats, codes_BC: NDArray[np.int32]) -> NDArray[np.bool_]:
        """Which cells of the rows are gaps, in the order of the features' names."""
        return np.hstack([np.isnan(numbers_BD), codes_BC == self._gap_codes_C])

    def is_blank(self, numbers_BD: Floats, codes_BC: NDArray[np.int32]) -> NDArray[np.bool_]:
        """Which rows have no value at all, as those of other forms in a REDCap export."""
        return self._is_blank(self.is_gap(numbers_BD, codes_BC))

    def _is_blank(self, is_gap_BM: NDArray[np.bool_]) -> NDArray[np.bool_]:
        is_gap_BM = is_gap_BM[:, self._is_counted_M]
        is_blank_B: NDArray[np.bool_] = np.logical_and(
            is_gap_BM.all(axis=1), is_gap_BM.shape[1] >= _MIN_COLUMNS_OF_BLANKS
        )
        return is_blank_B

    def exposures(self, batch: RowBatch) -> Floats:
        """Those of rows that need no label; NaN is a gap."""
        assert self._config.exposure_column is not None
        exposures_B = _numbers(batch, self._config.exposure_column, "")
        if (exposures_B < 0).any():
            place = batch.table.place(batch.rows[int((exposures_B < 0).argmax())])
            raise DataError(
                f"{place}: the exposure in {self._config.exposure_column!r} is negative: correct it"
            )
        return exposures_B

    def labelled(self, tables: Iterable[Table], group_column: str | None = None) -> Iterator[Rows]:
        """Yield the rows of all `tables` that pass a `Screening`. The others are counted in a warning. Rows with
        impossible labels or times are refused together, after the last."""
        config, sources = self._config, []
        requires_counts = config.chosen_family == "poisson" and self._comparison is None
        screening = Screening(self._features.names, config, requires_counts=requires_counts)
        self.left_out = screening.left_out
        for table in tables:
            self._features.require_in(table)
            sources.append(str(table.source))
            if config.follow_up_column:
                table.find(config.follow_up_column, follow_up_key(config))
            group = table.find(group_column, "task.group_column") if group_column else None
            for rows, part in self._parts(table, group):
                is_gap_BM = self.is_gap(part.numbers_ND, part.codes_NC)
                is_kept_B = screening.keep(
                    table, rows, part.labels_N, part.times_N, is_gap_BM, self._is_blank(is_gap_BM)
                )
                if not is_kept_B.all():
                    if part.groups_N is not None:
                        self.left_out.groups.update(
                            part.groups_N[~is_kept_B & ~np.isnan(part.labels_N)].tolist()
                        )
                    part = part.take(is_kept_B)
                self._compare(table, part.numbers_ND, part.codes_NC, part.labels_N)
                yield part
        screening.finish(escaped(", ".join(sources)))

    def warn(self) -> None:
        """Log in what the rows since the last call were unlike those of training."""
        if self._comparison is not None:
            self._comparison.warn()
        self._remembered.clear()

    def _compare(
        self, table: Table, numbers_BD: Floats, codes_BC: NDArray[np.int32], labels_B: Floats | None
    ) -> None:
        if self._comparison is not None:
            kept_B = ~self.is_blank(numbers_BD, codes_BC)
            labels_B = None if labels_B is None else labels_B[kept_B]
            self._comparison.add(table.source, numbers_BD[kept_B], codes_BC[kept_B], labels_B)

    def _parts(self, table: Table, group: str | None) -> Iterator[tuple[Sequence[int], Rows]]:
        """All rows with their numbers, also those without a label, whose group is 0."""
        features, label, time = self._features, self._config.label_column, self._config.follow_up_column
        texts = [*features.categories, *([label] if self._config.classes else []), *filter(None, [group])]
        numbers = [*features.numbers, *([] if self._config.classes else [label]), *filter(None, [time])]
        done = range(0)
        with closing(table.blocks(numbers, texts)) as blocks:
            for block in blocks:
                try:
                    part = self._of_block(table, block, group)
                except DataError:  # which is raised again below, with its row
                    break
                yield block.rows, part
                done = range(done.start or block.rows.start, block.rows.stop)
        for batch in row_batches(table, [*numbers, *texts], after=done):
            (numbers_BD, codes_BC), labels_B = self._inputs(batch), self._labels(batch)
            groups_B = _groups(batch, group, ~np.isnan(labels_B)) if group else None
            times_B = _numbers(batch, time, "").astype(self.dtype) if time else None
            yield batch.rows, Rows(numbers_BD, codes_BC, labels_B.astype(self.dtype), times_B, groups_B)

    def _of_block(self, table: Table, block: Block, group: str | None) -> Rows:
        """Texts go the way of all others, but each distinct one only once."""

        def column(name: str, encode: Callable[[RowBatch, str], Any]) -> Any:
            if name in block.numbers:
                numbers_B = block.numbers[name]
                if table.missing_numbers:
                    numbers_B = np.where(np.isin(numbers_B, [*table.missing_numbers]), np.nan, numbers_B)
                return _in_range(numbers_B, table, block.rows, name)
            distinct, index_B = block.texts[name]
            batch = RowBatch(table, [block.rows[0]] * len(distinct), {table.find(name): distinct})
            return np.asarray(encode(batch, name))[index_B]

        numbers_BD, codes_BC = self._stacked(len(block.rows), column)
        labels_B = column(self._config.label_column, lambda batch, _: self._labels(batch))
        groups_B = None
        if group:
            keys_B = column(group, lambda batch, name: _groups(batch, name, np.ones(len(batch.rows), bool)))
            groups_B = keys_B * ~np.isnan(labels_B)
        time = self._config.follow_up_column
        times_B = column(time, partial(_numbers, other_fix="")).astype(self.dtype) if time else None
        return Rows(numbers_BD, codes_BC, labels_B.astype(self.dtype), times_B, groups_B)

    def _inputs(self, batch: RowBatch) -> tuple[Floats, NDArray[np.int32]]:
        return self._stacked(len(batch.rows), lambda name, encode: encode(batch, name))

    def _stacked(
        self, num_rows: int, column: Callable[[str, Callable[[RowBatch, str], Any]], Any]
    ) -> tuple[Floats, NDArray[np.int32]]:
        """(numbers_BD, codes_BC), given what applies an encoding to a `column`."""
        features = self._features
        numbers_BD = np.empty((num_rows, len(features.numbers)), self.dtype)
        for place, name in enumerate(features.numbers):
            numbers_BD[:, place] = column(name, _numbers)
        codes_BC = np.empty((num_rows, len(features.categories)), np.int32)
        for place, name in enumerate(features.categories):
            codes_BC[:, place] = column(name, self._codes)
        return numbers_BD, codes_BC

    def _labels(self, batch: RowBatch) -> Floats:
        column = self._config.label_column
        if not self._config.classes:
            return _numbers(batch, column, "if the labels are classes, list them in task.classes")
        find, table = self._classes.find, batch.table
        found = [
            find(table, cell, row, column) for row, cell in zip(batch.rows, batch.cells(column), strict=True)
        ]
        return np.array(found, np.float64)  # None becomes NaN

    def _codes(self, batch: RowBatch, column: str) -> list[int]:
        codes, remembered = [], self._remembered
        for row, cell in zip(batch.rows, batch.cells(column), strict=True):
            text = cell if isinstance(cell, str) else batch.table.as_written(cell, row, column)
            if (code := remembered.get((column, text))) is None:
                category = self.category(batch.table, cell, row, column)
                code = self._pack(column, category)
                if self._comparison is not None:
                    self._comparison.meet(column, category, code)
                if len(remembered) < _MAX_REMEMBERED:
                    remembered[column, text] = code
                names = self.categories[column]
                if len(names) < _MAX_REMEMBERED and names.setdefault(code, category) != category:
                    names[code] = AMBIGUOUS
            codes.append(code)
        return codes

    def category(self, table: Table, cell: Any, row: int, column: str) -> str:
        """The category that a `cell` of `table` stands for in one of the features' columns; "" for a gap."""
        values = (cell, cell.code) if isinstance(cell, LabelledValue) else (cell,)
        texts = [table.as_written(value, row, column) for value in values]
        is_missing = table.is_missing(cell) or table.is_missing(texts[0])
        if column in self._finders:
            found = next(filter(None, map(self._finders[column].find, texts)), None)  # which may be called NA
            if found is None and not is_missing:
                raise DataError(
                    f"{table.place(row)}: the value in {column!r} is not one of task.categories: correct it, map it in "
                    "task.format.values, or list it at all sites before training"
                )
            return found or ""
        if is_missing:
            return ""
        categories = [unlisted_category(text, self._features.spelling) for text in texts]
        if self._comparison is None:
            return categories[0]
        return self._comparison.as_trained(column, categories, partial(self._pack, column))

    def _pack(self, column: str, category: str) -> int:
        if column in self._listed:
            first = second = self._listed[column][category]
        else:
            halves = divmod(key_of(f"{column}\0{category}"), 1 << 32)
            first, second = (self._first_bucket + half % self._config.num_buckets for half in halves)
        return first << ROW_BITS | second


def _numbers(
    batch: RowBatch,
    column: str,
    other_fix: str = "if the model is yet to be trained, task.categories can list the column",
) -> Floats:
    numbers = batch.table.as_numbers(batch.cells(column), batch.rows, column)
    if None in numbers:
        place = numbers.index(None)
        cell = batch.cells(column)[place]
        fix = "map it to a number in task.format.values, or list it in task.format.missing"
        if isinstance(cell, str) and split_unit(cell):
            fix = "or name its unit in task.format.units"
        raise DataError(
            f"{batch.table.place(batch.rows[place])}: the value in {column!r} is no number: correct it, {fix}"
            + (f"; {other_fix}" if other_fix else "")
        )
    return _in_range(np.array(numbers, np.float64), batch.table, batch.rows, column)


def _in_range(numbers_B: NDArray[np.float64], table: Table, rows: Sequence[int], column: str) -> Floats:
    if (is_huge_B := np.abs(numbers_B) > _MAX_NUMBER).any():
        place = table.place(rows[int(is_huge_B.argmax())])
        raise DataError(
            f"{place}: the number in {column!r} is beyond {_MAX_NUMBER:g}: correct it, or leave the cell empty"
        )
    return numbers_B


def _groups(batch: RowBatch, column: str, is_kept_B: NDArray[np.bool_]) -> NDArray[np.uint64]:
    keys = np.zeros(len(batch.rows), np.uint64)
    for place, (row, cell) in enumerate(zip(batch.rows, batch.cells(column), strict=True)):
        if is_kept_B[place]:
            if not (text := batch.table.as_text(cell, row, column)):
                raise DataError(
                    f"{batch.table.place(row)} has no {column!r}: fill it in, or remove task.group_column"
                )
            keys[place] = group_key(text)
    return keys
