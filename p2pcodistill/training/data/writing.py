"""Writes a table a few rows at a time, as CSV, TSV, JSON Lines, Parquet or an Excel workbook. Text stays text: nothing that
is written runs as a formula in a spreadsheet."""

from __future__ import annotations

import csv
import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, TypeAlias

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.files.atomic import replacing
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.training.data.columns import listed
from p2pcodistill.training.data.formats.base import needs_library
from p2pcodistill.training.data.values import is_number

Part: TypeAlias = Mapping[str, Sequence[Any]]
"""Some rows: the cells of each column, by its name."""

_SIGN = r'[\s"]*[=+\-@＝＋－＠]'
_FORMULA = re.compile(rf"[\t\r]|{_SIGN}")
_NEGATIVE = r"-[0-9]{1,20}(?:\.[0-9]{0,30})?(?:[eE][+-]?[0-9]{1,3})?"
_HAS_FORMULA = re.compile(rf"\0(?!{_NEGATIVE}(?:\0|\Z))(?:{_FORMULA.pattern})")
"""For cells that each follow a NUL, so that a column of plain numbers is judged by one search."""
_BEFORE_SIGN = re.compile(r'([;\t\r\n,][\s",;]*)([=+\-@＝＋－＠])?')
_FIGURES = re.compile(r"-\d[\d,.]* \(\d[\d,.]*\)")
"""A negative mean with its deviation. Digits alone call nothing, and name no cell."""
_CALL = re.compile(r"[(|]")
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


def _text_of(cell: Any) -> str:
    match cell:
        case str():
            return cell
        case None:
            return ""
        case bool() | list() | tuple() | dict():
            return json.dumps(_plain(cell), ensure_ascii=False)
        case bytes():
            return cell.decode(errors="backslashreplace")
    return "" if cell != cell else str(cell)


def _plain(cell: Any) -> Any:
    """A cell as JSON can hold it."""
    match cell:
        case float():
            return cell if math.isfinite(cell) else None
        case None | str() | int():
            return cell
        case list() | tuple():
            return [*map(_plain, cell)]
        case dict():
            return {str(key): _plain(value) for key, value in cell.items()}
    return _text_of(cell)


def _may_run(text: str) -> bool:
    return bool(_FORMULA.match(text)) and text != "-" and not is_number(text) and not _FIGURES.fullmatch(text)


def _harmless(cells: Iterable[Any], splits: str) -> list[str]:
    """The cells as texts, with an apostrophe before all that a spreadsheet would run. Negative numbers stay numbers.

    One that expects another separator does not see the quotes around a cell, so any of `splits` may begin a new cell there.
    """

    def defused(found: re.Match[str]) -> str:
        gap, sign = found.groups()
        last = max(map(gap.rfind, splits)) + 1
        return f"{gap[:last]}'{gap[last:]}{sign}" if sign and last else found[0]

    texts = [cell if type(cell) is str else _text_of(cell) for cell in cells]
    joined = "\0" + "\0".join(texts)
    if _HAS_FORMULA.search(joined) or joined.count("\0") > len(texts):
        texts = [f"'{text}" if _may_run(text) else text for text in texts]
    if any(split in joined for split in splits):
        texts = [_BEFORE_SIGN.sub(defused, text) for text in texts]
    return texts


def _write_delimited(partial: Path, parts: Iterator[Part], path: Path) -> None:
    separator, splits = ("\t", ",;\t\r\n") if path.suffix.lower() == ".tsv" else (",", ";\t\r\n")
    with partial.open("w", encoding="utf-8", errors="replace", newline="") as file:
        writer = csv.writer(file, delimiter=separator)
        for index, part in enumerate(_alike(parts, path)):
            if index == 0:
                writer.writerow(_as_one_cell(_harmless(part, splits)))
            columns = [_harmless(cells, splits) for cells in part.values()]
            writer.writerows(map(_as_one_cell, zip(*columns, strict=True)))


def _as_one_cell(row: Sequence[str]) -> Sequence[str]:
    """The row, harmless even if it is not split: with a decimal comma, `-1,2+f()` is a formula, but not after a space."""
    if row[0].startswith(("-", "+")) and _CALL.search("".join(row)):
        return [f" {row[0]}", *row[1:]]
    return row


def _write_json_lines(partial: Path, parts: Iterator[Part], path: Path) -> None:
    with partial.open("w", encoding="utf-8", errors="backslashreplace") as file:
        for part in parts:
            for cells in zip(*part.values(), strict=True):
                file.write(
                    json.dumps(dict(zip(part, map(_plain, cells), strict=True)), ensure_ascii=False) + "\n"
                )


def _write_parquet(partial: Path, parts: Iterator[Part], path: Path) -> None:
    try:
        import pyarrow as pa
        import pyarrow.parquet as pq
    except ImportError:
        raise needs_library(path, "pyarrow") from None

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
    except (pa.ArrowException, OverflowError, UnicodeError):
        raise DataError(
            f"{path}: a column has values of several types, which Parquet cannot hold: write .csv or .jsonl"
        ) from None
    finally:
        if writer is not None:
            writer.close()


def _write_workbook(partial: Path, parts: Iterator[Part], path: Path) -> None:
    try:
        import openpyxl
        from openpyxl.cell import WriteOnlyCell
    except ImportError:
        raise needs_library(path, "openpyxl") from None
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
        if len(text := _NOT_IN_XML.sub("\ufffd", _text_of(value))) > _MAX_SHEET_CHARS:
            raise too_large
        cell = WriteOnlyCell(sheet, text)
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
