"""Splits a text into records of cells, and tells from the first of them how a file is laid out."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.files.encoding import declared_encoding
from p2pcodistill.training.data.columns import Columns
from p2pcodistill.training.data.formats.base import MAX_ROW_CHARS, too_long
from p2pcodistill.training.data.formats.header import Header, Record, find_header, top_of
from p2pcodistill.training.data.formats.text import opened_text
from p2pcodistill.training.data.unpacking import opened

SEPARATORS = (",", ";", "\t", "|")
NAMED_SEPARATOR = re.compile(r'"?sep=(.)"?[;,\t]*(?:\r\n|\r|\n)', re.IGNORECASE)
"""The first line of a file from Excel may say what follows."""
_ESCAPED = re.compile(r'\\(["\\])')
_QUOTED_NAMES = re.compile(r'"[^"]+"(?: "[^"]+")+')
_Layout: TypeAlias = tuple[Header, str, list[Record]]
"""A header, the separator with which it was found, and the first rows."""
_SAMPLE_BYTES, _HEADER_CHARS = 1 << 16, 1024
csv.field_size_limit(max(csv.field_size_limit(), MAX_ROW_CHARS))  # the default refuses texts of 128 kB


class Records:
    """Iterates over the records of a text, blank ones and the header included. After csv.Error, it can go on.

    `number` counts records as a spreadsheet does, and `lines` has the last one as it stands in the file.
    """

    def __init__(self, text: io.TextIOBase, separator: str, quotes: str, *, is_strict: bool = True) -> None:
        self.number = 0
        self.lines: list[str] = []
        self.is_too_long = False
        lines: Iterable[str] = self._read(text)
        if quotes == "backslash":
            lines = (_ESCAPED.sub(lambda found: '""' if found[1] == '"' else "\\", line) for line in lines)
        self._reader = csv.reader(
            lines,
            delimiter=separator,
            quoting=csv.QUOTE_NONE if quotes == "none" else csv.QUOTE_MINIMAL,
            skipinitialspace=True,
            strict=is_strict,
        )

    def _read(self, text: io.TextIOBase) -> Iterator[str]:
        lines, num_chars = self.lines, 0
        line = text.readline(MAX_ROW_CHARS + 1)
        if NAMED_SEPARATOR.match(line):
            line = text.readline(MAX_ROW_CHARS + 1)
        while line:
            num_chars = num_chars + len(line) if lines else len(line)
            lines.append(line)
            if num_chars > MAX_ROW_CHARS:
                self.is_too_long = True
                raise csv.Error
            yield line
            line = text.readline(MAX_ROW_CHARS + 1)

    def skip(self, num_records: int) -> None:
        """Read over the header and what is above it, where quotes may be anywhere."""
        while self.number < num_records:
            with suppress(csv.Error):
                if next(iter(self), None) is None:
                    return

    def __iter__(self) -> Iterator[Record]:
        self.lines.clear()
        self.number += 1
        for cells in self._reader:
            yield self.number, cells
            self.lines.clear()
            self.number += 1


def with_spaces(
    path: Path, format: TableFormat, wanted: Columns, others: Sequence[_Layout]
) -> _Layout | None:
    """The layout with spaces between cells, as R's `write.table` has it, if it fits where no other separator does."""
    if any(header.has_wanted or (not wanted and len(header.names) > 1) for header, _, _ in others):
        return None
    top = top_of_file(path, format, " ")
    header = find_header(top, wanted, format, path) if top else None
    widths = {len(cells) for _, cells in top[1:]}
    if (
        header is None
        or header.row != top[0][0]
        or header.is_data
        or len(header.names) < 2
        or len(widths) != 1
    ):
        return None
    fits = header.has_wanted
    if not wanted:
        with opened_text(path, format.encoding) as text:
            fits = _QUOTED_NAMES.fullmatch(text.readline(MAX_ROW_CHARS).strip()) is not None
    return (header, " ", top) if fits and widths.pop() - len(header.names) in (0, 1) else None


def has_columns(path: Path) -> bool:
    """Whether a file that may as well be prose is a table: below a row of names, its rows have as many cells; or they all
    have the same number of tabs. Raises DataError if it cannot be read."""
    with opened(path) as file:
        head = file.read(_SAMPLE_BYTES)
    mark, encoding = declared_encoding(head)
    text, format = head[len(mark) :].decode(encoding, errors="replace"), TableFormat()
    if _QUOTED_NAMES.fullmatch(text.partition("\n")[0].strip()):
        return True
    for separator in SEPARATORS:
        if separator not in text[:_HEADER_CHARS] or "\0" in text:
            continue
        top = top_of(Records(io.StringIO(text, newline=""), separator, "doubled", is_strict=False), format)
        header = find_header(top, {}, format, path) if len(top) > 1 else None
        if header is None or not header.num_alike or sum(map(bool, header.names)) < 2:
            continue
        cells, *below = (cells for number, cells in top if number >= header.row)
        is_regular = sum(len(row) != len(cells) for row in below[:-1]) <= len(below) // 10
        if separator == "\t":
            is_table = not header.is_data or (len(below) > 3 and all(row[0] for row in below))
        else:  # prose has a space after its commas
            is_table = not header.is_data and separator.join(cells) in text.replace('"', "")
        if is_regular and is_table and below:
            return True
    return False


def top_of_file(path: Path, format: TableFormat, separator: str) -> list[Record]:
    """The first records with this `separator`; see `top_of`. Raises DataError."""
    with opened_text(path, format.encoding) as text:
        records = Records(text, separator, format.quotes or "doubled", is_strict=False)

        def within_limit() -> Iterator[Record]:
            try:
                yield from records
            except csv.Error:
                if len(records.lines) == 1:  # otherwise, a quote is open, perhaps only with this separator
                    raise too_long(f"{path}, row {records.number},") from None

        return top_of(within_limit(), format)


def has_row_names(
    path: Path, format: TableFormat, header: Header, separator: str, top: Sequence[Record]
) -> bool:
    """Whether the first column has no cell in the header, as R's `write.table` leaves it: all names are in quotes, or the
    rows are numbered. With commas, the further cell could be the decimals of a number."""
    if not top or header.row != 1 or any(len(cells) != len(header.names) + 1 for _, cells in top):
        return False
    with opened_text(path, format.encoding) as text:
        first, second = text.readline(MAX_ROW_CHARS), text.readline(MAX_ROW_CHARS)
    names = [cells[0] for _, cells in top]
    is_quoted = first.rstrip("\r\n") == separator.join(f'"{name}"' for name in header.names)
    is_quoted &= second.startswith(f'"{names[0]}"{separator}')
    is_numbered = separator != "," and len(names) > 2 and all(map(str.isdecimal, names))
    return (is_quoted or is_numbered) and len({*names}) == len(top) and any(cells[-1] for _, cells in top)
