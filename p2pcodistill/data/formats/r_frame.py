"""Reads a data frame from R's `.rds` and `.RData` files with rdata, which parses them and runs none of their code.

Factors are read as their levels, and columns that the package haven has labelled as `Labelled`. The whole file is in memory.
"""

from __future__ import annotations

import bz2
import datetime
import lzma
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from p2pcodistill.config.table_format import TableFormat, simplified
from p2pcodistill.data.columns import ColumnNames, Columns, listed
from p2pcodistill.data.formats.base import Rows, Table, needs_library
from p2pcodistill.data.unpacking import ANY_RATIO_BYTES, MAX_PACKING_RATIO, opened_table, require_usual_ratio
from p2pcodistill.data.values import with_labels
from p2pcodistill.errors import DataError
from p2pcodistill.files.encoding import packed_as

_UNPACKERS: dict[bytes, Callable[[], Any]] = {b"BZh": bz2.BZ2Decompressor, b"\xfd7zXZ": lzma.LZMADecompressor}
_EPOCH = datetime.datetime(1970, 1, 1)


@dataclass(frozen=True, slots=True)
class _Frame:
    names: list[str]
    columns: list[Any]


class RTable(Table):
    """Its rows are counted from 1. Of several data frames in a file, it is the one with the wanted columns, or the one
    that `format.sheet` names."""

    def __init__(self, path: Path, format: TableFormat, wanted: Columns) -> None:
        super().__init__(path, format)
        self._frame = _choose(_objects_in(path, format), path, format, wanted)
        self._columns = ColumnNames(self._frame.names)

    def _rows(self, names: Sequence[str]) -> Rows:
        by_name = dict(zip(self._frame.names, self._frame.columns, strict=True))
        columns = [_cells(by_name[name]) for name in names]
        if len({*map(len, columns)}) > 1:
            raise DataError(
                f"{self.source} has a table or a matrix as one column: flatten it, and save it again"
            )
        yield from enumerate(map(list, zip(*columns, strict=True)), 1)


def _choose(found: Any, path: Path, format: TableFormat, wanted: Columns) -> _Frame:
    if isinstance(found, _Frame):
        return found
    objects = found if isinstance(found, dict) else {}
    frames = {str(name): each for name, each in objects.items() if isinstance(each, _Frame)}
    if not frames:
        raise DataError(f"{path} holds no data frame: in R, save one with saveRDS(as.data.frame(x), file)")
    fitting = [
        frame
        for name, frame in frames.items()
        if (
            simplified(name) == simplified(format.sheet)
            if format.sheet
            else len(frames) == 1 or all(map(ColumnNames(frame.names).__contains__, wanted.values()))
        )
    ]
    if len(fitting) != 1:
        raise DataError(
            f"{path} has the data frames {listed([*frames])}: set task.format.sheet to one of them"
        )
    return fitting[0]


def _objects_in(path: Path, format: TableFormat) -> Any:
    try:
        from rdata import conversion, parser
    except ImportError:
        raise needs_library(path, "rdata", "statistics") from None
    num_bytes = path.stat().st_size

    def within_limit(expand: Callable[[Any], Any], state: Any) -> Any:
        """R stores 1:n as three numbers."""
        require_usual_ratio(int(state.value[0]), num_bytes, path)
        return expand(state)

    expansions = {
        name: partial(within_limit, expand) if name.startswith(b"compact_") else expand
        for name, expand in parser.DEFAULT_ALTREP_MAP.items()
    }
    try:
        with warnings.catch_warnings(action="ignore"):  # of classes that are read as their plain values
            parsed = parser.parse_data(_unpacked(path), altrep_constructor_dict=expansions)
            return conversion.convert(
                parsed, _CLASSES, default_encoding=format.encoding or parsed.extra.encoding or "utf-8"
            )
    except DataError:
        raise
    except Exception:  # the library has no error of its own
        raise DataError(f"{path} is not a file of R, or corrupted: write it again with saveRDS") from None


def _unpacked(path: Path) -> bytes:
    """The library would unpack without a limit."""
    with opened_table(path) as file:
        content: bytes = file.read()
    for magic, unpacker in _UNPACKERS.items():
        if content.startswith(magic):
            num_bytes = path.stat().st_size
            content = unpacker().decompress(content, 1 + max(ANY_RATIO_BYTES, MAX_PACKING_RATIO * num_bytes))
            require_usual_ratio(len(content), num_bytes, path)
    if packed_as(content):
        raise DataError(
            f"{path} is packed twice, or by an unusual method: unpack it, or write it with saveRDS"
        )
    return content


def _cells(column: Any) -> list[Any]:
    """R's NA is masked in arrays, and becomes None."""
    if hasattr(column, "dims"):  # a matrix with names, as `scale` returns it
        column = column.values
    if hasattr(column, "tolist"):
        return list(column.ravel().tolist())
    return column if isinstance(column, list) else []


def _frame(columns: Any, attributes: Mapping[str, Any]) -> _Frame:
    names = [str(name) for name in attributes["names"]]
    if isinstance(columns, dict) and len(columns) < len(names):
        raise DataError(f"a data frame has two columns of one name ({listed(names)}): rename one of them")
    return _Frame(names, list(columns.values() if isinstance(columns, dict) else columns))


def _factor(codes: Any, attributes: Mapping[str, Any]) -> list[Any]:
    levels = _cells(attributes["levels"])
    return [None if code is None or code != code else levels[int(code) - 1] for code in _cells(codes)]


def _times(values: Any, attributes: Mapping[str, Any], *, unit_s: int) -> list[Any]:
    return [
        None if value is None or value != value else _EPOCH + datetime.timedelta(seconds=value * unit_s)
        for value in _cells(values)
    ]


def _large_integers(values: Any, attributes: Mapping[str, Any]) -> list[Any]:
    """The package bit64 keeps them in the bits of doubles."""
    return [
        None if value == -(1 << 63) else value
        for value in values.view(values.dtype.str.replace("f", "i")).tolist()
    ]


def _labelled(values: Any, attributes: Mapping[str, Any]) -> list[Any]:
    codes, gaps = _cells(attributes.get("labels")), _cells(attributes.get("na_values"))
    low, high = _cells(attributes.get("na_range")) or (None, None)
    cells = [
        None if cell in gaps or (low is not None and cell is not None and low <= cell <= high) else cell
        for cell in _cells(values)
    ]
    if not hasattr(attributes.get("labels"), "dims"):  # the library drops the names of texts
        return cells
    return with_labels(cells, dict(zip(codes, attributes["labels"]["dim_0"].values.tolist(), strict=True)))


_CLASSES: dict[str | bytes, Callable[[Any, Mapping[str, Any]], Any]] = {
    "data.frame": _frame,
    "factor": _factor,
    "Date": partial(_times, unit_s=86_400),
    "POSIXct": partial(_times, unit_s=1),
    "integer64": _large_integers,
    "haven_labelled": _labelled,
}
