"""Reads CSV and its relatives: with commas, semicolons, tabs or bars, whatever the file's name says.

The separator is the one with which the wanted columns are found. So nothing has to be guessed from texts, which are full of
commas. A cell is read whole, or its row is refused.
"""

from __future__ import annotations

import csv
import re
from collections import Counter, deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import islice
from pathlib import Path

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError, escaped
from p2pcodistill.training.data.columns import Columns
from p2pcodistill.training.data.formats.base import Rows, too_long
from p2pcodistill.training.data.formats.blocks import Block, FileLayout, read_blocks
from p2pcodistill.training.data.formats.grid import TOTALS, GridTable
from p2pcodistill.training.data.formats.header import Header, Record, find_header, rows_with
from p2pcodistill.training.data.formats.records import (
    NAMED_SEPARATOR,
    SEPARATORS,
    Records,
    has_row_names,
    top_of_file,
    with_spaces,
)
from p2pcodistill.training.data.formats.text import PIECE_CHARS, is_western, opened_text

_NO_SEPARATOR = "\x1f"
"""Occurs in no text: for tables with a single column, whose texts need no quotes."""
_DOUBLED = re.compile(r'(?:^|\t)"[^"\t]*+(?:""[^"\t]*+)++"(?:\t|\r?$)')
"""A cell in quotes with doubled ones in it, which is no accident."""
_DIGITS = re.compile(r"\d+")
_MAX_SHAPE_CHARS = 40
_MIN_BLOCK_BYTES = 1 << 18
"""A smaller file is read before pyarrow is imported."""


def open_delimited(path: Path, format: TableFormat, wanted: Columns) -> DelimitedTable:
    """Find the separator and the header. Raises DataError."""
    is_encoding_guessed = format.encoding is None and is_western(path)
    if is_encoding_guessed:
        format = format.model_copy(update={"encoding": "cp1252"})
    with opened_text(path, format.encoding) as text:
        named = NAMED_SEPARATOR.match(text.readline(100))
    given = format.separator or (named and named[1])
    layouts = []
    for separator in (given,) if given else SEPARATORS:
        if top := top_of_file(path, format, separator):
            layouts.append((find_header(top, wanted, format, path), separator, top))
    if (
        layouts
        and not given
        and not format.columns
        and (spaced := with_spaces(path, format, wanted, layouts))
    ):
        layouts = [spaced]
    if not layouts and format.header_row:
        raise DataError(f"{path} has no row {format.header_row}: correct task.format.header_row")
    if not layouts:
        raise DataError(f"{path} is empty: add rows, or remove it from the data")
    header, separator, top = max(layouts, key=lambda layout: (layout[0].num_alike, len(layout[0].names) > 1))
    # Split at another character than the table's own, a row of data may seem to have the wanted column.
    last_row = header.row if header.num_alike and not header.is_data and len(wanted) == 1 else float("inf")
    found = [
        each for each in layouts if each[0].has_wanted and (each[0] is header or each[0].row <= last_row)
    ]
    if found:
        header, separator, top = min(found, key=lambda layout: (layout[0].row, -len(layout[0].names)))
    elif format.columns and len(format.columns) > 1 and len(top[0][1]) != len(format.columns):
        raise DataError(
            f"{path} has {len(top[0][1])} column(s), but task.format.columns names {len(format.columns)}: name each"
        )
    if format.columns and not header.row and [cell.strip() for cell in top[0][1]] == header.names:
        header = replace(header, row=top[0][0])
    below = [row for row in top if row[0] > header.row]
    # The header decides alone if no other separator shows the wanted columns in it, or above it.
    is_guessed = any(
        format.columns or any(number <= header.row for number in rows_with(rows, wanted))
        for _, other, rows in layouts
        if other != separator
    )
    return DelimitedTable(
        path,
        format,
        header,
        separator,
        below,
        is_separator_guessed=is_guessed or (separator == " " and not given),
        is_encoding_guessed=is_encoding_guessed,
    )


class DelimitedTable(GridTable):
    """A file of text with a separator between its cells. `top` are the first rows below the header."""

    def __init__(
        self,
        path: Path,
        format: TableFormat,
        header: Header,
        separator: str,
        top: Sequence[Record],
        *,
        is_separator_guessed: bool,
        is_encoding_guessed: bool,
    ) -> None:
        widths = Counter(len(cells) for _, cells in top)
        self._is_separator_guessed, self._is_encoding_guessed = is_separator_guessed, is_encoding_guessed
        self._suggests_decimal_comma = separator == ";"
        self._has_row_names = has_row_names(path, format, header, separator, top)
        if self._has_row_names:
            header = replace(header, names=["", *header.names], unnamed=())
        super().__init__(path, format, header)
        self._path = path
        self._last_row = 0
        """Known once `blocks` has come to the end."""
        self._separator = separator if len(header.names) > 1 else _NO_SEPARATOR
        self._num_named = max((index for index, name in enumerate(header.names, 1) if name), default=0)
        self._usual_width = max(len(header.names), *(width for width, _ in widths.most_common(1)), 0)
        if widths[len(header.names)]:  # so not every row ends with a further separator
            self._usual_width = len(header.names)
        self._shapes = {
            (index, _shape(cells[index]))
            for _, cells in top
            for index in (0, self._num_named - 1)
            if 0 <= index < len(cells) and cells[index]
        }
        num_shapes = Counter(index for index, _ in self._shapes)
        self._free_columns = {index for index, count in num_shapes.items() if count > max(2, len(top) // 2)}
        """Those of the first and the last column whose cells have little in common."""

    def guesses(self, columns: Sequence[str]) -> Iterator[str]:
        """See `Table`."""
        if self._is_encoding_guessed:
            yield f'only the rows of {self.source} show its encoding: set task.format.encoding = "cp1252"'
        if self._is_separator_guessed:
            shown = "tab" if self._separator == "\t" else self._separator
            yield f'only the rows of {self.source} show its separator: set task.format.separator = "{shown}"'
        if self._has_row_names:
            yield f"the first column of {self.source} seems to have no name in the header: add one"
        if self.format.quotes is None and self._quotes != "doubled":
            yield f'only the rows of {self.source} show how it writes quotes: set task.format.quotes = "{self._quotes}"'
        yield from super().guesses(columns)

    def blocks(self, numbers: Sequence[str], texts: Sequence[str]) -> Generator[Block]:
        """See `Table`."""
        header, separator = self._header, self._separator
        is_plain = separator in SEPARATORS and header.units_row is None
        if not is_plain or self._path.stat().st_size < _MIN_BLOCK_BYTES:
            return
        with suppress(DataError):  # `saved_rows` raises it in its turn
            if self._quotes != "doubled" or self._num_named < len(header.names):
                return
            places = {name: header.names.index(self.find(name)) for name in (*numbers, *texts)}
            shared = {places[name] for name in texts}
            parsed = {
                name: places[name]
                for name in numbers
                if places[name] not in shared and not self.recoder(name) and not self._has_open_points(name)
            }
            others = {name: place for name, place in places.items() if name not in parsed}
            decimal = (self._decimal if parsed else None) or "."
            # With an index, the header begins with an empty cell, and is known by its second.
            first = header.names[0] or f'"{separator}"{header.names[1]}'
            starts = [*TOTALS, first, first.replace('"', "")]
            layout = FileLayout(separator, len(header.names), decimal, self._missing, starts)
            self._note_encoding()
            with opened_text(self._path, self.format.encoding) as text:
                if header.row:
                    Records(text, separator, self._quotes).skip(header.row)
                self._last_row = yield from read_blocks(text, layout, header.row + 1, parsed, others)

    def _note_encoding(self) -> None:
        if self._is_encoding_guessed:
            self.note(
                f"{escaped(str(self.source))} is not UTF-8, and is read as Windows-1252, as Excel writes it in western "
                "Europe and America: if it is from elsewhere, set task.format.encoding"
            )

    def _instead_of(self, name: str, key: str) -> str:
        fix = super()._instead_of(name, key)
        if self._separator != _NO_SEPARATOR or self.format.columns:
            return fix
        return f"{fix}; it has one column, unless task.format.separator names another than , ; | and tab"

    def _whole_rows(self, after: int = 0) -> Rows:
        if after and after == self._last_row:
            return
        self._note_encoding()
        width, header = self._num_named, self._header
        quotes, first_name = self._quotes, header.names[0]
        lone_rows: list[int] = []  # with a single cell: a footer, unless more rows follow
        short = (0, 0)  # the number and the cells of the last row that had too few
        with opened_text(self._path, self.format.encoding) as text:
            records = Records(text, self._separator, quotes)
            records.skip(header.row)
            if after:  # in blocks, each row is a line
                deque(islice(text, after - header.row), maxlen=0)
                records.number = after
            try:
                for number, cells in records:
                    if not cells:
                        continue
                    first = cells[0].strip().lstrip("\ufeff")
                    if not first and not any(map(str.strip, cells)):
                        continue
                    if first == first_name and [cell.strip() for cell in cells[1:]] == header.names[1:]:
                        continue  # files were joined, each with its header
                    if len(records.lines) > 1 and self.format.quotes is None:
                        self._require_one_row(records, cells)
                    if len(cells) == 1 < width:
                        lone_rows.append(number)
                        continue
                    if lone_rows:
                        raise self._broken(lone_rows[0], 1)
                    if len(cells) > width:
                        self._require_no_spill(records, cells)
                    elif len(cells) < width:
                        if short == (number - 1, width + 1 - len(cells)):
                            raise self._broken(*short)
                        short = (number, len(cells))
                        cells += [""] * (width - len(cells))
                    yield number, cells
            except csv.Error as error:
                raise self._badly_quoted(records, error) from None
        if lone_rows:
            self.note(
                f"left out: {len(lone_rows)} row(s) with a single cell at the end, from {self.place(lone_rows[0])}"
            )

    def _badly_quoted(self, records: Records, error: csv.Error) -> DataError:
        place = self.place(records.number)
        if records.is_too_long and len(records.lines) == 1:
            return too_long(f"{place},")
        is_open = records.is_too_long or "end of data" in str(error)
        why = "a quote is opened and never closed" if is_open else "text follows a closing quote"
        return DataError(
            f'{place}: {why}: write a quote within a text twice (""), and one at its end; if no cell is in quotes, set '
            'task.format.quotes = "none"'
        )

    def _broken(self, row: int, num_cells: int) -> DataError:
        return DataError(
            f"{self.place(row)}, has {num_cells} cell(s), but the header has {self._num_named}: put texts with line "
            "breaks in double quotes, or add the cells that are missing"
        )

    def _require_no_spill(self, records: Records, cells: Sequence[str]) -> None:
        """Raise DataError if a text has spilt into further columns, be it that it only pushed an empty cell out."""
        has_pushed = (
            len(cells) > self._usual_width
            and bool(cells[self._num_named - 1])
            and '"' not in records.lines[0]
            and 0 < records.lines[0].rstrip().count(f"{self._separator} ") <= len(cells) - self._usual_width
        )
        if has_pushed or any(map(str.strip, cells[self._num_named :])):
            raise DataError(
                f"{self.place(records.number)}, has {len(cells)} cells, but the header has {self._num_named}: put texts "
                f"that contain {self._separator!r} in double quotes, or name every column"
            )

    def _require_one_row(self, records: Records, cells: Sequence[str]) -> None:
        if self._are_rows(records.lines, cells):
            raise DataError(
                f"{self.place(records.number)}: a quote seems to join {len(records.lines)} rows into one: write a quote "
                'within a text twice (""), or set task.format.quotes to "none", or to "doubled" if it is one row'
            )

    def _are_rows(self, lines: Sequence[str], cells: Sequence[str]) -> bool:
        """Whether each line of one record is a row in itself: it has all cells, and those at its ends are like others in
        their columns, such as ids and labels. Tabs are so rare in texts that less evidence suffices with them."""
        width, has_tabs = self._num_named, self._separator == "\t"
        rows = [line.split(self._separator) for line in lines if line.strip()]
        if len(cells) < width or any(len(row) < width for row in rows):
            return False
        ends = [(index, end) for index, end in ((0, 0), (width - 1, -1)) if not {*"\r\n"} & {*cells[index]}]
        num_alike = sum(
            all(
                (has_tabs and index in self._free_columns)
                or (index, _shape(row[end])) in self._shapes
                or row[end].strip() == cells[index] != ""
                for index, end in ends
            )
            for row in rows
        )
        return bool(ends) and num_alike >= max(2, len(rows) / 2 if has_tabs else len(rows))

    @cached_property
    def _quotes(self) -> str:
        """The first way of writing quotes that fits the file. R and databases put a backslash before them, and files with
        tabs often have no rule."""
        if self.format.quotes is not None:
            return self.format.quotes
        ways = ["backslash"] if self._has('\\"') else []
        if self._separator == "\t" and self._has('"'):
            ways.append("none")
        return next(filter(self._fits, ["doubled", *ways] if ways else []), "doubled")

    def _has(self, part: str) -> bool:
        """Whether one or two characters occur in the file."""
        with opened_text(self._path, self.format.encoding) as text:
            last = ""
            while piece := text.read(PIECE_CHARS):
                if part[0] in last + piece and part in last + piece:  # one character is found much faster
                    return True
                last = piece[-1]
        return False

    def _fits(self, quotes: str) -> bool:
        """Whether these `quotes` leave every row whole, and apart from the others."""
        with opened_text(self._path, self.format.encoding) as text:
            records = Records(text, self._separator, quotes)
            records.skip(self._header.row)
            lines = records.lines
            try:
                return not any(
                    (len(lines) > 1 and self._separator == "\t" and self._are_rows(lines, cells))
                    or (
                        quotes != "none"
                        and '\\"' in lines[0]
                        and any(map(str.strip, cells[self._num_named :]))
                    )
                    or (quotes == "none" and _DOUBLED.search(lines[0]))
                    for _, cells in records
                )
            except csv.Error:
                return False


def _shape(cell: str) -> str:
    """A cell apart from its digits: ids such as P001 and P002 have one shape."""
    return _DIGITS.sub("0", cell[:_MAX_SHAPE_CHARS].strip())
