"""Finds what openpyxl does not tell while it streams the values of a sheet: merged cells, and formulas without a value."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from p2pcodistill.data.formats.base import Rows

_TAGS = re.compile(rb"[<:](?:f|mergeCell)[\s/>]")
_PIECE_BYTES, _OVERLAP_BYTES = 1 << 20, 16
_MAIN = "{http://schemas.openxmlformats.org/spreadsheetml/2006/main}"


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
