"""What tables of all formats have in common: named columns, numbered rows, and the meaning of their values."""

from __future__ import annotations

import datetime
import math
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from decimal import Decimal
from functools import cached_property
from itertools import islice
from typing import Any, TypeAlias

from p2pcodistill.config.table_format import TableFormat
from p2pcodistill.data.columns import ColumnNames, listed
from p2pcodistill.data.values import MISSING, decimal_mark_of, parse_number
from p2pcodistill.errors import DataError, escaped

Rows: TypeAlias = Generator[tuple[int, list[Any]], None, None]
"""The number of each row, and its values."""

MAX_ROW_CHARS = 16 << 20
SAMPLE_ROWS = 1000
"""So many rows at the top show how a table was written."""
_MAX_SAMPLE_CELLS = 100_000


class Table(ABC):
    """A table with named columns. It keeps no file open between two passes over its rows.

    Every method raises DataError, which names the file, the row or column, and the fix.
    """

    _row_word = "row"
    _columns: ColumnNames

    def __init__(self, source: object, format: TableFormat) -> None:
        self.source, self.format = source, format
        self._missing = frozenset(("", *(MISSING if format.missing is None else format.missing)))

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the columns, as the table spells them. Columns without one, such as an index, are left out."""
        return tuple(filter(None, self._columns.names))

    def has(self, name: str) -> bool:
        """Whether there is such a column, whatever its case and spaces."""
        return name in self._columns

    def find(self, name: str, key: str = "") -> str:
        """The table's own spelling of a column that it must have. `key` is the setting that names it, for the message."""
        index = self._columns.index(name, self.source) if self.has(name) else None
        if index is None:
            raise DataError(f"{self.source} has no column {name!r}: {self._instead_of(name, key)}")
        return self._columns.names[index]

    def rows(self, columns: Sequence[str] | None = None) -> Rows:
        """Yield the number of each row that is not blank, as a spreadsheet counts it, and its values in `columns` (by
        default `names`).

        Values are as the file has them: texts in CSV; also None, numbers, dates, bytes, lists and dicts in other formats.
        """
        return self._rows([self.find(name) for name in (self.names if columns is None else columns)])

    def place(self, row: int) -> str:
        """Where a row is, for messages: `notes.csv, row 7`."""
        return escaped(f"{self.source}, {self._row_word} {row}")

    def is_missing(self, value: Any) -> bool:
        """Whether a value is empty, NaN, or a text that stands for a missing value."""
        if isinstance(value, str):
            return value.strip() in self._missing
        if isinstance(value, int | float | Decimal) and not isinstance(value, bool):
            return value != value or (self.format.missing is not None and _spelt(value) in self._missing)
        return value is None

    def as_text(self, value: Any, row: int, column: str) -> str:
        """A value as text with `\\n` at line ends; "" if it is missing. Lists and dicts are refused."""
        text = self.as_written(value, row, column)
        if text.strip() in self._missing:
            return ""
        return text.replace("\r\n", "\n") if "\r" in text else text

    def as_written(self, value: Any, row: int, column: str) -> str:
        """A value as it would stand in a CSV file, even if it stands for a missing one. Lists and dicts are refused."""
        match value:
            case str():
                return value
            case None:
                return ""
            case bool():
                return str(value).lower()
            case int() | float() | Decimal():
                return "" if value != value else _spelt(value)
            case datetime.date() | datetime.time():
                return str(value).removesuffix(" 00:00:00")
            case bytes():
                try:
                    return value.decode()
                except UnicodeDecodeError:
                    raise DataError(
                        f"{self.place(row)}: {column!r} has bytes that are not UTF-8: write the column again as text"
                    ) from None
        raise DataError(f"{self.place(row)}: the column {column!r} does not hold text: name one that does")

    def as_number(self, value: Any, row: int, column: str) -> float | None:
        """A value as a number, which may be infinite; NaN if it is missing, and None if it is no number."""
        if not isinstance(value, str):
            if self.is_missing(value):
                return math.nan
            try:
                return float(value) if isinstance(value, int | float | Decimal) else None
            except OverflowError:
                return math.inf if value > 0 else -math.inf
        if value.strip() in self._missing:
            return math.nan
        if self._decimal != "," and "_" not in value:
            try:
                return float(value)
            except ValueError:
                pass
        point, comma = parse_number(value, "."), parse_number(value, ",")
        if point is None or comma is None or point == comma:
            return comma if point is None else point
        if self._decimal is None:
            raise DataError(
                f"{self.place(row)}: the comma of a number in {column!r} may set apart thousands or decimals: set "
                'task.format.decimal to "." or ","'
            )
        return comma if self._decimal == "," else point

    def as_numbers(self, values: Sequence[Any], rows: Sequence[int], column: str) -> list[float | None]:
        """`as_number` for many values of a column. Plain ones take a fraction of the time."""
        if self.format.missing is None and self._decimal != ",":
            with suppress(TypeError, ValueError):
                if "_" not in "".join(values):
                    return [float(value) if value else math.nan for value in values]
        return [self.as_number(value, row, column) for value, row in zip(values, rows, strict=True)]

    def guesses(self, columns: Sequence[str]) -> Iterator[str]:
        """Each way in which some rows have changed how `columns` are read in others, and how to settle it."""
        return iter(())

    @property
    def has_guessed_decimal_comma(self) -> bool:
        """Whether 1.234 counts as 1234 because of other rows."""
        return self.format.decimal is None and self._decimal == ","

    @cached_property
    def _decimal(self) -> str | None:
        if self.format.decimal is not None:
            return self.format.decimal
        names = [name for name in self._columns.names if len(self._columns.spellings(name)) == 1]
        with closing(self._rows(names)) as rows:
            cells = (cell for _, values in islice(rows, SAMPLE_ROWS) for cell in values)
            return decimal_mark_of(islice(cells, _MAX_SAMPLE_CELLS))

    def _instead_of(self, name: str, key: str) -> str:
        """What to do about a column that is not there."""
        fix = f"set {key} to one of its columns" if key else "add it, or rename one of its columns"
        return f"{fix} ({listed(self.names, like=name)})"

    @abstractmethod
    def _rows(self, names: Sequence[str]) -> Rows:
        """Like `rows`, for names as the table spells them."""


def _spelt(number: float | Decimal) -> str:
    """A column of whole numbers becomes one of floats if a value is missing, so 1.0 is spelt 1."""
    is_whole = isinstance(number, int) or (math.isfinite(number) and number == int(number))
    return str(int(number) if is_whole else number)


def too_long(place: str) -> DataError:
    """The refusal of a row that is past the limit."""
    return DataError(
        f"{place} has more than {MAX_ROW_CHARS >> 20} million characters, the limit of a row: split it, or remove it"
    )


def needs_library(source: object, library: str) -> DataError:
    """The refusal of a format whose optional library is not installed."""
    return DataError(
        f"{source} needs the {library} library: pip install '.[tables]' in the clone of p2pcodistill"
    )
