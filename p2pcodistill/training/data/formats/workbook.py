"""Reads a sheet of an Excel workbook (`.xlsx`): the values that Excel last computed, not the formulas.

Openpyxl streams the values, but does not tell of merged cells, or of formulas without a value. `marks_of` finds these.
"""

from __future__ import annotations

import re
import warnings
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import TableFormat, simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import Columns, listed
from p2pcodistill.training.data.formats.base import Rows, library_for
from p2pcodistill.training.data.formats.grid import GridTable
from p2pcodistill.training.data.formats.header import Header, find_header, rows_with, top_of
from p2pcodistill.training.data.unpacking import opened_to_seek, require_usual_ratio

_MAX_SHEET_ROWS = 1 << 20
"""Excel's own limit. Past it, a single cell could make us count empty rows for hours."""
_BATCH_ROWS = 256
_PADDED = re.compile("0{2,30}")
"""The format with which a code is shown with its leading zeros."""
_ESCAPED_CONTROL = re.compile("_x(00[01][0-9A-Fa-f])_")
_TAGS = re.compile(rb"[<:](?:f|mergeCell)[\s/>]")
_PIECE_BYTES, _OVERLAP_BYTES = 1 << 20, 16
_MAIN = "{http://schemas.openxmlformats.org/spreadsheetml/2006/main}"


def open_workbook(path: Path, format: TableFormat, wanted: Columns) -> SheetTable:
    """Find the sheet and its header. Raises DataError."""
    with _opened(path) as book:
        sheets = [sheet for sheet in book.worksheets if sheet.sheet_state == "visible"]
        if format.sheet is not None:
            sheets = [
                sheet for sheet in book.worksheets if simplified(sheet.title) == simplified(format.sheet)
            ]
            if not sheets:
                raise DataError(
                    f"{path} has no sheet {format.sheet!r}: set task.format.sheet to one of {listed(book.sheetnames)}"
                )
        headers, num_fitting = {}, 0
        for sheet in sheets:
            with closing(_cells_of(sheet)) as rows:
                texts = (
                    (number, ["" if cell is None else str(cell) for cell in row]) for number, row in rows
                )
                if top := top_of(texts, format):
                    width = max(len(cells) for _, cells in top)
                    top = [(number, cells + [""] * (width - len(cells))) for number, cells in top]
                    headers[sheet.title] = find_header(top, wanted, format, path)
                    num_fitting += bool(rows_with(top, wanted))
    if not headers:
        raise DataError(f"{path} is empty: add rows, or remove it from the data")
    titles = [title for title, header in headers.items() if header.has_wanted]
    if len(titles or headers) > 1:
        which = "several sheets" if titles or not wanted else f"no sheet with {listed(list(wanted.values()))}"
        raise DataError(
            f"{path} has {which}: set task.format.sheet to one of {listed(titles or list(headers))}"
        )
    [title] = titles or headers
    return SheetTable(path, format, headers[title], title, is_guessed=num_fitting > 1)


class SheetTable(GridTable):
    """One sheet of a workbook. It `is_guessed` if others have a row with the wanted columns, too."""

    def __init__(
        self, path: Path, format: TableFormat, header: Header, title: str, *, is_guessed: bool
    ) -> None:
        super().__init__(f"{path}, sheet {title!r}", format, header)
        self._path, self._title, self._is_guessed = path, title, is_guessed

    def guesses(self, columns: Sequence[str]) -> Iterator[str]:
        """See `Table`."""
        if self._is_guessed:
            yield f'only the rows of {self._path} show which sheet is meant: set task.format.sheet = "{self._title}"'
        yield from super().guesses(columns)

    def saved_rows(self, columns: Sequence[str], after: int = 0) -> Rows:
        """See `Table`. A formula that has no value is refused, unless it is among the totals."""
        places = {self._header.names.index(self.find(name)) for name in columns}
        formulas = (
            (row, place)
            for place in places
            for row in self._marks.uncomputed.get(place, ())
            if row > self._header.row
        )
        first, place = min(formulas, default=(_MAX_SHEET_ROWS + 1, 0))
        with closing(super().saved_rows(columns, after)) as rows:
            for number, values in rows:
                if number >= first:
                    break
                yield number, values
        if first <= _MAX_SHEET_ROWS and not 0 < self._footer_row <= first:
            raise DataError(
                f"{self.place(first)}: {self._header.names[place]!r} has a formula whose value was never computed: open "
                "the file in Excel or LibreOffice, and save it again"
            )

    @cached_property
    def _marks(self) -> SheetMarks:
        with _opened(self._path) as book:
            return marks_of(book, self._title)

    def _whole_rows(self, after: int = 0) -> Rows:
        names, marks, has_noted = self._header.names, self._marks, False
        with _opened(self._path) as book, closing(_cells_of(book[self._title])) as rows:
            for number, cells in marks.filled_down(rows, self._header.row):
                if number > self._header.row and any(
                    cell is not None and str(cell).strip() for cell in cells
                ):
                    cells += [None] * (len(names) - len(cells))
                    for _, first, last in marks.merged.get(number, ()):
                        if not has_noted and any(names[first + 1 : last + 1]) and cells[first] is not None:
                            has_noted = True
                            self.note(
                                f"{self.place(number)}, is the first with a cell that is merged across columns: its "
                                f"value only counts for {names[first]!r}; unmerge it, and fill in the others"
                            )
                    yield number, cells


def _cells_of(sheet: Any) -> Rows:
    sheet.reset_dimensions()  # some programs declare a wrong size
    with closing(sheet.iter_rows()) as every:
        rows = enumerate(islice(every, _MAX_SHEET_ROWS), 1)
        while True:
            # They are of styles and extensions, which do not matter here.
            with warnings.catch_warnings(action="ignore"):
                batch = list(islice(rows, _BATCH_ROWS))
            if not batch:
                return
            for number, cells in batch:
                yield number, [*map(_value_of, cells)]


def _value_of(cell: Any) -> Any:
    value = cell.value
    if isinstance(value, str):  # Excel stores a carriage return as `_x000D_`
        return _ESCAPED_CONTROL.sub(lambda found: chr(int(found[1], 16)), value)
    if type(value) is int and value >= 0 and cell.has_style and _PADDED.fullmatch(cell.number_format):
        return str(value).zfill(len(cell.number_format))
    return value


@contextmanager
def _opened(path: Path) -> Iterator[Any]:
    openpyxl = library_for(path, "openpyxl")
    with opened_to_seek(path) as file:
        try:
            with zipfile.ZipFile(file) as archive:
                num_bytes = sum(member.file_size for member in archive.infolist())
            require_usual_ratio(num_bytes, path.stat().st_size, path)
            with warnings.catch_warnings(action="ignore"):
                book = openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False)
            with closing(book):
                yield book
        except DataError, MemoryError:
            raise
        except Exception:  # the library passes on the errors of its ZIP and XML parsers, and of wrong values
            raise DataError(
                f"{path} is not an Excel workbook, is corrupted or needs a password: save it again as .xlsx or CSV"
            ) from None


@dataclass(frozen=True, slots=True)
class SheetMarks:
    """Rows are counted from 1, and columns from 0."""

    merged: dict[int, list[tuple[int, int, int]]] = field(default_factory=dict)
    """By their first row, the ranges of merged cells: the last row, and the first and the last column."""
    uncomputed: dict[int, list[int]] = field(default_factory=dict)
    """By column, the rows with a formula whose value was never computed."""

    def filled_down(self, rows: Rows, header_row: int) -> Rows:
        """`rows`, in which each row of a merged cell below the header has its value."""
        carried: dict[int, tuple[int, Any]] = {}
        for number, cells in rows:
            carried = {column: held for column, held in carried.items() if held[0] >= number}
            for column, (_, value) in carried.items():
                cells += [None] * (column + 1 - len(cells))
                cells[column] = value
            if number > header_row:
                for last_row, column, _ in self.merged.get(number, ()):
                    if column < len(cells):
                        carried[column] = last_row, cells[column]
            yield number, cells


def marks_of(book: Any, title: str) -> SheetMarks:
    """Those of a sheet of a read-only workbook. This parses the sheet, if it has any formula or merged cell."""
    from openpyxl.utils.cell import range_boundaries

    sheet, marks = book[title], SheetMarks()
    with sheet._get_source() as source:
        if not _has_tags(source):
            return marks
    zeros: dict[int, list[int]] = {}
    has_result = False
    with sheet._get_source() as source:
        for row, column, element in _elements(source):
            if element.tag == f"{_MAIN}mergeCell":
                first_column, first_row, last_column, last_row = range_boundaries(element.get("ref"))
                marks.merged.setdefault(first_row, []).append((last_row, first_column - 1, last_column - 1))
                continue
            value = element.findtext(f"{_MAIN}v")
            if value is None or (not value and element.get("t") != "str"):
                marks.uncomputed.setdefault(column, []).append(row)
            elif value == "0":
                zeros.setdefault(column, []).append(row)
            else:
                has_result = True
    if zeros and not has_result and _asks_for_computing(book):  # XlsxWriter stores 0 for every formula
        for column, rows in zeros.items():
            marks.uncomputed[column] = sorted(rows + marks.uncomputed.get(column, []))
    return marks


def _has_tags(source: Any) -> bool:
    last = b""
    while piece := source.read(_PIECE_BYTES):
        if _TAGS.search(last + piece):
            return True
        last = piece[-_OVERLAP_BYTES:]
    return False


def _elements(source: Any) -> Iterator[tuple[int, int, Any]]:
    """The cells that have a formula, with their row and column, and the ranges of merged cells."""
    from openpyxl.utils.cell import coordinate_to_tuple
    from openpyxl.xml.functions import iterparse

    row = 0
    for _, element in iterparse(source):
        if element.tag == f"{_MAIN}mergeCell":
            yield 0, 0, element
        elif element.tag == f"{_MAIN}row":
            row = int(float(element.get("r", row + 1)))
            for place, cell in enumerate(element):
                if cell.find(f"{_MAIN}f") is not None:
                    yield row, coordinate_to_tuple(cell.get("r"))[1] - 1 if cell.get("r") else place, cell
            element.clear()


def _asks_for_computing(book: Any) -> bool:
    """openpyxl's own `calculation` says so by default."""
    name = "xl/workbook.xml"
    return name in book._archive.namelist() and b'fullCalcOnLoad="1"' in book._archive.read(name)
