"""Reads the files of SPSS, Stata and SAS with pyreadstat.

A value that has a label is read as `LabelledValue`. What a file declares as missing, such as 999 in SPSS or `.a` in Stata,
is a gap. These formats cannot be streamed, so the chosen columns are in memory while they are read.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import ColumnNames, shorten
from p2pcodistill.training.data.formats.base import SAMPLE_ROWS, Rows, Table, library_for
from p2pcodistill.training.data.unpacking import opened_to_seek
from p2pcodistill.training.data.values import labels_by_code, with_labels

READERS = {
    ".sav": ("SPSS", "read_sav"),
    ".zsav": ("SPSS", "read_sav"),
    ".por": ("SPSS", "read_por"),
    ".dta": ("Stata", "read_dta"),
    ".sas7bdat": ("SAS", "read_sas7bdat"),
    ".xpt": ("SAS", "read_xport"),
}
"""For each ending, the program and the function of pyreadstat."""


class StatisticalTable(Table):
    """Its rows are counted from 1, as these programs count cases."""

    def __init__(self, path: Path, format: TableFormat, suffix: str) -> None:
        super().__init__(path, format)
        self._path, (self._program, self._function) = path, READERS[suffix]
        described = self._read(path, self._function, metadataonly=True)[1]
        self._columns = ColumnNames(described.column_names)
        self._labels: dict[str, dict[Any, str]] = described.variable_value_labels
        if suffix == ".sas7bdat" and (catalog := _catalog_of(path)):
            formats = self._read(catalog, "read_sas7bcat")[1].value_labels
            self._labels = {
                name: formats[used] for name, used in described.variable_to_label.items() if used in formats
            }

    def _rows(self, names: Sequence[str]) -> Rows:
        # Most passes only want a sample, and need not wait for the rest.
        for offset, limit in ((0, SAMPLE_ROWS + 1), (SAMPLE_ROWS + 1, 0)):
            cells = self._read(
                self._path,
                self._function,
                usecols=[*dict.fromkeys(names)],
                row_offset=offset,
                row_limit=limit,
            )[0]
            columns = [with_labels(cells[name], self._labels.get(name, {})) for name in names]
            yield from enumerate(map(list, zip(*columns, strict=True)), offset + 1)
            if not columns or len(columns[0]) < limit:
                return

    def _levels(self, name: str) -> Sequence[Any]:
        return labels_by_code(self._labels.get(name, {}))

    def _read(self, path: Path, function: str, **options: Any) -> Any:
        pyreadstat = library_for(path, "pyreadstat", "statistics")
        if self.format.encoding and function != "read_por":  # by the name that iconv has for it
            options["encoding"] = self.format.encoding.upper().replace("ISO8859", "ISO-8859")
        with opened_to_seek(path) as file, warnings.catch_warnings(action="ignore"):
            try:
                return getattr(pyreadstat, function)(file, output_format="dict", **options)
            except (UnicodeError, pyreadstat.ReadstatError, pyreadstat.PyreadstatError) as error:
                if isinstance(error, UnicodeError) or "encoding" in str(error):
                    raise DataError(
                        f"{path} has text in another encoding than it says: set task.format.encoding, such as "
                        '"cp1252"'
                    ) from None
                why = shorten(str(error))
            except ValueError, OverflowError, IndexError, MemoryError:
                why = "a date or a size is out of range"
        raise DataError(f"{path} is not a file of {self._program}, or corrupted ({why}): export it again")


def _catalog_of(path: Path) -> Path | None:
    """SAS keeps the labels of values in a file of their own."""
    usual = (path.with_suffix(".sas7bcat"), path.with_name("formats.sas7bcat"))
    return next(filter(Path.is_file, usual), None)
