"""Tables that are a grid of cells, as CSV files and sheets are: finds the header among titles, notes and data."""

from __future__ import annotations

import logging
import re
from abc import abstractmethod
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import Any, TypeAlias

from p2pcodistill.config.table_format import TableFormat, simplified
from p2pcodistill.data.columns import MAX_COLUMNS, ColumnNames, Columns, is_short
from p2pcodistill.data.formats.base import Rows, Table
from p2pcodistill.data.values import MISSING, is_number
from p2pcodistill.errors import DataError

Record: TypeAlias = tuple[int, list[str]]
"""The number of a row, and all its cells."""

_HEADER_ROWS = 20
"""A header may follow a title and notes, but not later than this."""
_TOP_ROWS, _TOP_CELLS, _TOP_CHARS = 60, 500_000, 1 << 22
_MIN_NUMBERS = 3
_UNIT = re.compile(r"\s*[^\d\s<>=+-]")
_TOTALS = frozenset(("total", "totals", "grand total", "sum", "summe", "gesamt", "average", "mean"))
_logger = logging.getLogger("p2pcodistill")
_DATE = re.compile(r"\d{1,4}[-./]\d{1,2}[-./]\d{1,4}\b")


@dataclass(frozen=True, slots=True)
class Header:
    """A row that may be the header; row 0 if the names are not from the file."""

    row: int
    names: list[str]
    has_wanted: bool
    """Whether it has all wanted columns, of which there are some."""
    num_alike: int
    """How many rows at the top have the usual number of cells; 0 if these do not look like columns."""
    is_data: bool
    """Whether it looks like data, which messages do not show."""
    units_row: int | None = None
    """The row below it, if that has the units of the columns."""


def top_of(records: Iterable[Record], format: TableFormat) -> list[Record]:
    """The first rows that are not blank, from `header_row` if it is set: enough to find the header."""
    top: list[Record] = []
    num_cells = num_chars = 0
    for number, cells in records:
        if number >= (format.header_row or 0) and any(map(str.strip, cells)):
            top.append((number, cells))
            num_cells, num_chars = num_cells + len(cells), num_chars + sum(map(len, cells))
            if len(top) == _TOP_ROWS or num_cells > _TOP_CELLS or num_chars > _TOP_CHARS:
                break
    return top


def find_header(top: Sequence[Record], wanted: Columns, format: TableFormat, source: object) -> Header:
    """The header among the `top` rows, of which there are some: the first row with all `wanted` columns unless that is data,
    or else the first that is as wide as the table."""
    if max(len(cells) for _, cells in top) > MAX_COLUMNS:
        raise DataError(f"{source} has more than {MAX_COLUMNS:,} columns, which is the limit: remove some")
    [(width, num_alike)] = Counter(len(cells) for _, cells in top).most_common(1)
    if width == 1 or 2 * num_alike <= len(top):
        num_alike = 0
    if format.columns:
        names = [name.strip() for name in format.columns]
        return Header(format.header_row or 0, names, width == len(names), num_alike, is_data=False)
    needed = {simplified(name) for name in wanted.values()}
    candidates = top[: 1 if format.header_row else _HEADER_ROWS]
    [(extent, _)] = Counter(_extent(cells) for _, cells in top).most_common(1)
    first = 0
    if num_alike:
        first = next((i for i, (_, cells) in enumerate(candidates) if _is_full(cells, extent)), 0)
    with_wanted = (i for i, (_, cells) in enumerate(candidates) if needed and needed <= {*map(_plain, cells)})
    found = next(with_wanted, None)
    # One word such as "text" may well be a value. Several that are all wanted are not.
    if found is not None and found > first and len(needed) == 1 and not _follows_notes(top, first, found):
        found = None
    index = first if found is None else found
    number, cells = top[index]
    names = [cell.strip().lstrip("\ufeff") for cell in cells]
    below = top[index + 1 :]
    return Header(number, names, found is not None, num_alike, _is_data(names, below), _units_row(below))


def rows_with(top: Sequence[Record], wanted: Columns) -> list[int]:
    """The numbers of the `top` rows that could be the header, whatever the other rows are like."""
    needed = {simplified(name) for name in wanted.values()}
    return [number for number, cells in top[:_HEADER_ROWS] if needed <= {*map(_plain, cells)}]


def _units_row(below: Sequence[Record]) -> int | None:
    """The number of the first row if it has no number or date, but words above the columns of numbers and gaps beside."""
    if len(below) <= _MIN_NUMBERS or any(map(_is_value, below[0][1])):
        return None
    if {cell.strip() for cell in below[0][1]} <= {"", "-"}:
        return below[0][0]
    (number, cells), rest = below[0], [row for _, row in below[1:]]
    num_units = sum(
        bool(_UNIT.match(cell))
        and cell.strip() not in MISSING
        and all(index < len(row) and is_number(row[index]) for row in rest[:_MIN_NUMBERS])
        for index, cell in enumerate(cells)
    )
    return number if num_units > (1 if all(cells) else 0) and all(map(is_short, cells)) else None


def _plain(cell: str) -> str:
    return simplified(cell.lstrip("\ufeff")) if len(cell) < 1000 else ""


def _extent(cells: Sequence[str]) -> int:
    """The number of cells up to the last that is filled."""
    return next((index for index in range(len(cells), 0, -1) if cells[index - 1].strip()), 0)


def _is_full(cells: Sequence[str], extent: int) -> bool:
    """Whether a row reaches across the table, as a title or a comment does not."""
    is_note = cells[0].startswith("# ") or cells[0].rstrip().endswith(":")
    return not is_note and _extent(cells) >= extent and sum(map(bool, cells)) >= min(extent, 2)


def _follows_notes(top: Sequence[Record], first: int, found: int) -> bool:
    """Whether the row `found` is the header although `first`, which is above it, is as wide as the table."""
    number, cells = top[found]
    if any(map(_is_value, cells)):
        return False
    follows_gap = top[found - 1][0] < number - 1 and all(
        n == number + 1 for n, _ in top[found + 1 : found + 2]
    )
    above = [cells for _, cells in top[first:found]]
    return follows_gap or all(_extent(row) < _extent(cells) or any(map(_is_value, row)) for row in above)


def _is_value(cell: str) -> bool:
    return is_number(cell) or bool(_DATE.match(cell))


def _is_data(cells: Sequence[str], below: Sequence[Record]) -> bool:
    """Whether a row has a number, a date, a sentence, or a value that is further down in its column, too."""
    return any(_is_value(cell) or not is_short(cell) for cell in cells) or any(
        cell and cell == other
        for _, row in islice(below, _TOP_ROWS)
        for cell, other in zip(cells, row, strict=False)
    )


def _is_total(cells: Sequence[Any]) -> bool:
    """Whether a row is a word such as "Total" before numbers and gaps. Before one number, that is a text with its label."""
    word = cells[0]
    if not isinstance(word, str) or len(cells) < 3 or word[:20].lower().rstrip(": ") not in _TOTALS:
        return False
    return all(cell is None or cell == "" or is_number(str(cell)) for cell in cells[1:])


class GridTable(Table):
    """A table whose columns are named by a row of its own, or by `format.columns`."""

    def __init__(self, source: object, format: TableFormat, header: Header) -> None:
        super().__init__(source, format)
        self._header, self._columns = header, ColumnNames(header.names)

    @abstractmethod
    def _whole_rows(self) -> Rows:
        """Yield the rows below the header that are not blank, with a cell for every named column."""

    def _rows(self, names: Sequence[str]) -> Rows:
        place_of = {name: index for index, name in enumerate(self._header.names)}
        places = [place_of[name] for name in names]
        total: tuple[int, list[Any]] | None = None  # held back until it is known to be the last row
        may_have_total = True
        with closing(self._whole_rows()) as rows:
            for number, cells in rows:
                if total is not None:
                    yield total
                    total, may_have_total = None, False
                row = number, [cells[index] for index in places]
                if number == self._header.units_row:
                    _logger.warning("left out: %s, which has units and no numbers", self.place(number))
                elif may_have_total and _is_total(cells):
                    total = row
                else:
                    yield row
        if total is not None:
            _logger.warning("left out: %s, which has totals", self.place(total[0]))

    def guesses(self, columns: Sequence[str]) -> Iterator[str]:
        """See `Table`. This takes a pass over the file."""
        if self._header.units_row is not None:
            yield f"{self.place(self._header.units_row)}, seems to have units: remove it, or move it down if it is data"
        for number, cells in deque(self._whole_rows(), maxlen=1):
            if _is_total(cells):
                yield f"{self.place(number)}, seems to have totals: remove it, or move it up if it is data"

    def _instead_of(self, name: str, key: str) -> str:
        if not self._header.is_data:
            return super()._instead_of(name, key)
        named = f"set {key} to a name in it" if key else "rename a column"
        return (
            f"row {self._header.row} looks like data, so it is not shown: add a header, or name the columns in "
            f"task.format.columns; if that row is the header, {named}; if a later one is, set task.format.header_row"
        )
