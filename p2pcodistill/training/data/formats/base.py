"""What tables of all formats have in common: named columns, numbered rows, and the meaning of their values."""

from __future__ import annotations

import datetime
import importlib
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Generator, Iterator, Sequence, Sized
from contextlib import closing, suppress
from decimal import Decimal
from functools import cached_property
from itertools import islice
from typing import Any, TypeAlias

from p2pcodistill.assembly.config.tasks.table_format import TableFormat, simplified
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import DataError, escaped, install_command
from p2pcodistill.training.data.columns import ColumnNames, listed
from p2pcodistill.training.data.formats.blocks import Block
from p2pcodistill.training.data.recoding import Recoding
from p2pcodistill.training.data.values import (
    MISSING,
    LabelledValue,
    answer_of,
    decimal_mark_of,
    parse_number,
    spelling_of,
    spelt,
)

Rows: TypeAlias = Generator[tuple[int, list[Any]]]
"""The number of each row, and its values."""

MAX_ROW_CHARS = 16 << 20
SAMPLE_ROWS = 1000
"""So many rows at the top show how a table was written."""
_MAX_SAMPLE_CELLS = 100_000
_THOUSANDS_OR_DECIMALS = re.compile(r"\s*[+-]?[1-9]\d{0,2}\.\d{3}\s*")
_MIN_THOUSANDS = 3


class Table(ABC):
    """A table with named columns. It keeps no file open between two passes over its rows.

    Every method raises DataError, which names the file, the row or column, and the fix.
    """

    _row_word = "row"
    _columns: ColumnNames
    _factors: Container[str] = ()
    _suggests_decimal_comma = False
    is_quiet = False
    """Set this for a look at a table that is read again later, so that nothing is noted twice."""

    def __init__(self, source: object, format: TableFormat) -> None:
        self.source, self.format = source, format
        self._missing = frozenset(("", *(MISSING if format.missing is None else format.missing)))
        self.missing_numbers = frozenset(
            number
            for text in format.missing or ()
            if (number := parse_number(text, format.decimal or ".")) is not None
        )
        """The numbers among `format.missing`, which are gaps however they are spelt."""
        values = {simplified(name): given for name, given in format.values.items()}
        units = {simplified(name): given for name, given in format.units.items()}
        self._recodings = {
            name: Recoding(name, values.get(name, {}), units.get(name)) for name in (*values, *units)
        }
        self._noted: set[str] = set()

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the columns, as the table spells them. Columns without one, such as an index, are left out."""
        return tuple(filter(None, self._columns.names))

    @property
    def unnamed(self) -> tuple[int, ...]:
        """The numbers of the columns that have values but no name, apart from the first, which is an index."""
        return ()

    def has(self, name: str) -> bool:
        """Whether there is such a column, whatever its case and spaces."""
        return name in self._columns

    def find(self, name: str, key: str = "") -> str:
        """The table's own spelling of a column that it must have. `key` is the setting that names it, for the message."""
        index = self._columns.index(name, self.source) if self.has(name) else None
        if index is None:
            raise DataError(f"{self.source} has no column {name!r}: {self._instead_of(name, key)}")
        return self._columns.names[index]

    def is_factor(self, column: str) -> bool:
        """Whether the file declares `column` as categories, as R's factors and pandas' categoricals do, and `format` gives
        its cells no other values."""
        return simplified(column) not in self._recodings and self._is_factor(self.find(column))

    def levels(self, column: str) -> list[str]:
        """The categories that the file declares for `column`, in their order and as `rows` has them: the levels of a
        factor, or the labels of values by their codes."""
        recode = self.recoder(column) or (lambda value, _: value)
        values = []
        for level in self._levels(self.find(column)):
            with suppress(DataError):  # a level that no row has may not fit `format`
                values.append(self.as_written(recode(level, 0), 0, column))
        return [text for text in dict.fromkeys(values) if not self.is_missing(text)]

    def _is_factor(self, name: str) -> bool:
        return name in self._factors

    def _levels(self, name: str) -> Sequence[Any]:
        return ()

    def rows(self, columns: Sequence[str] | None = None) -> Rows:
        """Yield the number of each row that is not blank, as a spreadsheet counts it, and its values in `columns` (by
        default `names`).

        Values are as the file has them, unless `format.values` or `format.units` replace them: texts in CSV; also None,
        numbers, dates, bytes, lists and dicts in other formats.
        """
        names = self.names if columns is None else columns
        rows = self.saved_rows(names)
        recoders = [(place, recode) for place, name in enumerate(names) if (recode := self.recoder(name))]
        return _recoded(rows, recoders) if recoders else rows

    def saved_rows(self, columns: Sequence[str], after: int = 0) -> Rows:
        """Like `rows`, but nothing is replaced. To go on `after` one of its `blocks`, give the last row of that."""
        assert not after, "only tables that have blocks can go on after one"
        return self._rows([self.find(name) for name in columns])

    def blocks(self, numbers: Sequence[str], texts: Sequence[str]) -> Generator[Block]:
        """Yield the first rows by columns, as far as that is faster and gives the same as `saved_rows`, which has the rest.

        `numbers` are wanted as `as_number` reads them, but may come as `texts`. It raises nothing for what is in the rows.
        """
        yield from ()

    def recoder(self, column: str) -> Callable[[Any, int], Any] | None:
        """What makes a value of `rows` from one of `saved_rows` and its row; None if nothing changes in this column."""
        if not self._recodings or (recoding := self._recodings.get(simplified(column))) is None:
            return None

        def recode(value: Any, row: int) -> Any:
            try:
                return recoding.apply(value)
            except DataError as error:
                raise DataError(f"{self.place(row)}: {error}") from None

        return recode

    def note(self, message: str) -> None:
        """Log a warning about how the table is read, once."""
        if not self.is_quiet and message not in self._noted:
            self._noted.add(message)
            warn(message)

    def place(self, row: int) -> str:
        """Where a row is, for messages: `notes.csv, row 7`."""
        return escaped(f"{self.source}, {self._row_word} {row}")

    def is_missing(self, value: Any) -> bool:
        """Whether a value is empty, NaN, or a text that stands for a missing value."""
        if isinstance(value, LabelledValue) and self.is_missing(value.code):
            return True
        if isinstance(value, str):
            return value.strip() in self._missing or bool(
                self.missing_numbers and "." in value and parse_number(value, ".") in self.missing_numbers
            )
        if isinstance(value, int | float | Decimal) and not isinstance(value, bool):
            return value != value or value in self.missing_numbers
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
                return "" if value != value else spelt(value)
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
        """A value as a number, which may be infinite; NaN if it is missing, and None if it is no number. In a column that
        has nothing else, yes is 1 and no is 0."""
        if isinstance(value, LabelledValue):
            value = None if self.is_missing(value) else value.code
        if not isinstance(value, str):
            if self.is_missing(value):
                return math.nan
            try:
                return float(value) if isinstance(value, int | float | Decimal) else None
            except OverflowError:
                return math.inf if value > 0 else -math.inf
        if value.strip() in self._missing:
            return math.nan
        number = self._parsed(value, row, column)
        if number is None:
            answer = answer_of(simplified(value))
            return float(answer) if answer is not None and simplified(column) in self._questions else None
        return math.nan if number in self.missing_numbers else number

    def _parsed(self, value: str, row: int, column: str) -> float | None:
        if self._has_open_points(column) and _THOUSANDS_OR_DECIMALS.fullmatch(value):
            fix = 'set task.format.decimal to "," or "."'
            if self._open_points[simplified(column)]:
                raise DataError(
                    f"{self.place(row)}: the point of a number in {column!r} may set apart thousands or decimals: {fix}"
                )
            self.note(
                f"{escaped(str(self.source))}: the points in {simplified(column)!r} are read as decimal marks, but may "
                f"set apart thousands: {fix}"
            )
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
        types = {*map(type, values)}
        if self.format.missing is None and types <= {float, int, type(None)}:
            with suppress(OverflowError):
                return [math.nan if value is None else float(value) for value in values]
        if self.format.missing is None and types == {str} and self._decimal != ",":
            with suppress(ValueError):
                if "_" not in "".join(values) and not self._has_open_points(column):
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
        return self.format.decimal or decimal_mark_of(
            cell for cells in self._sample.values() for cell in cells
        )

    def _has_open_points(self, column: str) -> bool:
        return bool(self._open_points) and simplified(column) in self._open_points

    @cached_property
    def _open_points(self) -> dict[str, bool]:
        """The columns in which 1.234 may well be 1234: they do not show their decimal mark, and either they also have
        numbers such as 987, or no column shows it and the separator is that of countries with a decimal comma. Each
        with whether it has such numbers, which decimals of a fixed length would not be beside."""
        if self.format.decimal is not None or self._decimal == ",":
            return {}
        is_suggested = self._suggests_decimal_comma and self._decimal is None
        return {
            simplified(name): _has_hundreds(cells)
            for name, cells in self._sample.items()
            if (is_suggested or _seem_thousands(cells)) and decimal_mark_of(cells) != "."
        }

    @cached_property
    def _questions(self) -> set[str]:
        """The columns that begin with nothing but yes, no, 1, 0 and gaps. Among other numbers, yes is not 1."""
        return {
            simplified(name)
            for name, cells in self._sample.items()
            if all(
                self.is_missing(cell) or answer_of(spelling_of(str(cell)), is_asked=True) is not None
                for cell in cells
            )
        }

    @cached_property
    def _sample(self) -> dict[str, list[Any]]:
        """The first rows by column, without long cells."""
        names = [name for name in self._columns.names if len(self._columns.spellings(name)) == 1]
        num_rows = max(1, min(SAMPLE_ROWS, _MAX_SAMPLE_CELLS // max(1, len(names))))
        with closing(self._rows(names)) as rows:
            columns = zip(*(values for _, values in islice(rows, num_rows)), strict=True)
        return {
            name: [cell for cell in cells if not isinstance(cell, Sized) or len(cell) < 100]
            for name, cells in zip(names, columns, strict=False)
        }

    def _instead_of(self, name: str, key: str) -> str:
        """What to do about a column that is not there."""
        fix = f"set {key} to one of its columns" if key else "add it, or rename one of its columns"
        return f"{fix} ({listed(self.names, like=name)})"

    @abstractmethod
    def _rows(self, names: Sequence[str]) -> Rows:
        """Like `rows`, for names as the table spells them."""


def _recoded(rows: Rows, recoders: Sequence[tuple[int, Callable[[Any, int], Any]]]) -> Rows:
    with closing(rows):
        for row, values in rows:
            for place, recode in recoders:
                values[place] = recode(values[place], row)
            yield row, values


def _seem_thousands(values: Sequence[Any]) -> bool:
    pointed = (isinstance(value, str) and _THOUSANDS_OR_DECIMALS.fullmatch(value) for value in values)
    return _has_hundreds(values) and sum(map(bool, pointed)) >= _MIN_THOUSANDS


def _has_hundreds(values: Sequence[Any]) -> bool:
    return any(isinstance(value, str) and len(value) == 3 and value.isdecimal() for value in values)


def too_long(place: str) -> DataError:
    """The refusal of a row that is past the limit."""
    return DataError(
        f"{place} has more than {MAX_ROW_CHARS >> 20} million characters, the limit of a row: split it, or remove it"
    )


def library_for(source: object, name: str, extra: str = "tables") -> Any:
    """Import the module `name` of the optional library that a format needs. Raises DataError if it is not installed."""
    try:
        return importlib.import_module(name)
    except ImportError:
        raise DataError(
            f"{source} needs the {name.partition('.')[0]} library: {install_command(extra)}"
        ) from None
