"""Tables that are a grid of cells, as CSV files and sheets are."""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

from p2pcodistill.config.table_format import TableFormat
from p2pcodistill.data.columns import ColumnNames
from p2pcodistill.data.formats.base import Rows, Table
from p2pcodistill.data.formats.header import Header
from p2pcodistill.data.values import is_number

TOTALS = (
    *("total", "totals", "grand total", "sum", "average", "mean"),
    *(
        "summe",
        "gesamt",
        "gesamtergebnis",
        "insgesamt",
        "mittelwert",
        "somme",
        "moyenne",
        "totale",
        "totaal",
        "suma",
    ),
)


def _is_total(cells: Sequence[Any]) -> bool:
    """Whether a row is a word such as "Total" before numbers and gaps. Before one number, that is a text with its label."""
    word = cells[0]
    if not isinstance(word, str) or len(cells) < 3 or word[:20].lower().rstrip(": ") not in TOTALS:
        return False
    return all(cell is None or cell == "" or is_number(str(cell)) for cell in cells[1:])


class GridTable(Table):
    """A table whose columns are named by a row of its own, or by `format.columns`."""

    def __init__(self, source: object, format: TableFormat, header: Header) -> None:
        super().__init__(source, format)
        self._header, self._columns = header, ColumnNames(header.names)
        self._totals_row = 0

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
        total: tuple[int, list[Any]] | None = None  # held back until it is known to be the last row
        may_have_total = True
        with closing(self._whole_rows(after)) as rows:
            for number, cells in rows:
                if total is not None:
                    yield total
                    total, may_have_total = None, False
                row = number, [cells[index] for index in places]
                if number == self._header.units_row:
                    self.note(f"left out: {self.place(number)}, which has units and no numbers")
                elif may_have_total and _is_total(cells):
                    total = row
                else:
                    yield row
        if total is not None:
            self._totals_row = total[0]
            self.note(f"left out: {self.place(total[0])}, which has totals")

    def guesses(self, columns: Sequence[str]) -> Iterator[str]:
        """See `Table`. This takes a pass over the file."""
        if self._header.is_joined:
            yield f"{self.source} seems to have a header of several rows: make it one row"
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
