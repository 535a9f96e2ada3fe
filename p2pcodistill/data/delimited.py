"""Reads CSV and its relatives: with commas, semicolons, tabs or bars, whatever the file's name says.

The delimiter is the one with which the wanted columns are found. So nothing has to be guessed from texts, which are full of
commas.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from p2pcodistill.data.columns import Columns, Row, find_columns
from p2pcodistill.errors import DataError

_DELIMITERS = (",", ";", "\t", "|")
_NO_DELIMITER = "\x1f"
"""Occurs in no text: for tables with a single column, whose texts need no quotes."""
_NAMED_DELIMITER = re.compile(r'"?sep=(.)"?[;,\t]*(?:\r\n|\r|\n)', re.IGNORECASE)
"""The first line of a file from Excel may say what follows."""
_HEADER_ROWS, _HEADER_CHARS = 20, 1 << 16
"""A header may follow a title and notes, but not later than this."""
csv.field_size_limit((1 << 31) - 1)  # the default refuses texts of 128 kB


@dataclass(frozen=True, slots=True)
class _Record:
    line: int
    cells: list[str]
    lines: list[str]
    """The record as it stands in the file."""

    @property
    def is_blank(self) -> bool:
        return not any(map(str.strip, self.cells))


def delimited_rows(text: str, path: Path, columns: Columns) -> Iterator[Row]:
    """Yield the wanted `columns` of each row that is not blank. `path` is the table's name in messages.

    Rows above the header are ignored. Raises DataError if a column is missing, if a row has more cells than the header, and
    for quotes that are not closed.
    """
    named = _NAMED_DELIMITER.match(text)
    delimiter, header = _find_header(text, (named[1],) if named else _DELIMITERS, columns, path)
    found, width = find_columns(header.cells, columns, path), len(header.cells)
    if width == 1:
        delimiter = _NO_DELIMITER
    has_quotes = delimiter != "\t" or _quotes_enclose(text, width)
    try:
        for record in _records(text, delimiter, has_quotes=has_quotes):
            if record.line <= header.line or record.is_blank:
                continue
            place, cells = f"{path}, line {record.line}", record.cells
            if any(map(str.strip, cells[width:])):
                raise DataError(
                    f"{place}, has {len(cells)} cells, but the header has {width}: put texts that contain {delimiter!r} in "
                    "double quotes"
                )
            yield place, [cells[index] if index < len(cells) else "" for index in found]
    except _QuoteError as error:
        raise DataError(
            f'{path}, line {error.line}: {error}: write a quote within a text twice (""), and one at its end'
        ) from None


class _QuoteError(Exception):
    def __init__(self, line: int, why: str) -> None:
        super().__init__(why)
        self.line = line


def _find_header(text: str, delimiters: Sequence[str], columns: Columns, path: Path) -> tuple[str, _Record]:
    """The first row that has all wanted columns, and the delimiter with which it does. Raises DataError if there is none."""
    top = text[:_HEADER_CHARS]
    tables: list[list[_Record]] = []
    found: list[tuple[int, str, _Record]] = []
    for delimiter in delimiters:
        rows = (record for record in _records(top, delimiter, is_strict=False) if not record.is_blank)
        tables.append(list(islice(rows, _HEADER_ROWS)))
        for record in tables[-1]:
            try:
                find_columns(record.cells, columns, path)
            except DataError:
                continue
            found.append((record.line, delimiter, record))
            break
    if found:
        _, delimiter, header = min(found, key=lambda candidate: candidate[0])
        return delimiter, header
    if not any(tables):
        raise DataError(f"{path} is empty: add rows, or remove it from the data")
    _, header = max(map(_guess_header, filter(None, tables)), key=lambda guess: guess[0])
    find_columns(header.cells, columns, path)  # raises, and names the columns that there seem to be
    raise AssertionError("a row without the wanted columns has them")


def _guess_header(rows: Sequence[_Record]) -> tuple[int, _Record]:
    """How many rows have the usual number of cells, or 0 if these do not look like columns; and the first such row.

    It is shown in a message, where a text that is split at its commas would not help, and may be private.
    """
    [(width, num_rows)] = Counter(len(row.cells) for row in rows).most_common(1)
    if width == 1 or 2 * num_rows <= len(rows):
        return 0, rows[0]
    return num_rows, next(row for row in rows if len(row.cells) == width)


def _records(
    text: str, delimiter: str, *, has_quotes: bool = True, is_strict: bool = True
) -> Iterator[_Record]:
    """Yield the records of a table, blank ones and the header included. Raises _QuoteError if `is_strict`."""
    named = _NAMED_DELIMITER.match(text)
    lines: list[str] = []

    def read() -> Iterator[str]:
        for line in io.StringIO(text[named.end() :] if named else text, newline=""):
            lines.append(line)
            yield line

    reader = csv.reader(
        read(),
        delimiter=delimiter,
        quoting=csv.QUOTE_MINIMAL if has_quotes else csv.QUOTE_NONE,
        skipinitialspace=True,
        strict=is_strict,
    )
    start = 2 if named else 1
    while True:
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            is_open = "end of data" in str(error)
            why = "a quote is opened and never closed" if is_open else "text follows a closing quote"
            raise _QuoteError(start, why) from None
        yield _Record(start, cells, list(lines))
        start += len(lines)
        lines.clear()


def _quotes_enclose(text: str, width: int) -> bool:
    """Whether the quotes in a table with tabs enclose texts, as those from spreadsheets do, or are a part of them."""
    if '"' not in text:
        return True
    try:
        return not any(
            len(record.lines) > 1 and all(line.count("\t") >= width - 1 for line in record.lines)
            for record in _records(text, "\t")
        )
    except _QuoteError:
        return False
