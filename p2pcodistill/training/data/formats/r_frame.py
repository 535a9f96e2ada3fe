"""Reads a data frame from R's `.rds` and `.RData` files with rdata, which parses them and runs none of their code.

Factors are read as their levels, and columns that the package haven has labelled as `LabelledValue`. The whole file is in
memory, but only the columns that are asked for are converted, so nothing else in a file can keep it from being read.
"""

from __future__ import annotations

import bz2
import datetime
import lzma
import warnings
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import TableFormat, simplified
from p2pcodistill.core.files.encoding import packed_as
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import ColumnNames, Columns, listed, shorten
from p2pcodistill.training.data.formats.base import Rows, Table, library_for
from p2pcodistill.training.data.unpacking import (
    ANY_RATIO_BYTES,
    MAX_PACKING_RATIO,
    opened_table,
    require_usual_ratio,
)
from p2pcodistill.training.data.values import labels_by_code, with_labels

_UNPACKERS: dict[bytes, Callable[[], Any]] = {b"BZh": bz2.BZ2Decompressor, b"\xfd7zXZ": lzma.LZMADecompressor}
_EPOCH = datetime.datetime(1970, 1, 1)
_SECONDS = {"Date": 86_400, "POSIXct": 1}
"""The unit of each class of times."""
_LATIN_1, _UTF_8 = 1 << 2, 1 << 3
"""Flags of a text."""


@dataclass(frozen=True)
class _Object:
    """One of R's objects, as rdata has `parsed` it. `encoding` is that of texts which name none."""

    parsed: Any
    encoding: str

    @property
    def kind(self) -> str:
        return str(self.parsed.info.type.name)

    @cached_property
    def attributes(self) -> dict[str, _Object]:
        return self._pairs(self.parsed.attributes)

    def attribute(self, name: str) -> list[Any]:
        return self.attributes[name].values if name in self.attributes else []

    @property
    def is_frame(self) -> bool:
        return self.kind == "VEC" and "data.frame" in self.attribute("class")

    @property
    def parts(self) -> list[tuple[str, _Object]]:
        """What a workspace, a list or a data frame holds, with the names."""
        if self.kind != "VEC":
            return [*self._pairs(self.parsed).items()]
        parts = [_Object(each, self.encoding) for each in self.parsed.value]
        names = self.attribute("names") or range(1, len(parts) + 1)
        return [("" if name is None else str(name), part) for name, part in zip(names, parts, strict=True)]

    @property
    def values(self) -> list[Any]:
        """Those of a plain vector, with None for NA; none of any other object."""
        if self.kind == "STR":
            return [*map(self._text, self.parsed.value)]
        return list(self.parsed.value.tolist()) if self.kind in ("LGL", "INT", "REAL", "CPLX") else []

    def _pairs(self, pair: Any) -> dict[str, _Object]:
        found = {}
        while pair is not None and pair.info.type.name == "LIST":
            if pair.tag is not None:
                symbol = pair.tag.referenced_object or pair.tag
                found[str(self._text(symbol.value))] = _Object(pair.value[0], self.encoding)
            pair = pair.value[1]
        return found

    def _text(self, parsed: Any) -> str | bytes | None:
        """Bytes if they are not in their encoding, which `Table` refuses where it needs the text."""
        flags, spelt = parsed.info.gp, parsed.value
        try:
            encoding = "utf-8" if flags & _UTF_8 else "cp1252" if flags & _LATIN_1 else self.encoding
            return None if spelt is None else str(spelt, encoding)
        except UnicodeError, LookupError:
            return str(spelt, "latin-1") if flags & _LATIN_1 else bytes(spelt)


class RTable(Table):
    """Its rows are counted from 1. Of several data frames in a file, it is the one with the wanted columns, or the one
    that `format.sheet` names."""

    def __init__(self, path: Path, format: TableFormat, wanted: Columns) -> None:
        super().__init__(path, format)
        self._path = path
        with _reading(path):
            frame = _choose(_object_in(path, format), path, format, wanted)
            columns, self._num_rows = [*_flat_columns(frame)], _num_rows(frame)
        self._columns, self._by_name = ColumnNames([name for name, _ in columns]), dict(columns)

    def _rows(self, names: Sequence[str]) -> Rows:
        with _reading(self._path):
            columns = [self._cells(name) for name in names]
        yield from enumerate(map(list, zip(*columns, strict=True)), 1)

    def _cells(self, name: str) -> list[Any]:
        """A column without a single value for each row, such as a matrix, has lists, which `as_written` refuses."""
        cells = _cells_of(self._by_name[name])
        return cells if len(cells) == self._num_rows else [[]] * self._num_rows

    def as_written(self, value: Any, row: int, column: str) -> str:
        """See `Table`."""
        if isinstance(value, list):
            raise DataError(
                f"{self.source} has a matrix or a list as the column {column!r}: leave it out with task.ignored_columns, "
                "or make plain columns of it in R"
            )
        if isinstance(value, bytes):
            raise DataError(
                f'{self.place(row)}: {column!r} has text in another encoding: set task.format.encoding, such as "cp1252"'
            )
        return super().as_written(value, row, column)

    def _is_factor(self, name: str) -> bool:
        with _reading(self._path):
            return "factor" in self._by_name[name].attribute("class")

    def _levels(self, name: str) -> Sequence[Any]:
        with _reading(self._path):
            column = self._by_name[name]
            return column.attribute("levels") or labels_by_code(_labels_of(column))


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        with warnings.catch_warnings(action="ignore"):  # of what the library passes over
            yield
    except DataError:
        raise
    except RecursionError:
        raise DataError(
            f"{path} has too many or too deeply nested objects: in R, save the data frame alone with saveRDS"
        ) from None
    except Exception:  # the library has no error of its own
        raise DataError(
            f"{path} is not a file of R, is corrupted, or has an object that cannot be read here: in R, save the data "
            "frame alone with saveRDS"
        ) from None


def _choose(found: _Object, path: Path, format: TableFormat, wanted: Columns) -> _Object:
    if found.is_frame:
        return found
    frames = {name: part for name, part in found.parts if part.is_frame}
    if not frames:  # a workspace may have them in a list; a fitted model only has a copy
        lists = [(name, part) for name, part in found.parts if not part.attribute("class")]
        frames = {
            f"{outer}${name}": part for outer, each in lists for name, part in each.parts if part.is_frame
        }
    if not frames:
        raise DataError(f"{path} holds no data frame: in R, save one with saveRDS(as.data.frame(x), file)")
    fitting = [
        frame
        for name, frame in frames.items()
        if (
            simplified(name) == simplified(format.sheet)
            if format.sheet
            else len(frames) == 1
            or all(map(ColumnNames([*dict(_flat_columns(frame))]).__contains__, wanted.values()))
        )
    ]
    if len(fitting) != 1:
        raise DataError(
            f"{path} has the data frames {listed([*frames])}: set task.format.sheet to one of them"
        )
    return fitting[0]


def _object_in(path: Path, format: TableFormat) -> _Object:
    library_for(path, "rdata.parser._xdr", "statistics")
    from p2pcodistill.training.data.formats.r_parser import ForeignVectorError, parse

    num_bytes = path.stat().st_size
    try:
        parsed = parse(_unpacked(path), lambda length: require_usual_ratio(length, num_bytes, path))
    except ForeignVectorError as error:
        raise DataError(
            f"{path} has a vector of the kind {shorten(str(error))!r}, which only its package can read: in R, save the "
            "data frame with saveRDS(x, file, version = 2)"
        ) from None
    return _Object(parsed.object, format.encoding or parsed.extra.encoding or "utf-8")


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


def _flat_columns(frame: _Object) -> Iterator[tuple[str, _Object]]:
    """A data frame within a data frame gives columns with the names that R prints, such as `bp.systolic`."""
    for name, column in frame.parts:
        if column.is_frame:
            yield from ((f"{name}.{inner}", each) for inner, each in _flat_columns(column))
        else:
            yield name, column


def _num_rows(frame: _Object) -> int:
    """R keeps the usual names of rows as NA and their number. No column can be shorter."""
    names = frame.attribute("row.names")
    columns = [
        each.parts[0][1] if "POSIXlt" in each.attribute("class") else each for _, each in _flat_columns(frame)
    ]
    longest = max(
        (len(each.parsed.value) for each in columns if isinstance(each.parsed.value, Sized)), default=0
    )
    return min(longest, abs(int(names[1])) if len(names) == 2 and names[0] is None else len(names) or longest)


def _cells_of(column: _Object) -> list[Any]:
    classes, values = column.attribute("class"), column.values
    if "factor" in classes:
        levels = dict(enumerate(column.attribute("levels"), 1))
        return [levels.get(code) for code in values]
    if unit_s := next((_SECONDS[name] for name in classes if name in _SECONDS), None):
        return [_time(value, unit_s) for value in values]
    if "integer64" in classes:  # the package bit64 keeps them in the bits of doubles
        return [None if value == -(1 << 63) else value for value in column.parsed.value.view("i8").tolist()]
    if "POSIXlt" in classes:
        return _calendar_times({name: part.values for name, part in column.parts})
    if column.kind == "VEC":
        cells = [_cells_of(part) for _, part in column.parts]
        return [cell[0] if len(cell) == 1 else cell or None for cell in cells]
    gaps, (low, high) = column.attribute("na_values"), column.attribute("na_range") or (None, None)
    if gaps or low is not None:
        values = [
            None if value is None or value in gaps or (low is not None and low <= value <= high) else value
            for value in values
        ]
    return with_labels(values, _labels_of(column))


def _labels_of(column: _Object) -> dict[Any, str]:
    """The label of each code, as the package haven keeps them."""
    if (labels := column.attributes.get("labels")) is None:
        return {}
    named = zip(labels.values, labels.attribute("names"), strict=False)
    return {code: name for code, name in named if code is not None and code == code and isinstance(name, str)}


def _time(value: float | None, unit_s: int) -> datetime.datetime | None:
    """None also for what is no date, such as the Inf that `min` gives for no dates at all."""
    try:
        return None if value is None else _EPOCH + datetime.timedelta(seconds=value * unit_s)
    except OverflowError, ValueError:
        return None


def _calendar_times(fields: dict[str, list[Any]]) -> list[datetime.datetime | None]:
    def time(year: Any, month: Any, *rest: Any) -> datetime.datetime | None:
        try:
            day, hour, minute, second = map(int, rest)
            return datetime.datetime(1900 + year, 1 + month, day, hour, minute, second)
        except OverflowError, ValueError, TypeError:
            return None

    return [
        *map(time, *(fields[name] for name in ("year", "mon", "mday", "hour", "min", "sec")), strict=False)
    ]
