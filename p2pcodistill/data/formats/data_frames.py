"""Turns a data frame into the plain values that the same table would have in a file. It imports neither pandas nor numpy."""

from __future__ import annotations

import datetime
import json
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from typing import IO, Any, Protocol, runtime_checkable

from p2pcodistill.errors import DataError

_PLAIN = frozenset((str, int, bool, type(None)))


@runtime_checkable
class DataFrame(Protocol):
    """A data frame of pandas, as far as it is needed here."""

    @property
    def columns(self) -> Any:
        """The names of its columns."""

    @property
    def index(self) -> Any:
        """The names of its rows."""

    def items(self) -> Any:
        """The name and the cells of each column."""


@runtime_checkable
class _Array(Protocol):
    def tolist(self) -> Any: ...


@runtime_checkable
class _Series(_Array, Protocol):
    def isna(self) -> Any: ...


def columns_of(
    frame: object, source: str, is_needed: Callable[[str], bool] = lambda name: True
) -> dict[str, list[Any]]:
    """The cells of each column of `frame`, by its name as text. Gaps are None, and the index is no column.

    `frame` may also be a mapping from names to cells, and `source` is what messages call it. Raises DataError, also
    if two columns have a name that `is_needed`.
    """
    if not isinstance(frame, DataFrame | Mapping):
        raise DataError(
            f"{source} is of the type {type(frame).__name__}: give a data frame of pandas, with named columns"
        )
    named = [(str(name), cells) for name, cells in frame.items()]
    if isinstance(frame, DataFrame) and frame.columns.nlevels > 1:
        raise DataError(f"the columns of {source} have several levels: give each one name")
    for name, count in Counter(name for name, _ in named).items():
        if count > 1 and is_needed(name):
            raise DataError(f"{source} has {count} columns {name!r}: rename or drop all but one")
    columns = {name: _cells_of(cells, name, source) for name, cells in named}
    if len({len(cells) for cells in columns.values()}) > 1:
        raise DataError(f"the columns of {source} differ in length: give each a value for every row")
    return columns


def _cells_of(cells: Any, name: str, source: str) -> list[Any]:
    if isinstance(cells, _Series):  # pandas has several values for gaps
        pairs = zip(cells.tolist(), cells.isna().tolist(), strict=True)
        return [None if is_gap else plain(cell) for cell, is_gap in pairs]
    if isinstance(cells, str | bytes | Mapping) or not isinstance(cells, Iterable):
        raise DataError(f"the column {name!r} of {source} is no list: give it a value for every row")
    return [*map(plain, cells)]


def plain(value: Any) -> Any:
    """`value` in the types of JSON. What has none there, such as a date or an interval, becomes the text that CSV has."""
    if type(value) in _PLAIN:
        return value
    match value:
        case float() | Decimal():
            return None if math.isnan(value) else float(value)
        case str():
            return str(value)
        case datetime.date() | datetime.time():
            return None if value != value else str(value).removesuffix(" 00:00:00")
        case bytes():
            try:
                return value.decode()
            except UnicodeDecodeError:
                return str(value)
        case Mapping():
            return {str(key): plain(inner) for key, inner in value.items()}
        case list() | tuple() | range():
            return [*map(plain, value)]
        case _Array() if not isinstance(listed := value.tolist(), type(value)):
            return plain(listed)
    return str(value)


def write_columns(columns: Mapping[str, list[Any]], file: IO[bytes]) -> None:
    """Write the result of `columns_of` as JSON Lines. Their byte-order mark overrules any `task.format.encoding`."""
    file.write("\ufeff".encode())
    for cells in zip(*columns.values(), strict=True):
        file.write(json.dumps(dict(zip(columns, cells, strict=True))).encode() + b"\n")
    file.flush()
