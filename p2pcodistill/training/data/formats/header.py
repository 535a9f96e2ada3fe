"""Finds the header of a grid of cells among titles, notes and data."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import islice, zip_longest
from typing import TypeAlias

from p2pcodistill.assembly.config.tasks.table_format import TableFormat, simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import MAX_COLUMNS, Columns, is_short
from p2pcodistill.training.data.values import MISSING, is_number

Record: TypeAlias = tuple[int, list[str]]
"""The number of a row, and all its cells."""

_HEADER_ROWS = 20
"""A header may follow a title and notes, but not later than this."""
_TOP_ROWS, _TOP_CELLS, _TOP_CHARS = 60, 500_000, 1 << 22
_MIN_NUMBERS, _MIN_REPEATS = 3, 3
_UNIT = re.compile(r"\s*[^\d\s<>=+-]")
_RULE = re.compile(r"[-=+:|\s]*")
_MAX_GROUP_ROWS = 2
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
    is_joined: bool = False
    """Whether the names are from several rows, of which `row` is the last."""
    unnamed: tuple[int, ...] = ()
    """See `Table.unnamed`."""
    begins_with_numbers: bool = False
    """Whether the first column has numbers or dates in the first rows."""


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
    number, names, is_joined = top[index][0], _names(top[index][1]), False
    if not format.header_row and (joined := _join(top, first, index, needed)):
        index, names, is_joined = *joined, True
        number = top[index][0]
    below = top[index + 1 :]
    if below and below[0][0] == number + 1 and _is_rule(below[0][1]):
        number, below = number + 1, below[1:]
    unnamed = {
        place + 1
        for _, cells in below
        for place, cell in enumerate(cells)
        if place and cell.strip() and not any(names[place : place + 1])
    }
    return Header(
        number,
        names,
        bool(needed) if is_joined else found is not None,
        num_alike,
        _is_data(names, below),
        _units_row(below),
        is_joined,
        tuple(sorted(unnamed)),
        all(_is_value(cells[0]) for _, cells in below[:_MIN_NUMBERS]),
    )


def _names(cells: Sequence[str]) -> list[str]:
    return [cell.strip().lstrip("\ufeff") for cell in cells]


def _is_rule(cells: Sequence[str]) -> bool:
    """Whether a row is the line that sqlcmd, psql and Markdown draw below the header."""
    return all(map(_RULE.fullmatch, cells)) and any("--" in cell or "==" in cell for cell in cells)


def _join(top: Sequence[Record], first: int, index: int, needed: set[str]) -> tuple[int, list[str]] | None:
    """The last row and the names of a header of several rows, in which groups stand above their columns; None if the row
    `index`, which would be the header otherwise, is not part of one."""
    for start in range(max(0, min(first, index) - 1), index + 1):
        names, last = _names(top[start][1]), start
        while last < min(start + _MAX_GROUP_ROWS, len(top) - 2) and top[last + 1][0] == top[last][0] + 1:
            joined = _below_groups(names, _names(top[last + 1][1]), top[last + 2 :], needed)
            if joined is None:
                break
            names, last = joined, last + 1
        is_same = names == _names(top[index][1]) and last == index
        if last > start and last >= index and not is_same and needed <= {*map(_plain, names)}:
            return last, names
    return None


def _below_groups(
    upper: list[str], lower: list[str], below: Sequence[Record], needed: set[str]
) -> list[str] | None:
    """The names, if `upper` has groups that reach over several columns of `lower`. The group is part of a name that would
    not be unique without it."""
    # pandas repeats a group above each of its columns.
    upper = ["" if place and name == upper[place - 1] else name for place, name in enumerate(upper)]
    pairs = list(zip_longest(upper, lower, fillvalue=""))
    if (
        sum(map(bool, upper)) < 2
        or upper[0].endswith(":")
        or any(map(_is_value, upper))
        or _is_data(lower, below)
    ):
        return None
    is_spanned = [
        place > 0 and not above and bool(name) and bool(pairs[place - 1][1])
        for place, (above, name) in enumerate(pairs)
    ]
    is_above_values = any(
        name and all(place < len(row) and _is_value(row[place]) for _, row in below[:_MIN_NUMBERS])
        for place, name in enumerate(lower)
    )
    if not any(is_spanned) or not (is_above_values or "" in lower[: _extent(upper)]):
        return None
    # Below a name that is no group, a cell may as well be its unit.
    has_units = bool(needed & {*map(_plain, upper)}) and not needed <= {*map(_plain, lower)}
    counts, names, group = Counter(map(_plain, lower)), [], ""
    for place, (above, name) in enumerate(pairs):
        group = above or group
        if not name or (above and has_units and not any(is_spanned[place + 1 : place + 2])):
            names.append(above)
        else:
            names.append(f"{group} {name}".strip() if counts[_plain(name)] > 1 else name)
    return names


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
    are_notes = all(_extent(row) < _extent(cells) or any(map(_is_value, row)) for row in above)
    return follows_gap or are_notes or _heads_columns(cells, top[found + 1 :])


def _heads_columns(cells: Sequence[str], below: Sequence[Record]) -> bool:
    """Whether most `cells` are unlike what is `below` them: words above numbers, or above a few other words that repeat."""
    names = {place: cell for place, cell in enumerate(cells) if _is_filled(cell)}
    num_unlike = 0
    for place, name in names.items():
        column = [cell for _, row in below for cell in row[place : place + 1] if _is_filled(cell)]
        has_numbers = len(column) >= _MIN_NUMBERS and all(map(_is_value, column[:_MIN_NUMBERS]))
        repeats = len(column) >= _MIN_REPEATS * len({*column}) > 0
        num_unlike += (has_numbers or repeats) and name not in column
    return len(names) > 1 and 2 * num_unlike > len(names)


def _is_filled(cell: str) -> bool:
    return bool(cell.strip()) and cell.strip() not in MISSING


def _is_value(cell: str) -> bool:
    return is_number(cell) or bool(_DATE.match(cell))


def _is_data(cells: Sequence[str], below: Sequence[Record]) -> bool:
    """Whether a row has a number, a date, a sentence, or a value that is further down in its column, too."""
    return any(_is_value(cell) or not is_short(cell) for cell in cells) or any(
        cell and cell == other
        for _, row in islice(below, _TOP_ROWS)
        for cell, other in zip(cells, row, strict=False)
    )
