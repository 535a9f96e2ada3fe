"""Writes a table a few rows at a time, as CSV, TSV, JSON Lines, Parquet or an Excel workbook. Text stays text: nothing that
is written runs as a formula in a spreadsheet."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.files.atomic import replacing
from p2pcodistill.core.files.spreadsheets import Part, json_value, text_of, write_delimited
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.training.data.columns import listed
from p2pcodistill.training.data.formats.base import library_for
from p2pcodistill.training.data.values import is_number

_NOT_IN_XML = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_MAX_SHEET_ROWS, _MAX_SHEET_COLUMNS, _MAX_SHEET_CHARS = 1 << 20, 1 << 14, 32_767
_ROW_GROUP_BYTES = 16 << 20


def require_writable_table(path: Path) -> None:
    """Raise ConfigError unless `path` has the name of a table that can be written, in a folder that exists."""
    if path.suffix.lower() not in _WRITERS or path.is_dir():
        raise ConfigError(
            f"{path}: the format follows from the name: name a file that ends in {', '.join(_WRITERS)}"
        )
    if not path.parent.is_dir():
        raise ConfigError(f"no such folder: {path.parent}")


def write_table(path: Path, parts: Iterable[Part]) -> None:
    """Replace `path` with the rows of `parts`, all or nothing. Later parts may lack columns of the first. Only the owner can
    read the file.

    Raises DataError if the format cannot hold them.
    """
    with replacing(path) as partial:
        _WRITERS[path.suffix.lower()](partial, iter(parts), path)


def _alike(parts: Iterator[Part], path: Path) -> Iterator[Part]:
    """The parts, all with the columns of the first."""
    names: list[str] = []
    for part in parts:
        names = names or list(part)
        if list(part) != names:
            cells = {simplified(name): column for name, column in part.items()}
            empty = [None] * len(next(iter(part.values())))
            part = {name: cells.pop(simplified(name), empty) for name in names}
            if cells:
                raise DataError(
                    f"{path} cannot have the columns that only later files have ({listed([*cells])}): write .jsonl, or a "
                    "file for each"
                )
        yield part


def _write_delimited(partial: Path, parts: Iterator[Part], path: Path) -> None:
    write_delimited(partial, _alike(parts, path), "\t" if path.suffix.lower() == ".tsv" else ",", is_number)


def _write_json_lines(partial: Path, parts: Iterator[Part], path: Path) -> None:
    with partial.open("w", encoding="utf-8", errors="backslashreplace") as file:
        for part in parts:
            for cells in zip(*part.values(), strict=True):
                file.write(
                    json.dumps(dict(zip(part, map(json_value, cells), strict=True)), ensure_ascii=False)
                    + "\n"
                )


def _write_parquet(partial: Path, parts: Iterator[Part], path: Path) -> None:
    pa, pq = library_for(path, "pyarrow"), library_for(path, "pyarrow.parquet")

    def groups() -> Iterator[Any]:
        tables, num_bytes = [], 0
        for part in _alike(parts, path):
            tables.append(pa.table(dict(part)))
            if (num_bytes := num_bytes + tables[-1].nbytes) >= _ROW_GROUP_BYTES:
                yield pa.concat_tables(tables, promote_options="permissive")
                tables, num_bytes = [], 0
        if tables:
            yield pa.concat_tables(tables, promote_options="permissive")

    writer = None
    try:
        for group in groups():
            if writer is None:
                fields = [
                    field.with_type(pa.string()) if field.type == pa.null() else field
                    for field in group.schema
                ]
                writer = pq.ParquetWriter(partial, pa.schema(fields))
            writer.write_table(group.cast(writer.schema))
    except pa.ArrowException, OverflowError, UnicodeError:
        raise DataError(
            f"{path}: a column has values of several types, which Parquet cannot hold: write .csv or .jsonl"
        ) from None
    finally:
        if writer is not None:
            writer.close()


def _write_workbook(partial: Path, parts: Iterator[Part], path: Path) -> None:
    openpyxl = library_for(path, "openpyxl")
    workbook = openpyxl.Workbook(write_only=True)
    sheet, num_rows = workbook.create_sheet(), 1
    too_large = DataError(
        f"{path}: a sheet cannot hold so many rows or columns, or so long a text: write .csv"
    )

    def cell_of(value: Any) -> Any:
        if value is None or value != value:
            return None
        if isinstance(value, int | float | Decimal) and -1e15 < value < 1e15:
            return value
        if hasattr(value, "isoformat") and getattr(value, "tzinfo", None) is None:
            return value
        if len(text := _NOT_IN_XML.sub("\ufffd", text_of(value))) > _MAX_SHEET_CHARS:
            raise too_large
        cell = openpyxl.cell.WriteOnlyCell(sheet, text)
        cell.data_type = "s"  # or it would be a formula if it begins with =
        return cell

    try:
        for part in _alike(parts, path):
            if num_rows == 1:
                sheet.append([*map(cell_of, part)])
            for values in zip(*part.values(), strict=True):
                if (num_rows := num_rows + 1) > _MAX_SHEET_ROWS or len(values) > _MAX_SHEET_COLUMNS:
                    raise too_large
                sheet.append([*map(cell_of, values)])
    finally:
        workbook.save(partial)  # which also removes the library's temporary file


_WRITERS: dict[str, Callable[[Path, Iterator[Part], Path], None]] = {
    ".csv": _write_delimited,
    ".tsv": _write_delimited,
    ".jsonl": _write_json_lines,
    ".parquet": _write_parquet,
    ".xlsx": _write_workbook,
}
