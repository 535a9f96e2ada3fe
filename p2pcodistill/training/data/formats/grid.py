"""Tables that are a grid of cells, as CSV files and sheets are."""

from __future__ import annotations

import re
from abc import abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.training.data.columns import ColumnNames
from p2pcodistill.training.data.formats.base import Rows, Table
from p2pcodistill.training.data.formats.header import Header
from p2pcodistill.training.data.values import is_number

TOTALS = (
    *("total", "totals", "grand total", "sum", "average", "mean"),
    *("summe", "gesamt", "gesamtergebnis", "insgesamt", "mittelwert"),
    *("somme", "moyenne", "totale", "totaal", "suma"),
)
_TOTAL = re.compile(rf"\s*(?:{'|'.join(TOTALS)})\s*(?:\(.{{0,20}}\))?[\s:]*", re.IGNORECASE)
_MAX_FOOTER_ROWS = 20


def _is_total(cells: Sequence[Any]) -> bool:
    """Whether a row is a word such as "Total" before numbers and gaps. Before one number, that is a text with its label."""
    place = 0 if cells[0] or len(cells) < 4 else 1
    word = cells[place]
    if not isinstance(word, str) or len(cells) < 3 or not _TOTAL.fullmatch(word):
        return False
    return all(cell is None or cell == "" or is_number(str(cell)) for cell in cells[place + 1 :])


class GridTable(Table):
    """A table whose columns are named by a row of its own, or by `format.columns`."""

    def __init__(self, source: object, format: TableFormat, header: Header) -> None:
        super().__init__(source, format)
        self._header, self._columns = header, ColumnNames(header.names)
        self._footer_row = 0

    @property
    def unnamed(self) -> tuple[int, ...]:
        """See `Table`."""
        return self._header.unnamed

    def saved_rows(self, columns: Sequence[str], after: int = 0) -> Rows:
        """See `Table`."""
        return self._rows([self.find(name) for name in columns], after)

    @abstractmethod
    def _whole_rows(self, after: int = 0) -> Rows:
        """Yield the rows below the header and `after` that are not blank, with a cell for every named column."""

    def _rows(self, names: Sequence[str], after: int = 0) -> Rows:
        place_of = {name: index for index, name in enumerate(self._header.names)}
        places = [place_of[name] for name in names]
        footer: list[tuple[int, list[Any], str]] = []  # held back until they are known to be the last rows
        may_have_footer = True
        with closing(self._whole_rows(after)) as rows:
            for number, cells in rows:
                values = [cells[index] for index in places]
                if number == self._header.units_row:
                    self.note(f"left out: {self.place(number)}, which has units and no numbers")
                elif may_have_footer and len(footer) < _MAX_FOOTER_ROWS and (what := self._as_footer(cells)):
                    footer.append((number, values, what))
                else:
                    if footer:
                        yield from (row[:2] for row in footer)
                        footer, may_have_footer = [], False
                    yield number, values
        if footer:
            self._footer_row = footer[0][0]
            more = f", and {len(footer) - 1} more" if len(footer) > 1 else ""
            self.note(f"left out: {self.place(self._footer_row)}, which has {footer[0][2]}{more}")

    def _as_footer(self, cells: Sequence[Any]) -> str | None:
        """What a row has if it is among the last, and no data."""
        if _is_total(cells):
            return "totals"
        is_alone = len(cells) > 2 and not cells[1] and all(cell is None or cell == "" for cell in cells[1:])
        is_note = is_alone and self._header.begins_with_numbers and isinstance(cells[0], str)
        return "a note" if is_note and not is_number(cells[0]) else None

    def guesses(self, columns: Sequence[str]) -> Iterator[str]:
        """See `Table`. This takes a pass over the file."""
        if self._header.is_joined:
            yield f"{self.source} seems to have a header of several rows: make it one row"
        if self._header.units_row is not None:
            yield f"{self.place(self._header.units_row)}, seems to have units: remove it, or move it down if it is data"
        for number, cells in deque(self._whole_rows(), maxlen=1):
            if what := self._as_footer(cells):
                yield f"{self.place(number)}, seems to have {what}: remove it, or move it up if it is data"

    def _instead_of(self, name: str, key: str) -> str:
        if not self._header.is_data:
            fix = super()._instead_of(name, key)
            may_be_note = self._header.row and not self.format.header_row and not self._header.has_wanted
            return f"{fix}; if a later row is the header, set task.format.header_row" if may_be_note else fix
        named = f"set {key} to a name in it" if key else "rename a column"
        return (
            f"row {self._header.row} looks like data, so it is not shown: add a header, or name the columns in "
            f"task.format.columns; if that row is the header, {named}; if a later one is, set task.format.header_row"
        )
