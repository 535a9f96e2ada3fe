"""Turns a data frame into the plain values that the same table would have in a file. It imports neither pandas nor numpy."""

from __future__ import annotations

import datetime
import json
import math
import numbers
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from typing import IO, Any, Protocol, runtime_checkable

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError

LEVELS_KEY = "p2pcodistill:levels"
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

    def dropna(self) -> Any: ...


def columns_of(frame: object, source: str, is_needed: Callable[[str], bool] = bool) -> dict[str, list[Any]]:
    """The cells of each column of `frame`, by its name as text, which may be "". Gaps are None, and the index is no column.

    `frame` may also be a mapping from names to cells, and `source` is what messages call it. Raises DataError, also
    if two columns have a name that `is_needed`.
    """
    if not isinstance(frame, DataFrame | Mapping):
        raise DataError(
            f"{source} is of the type {type(frame).__name__}: give a data frame of pandas, with named columns"
        )
    named = [("" if plain(name) is None else str(name), cells) for name, cells in frame.items()]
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
        values = _values_of(cells.dropna())
        known = iter([each if type(each) is float and each == each else plain(each) for each in values])
        return [None if is_gap else next(known) for is_gap in cells.isna().tolist()]
    if isinstance(cells, str | bytes | Mapping) or not isinstance(cells, Iterable):
        raise DataError(f"the column {name!r} of {source} is no list: give it a value for every row")
    return [*map(plain, cells)]


def _values_of(series: Any) -> Iterable[Any]:
    """A float32 is the number that pandas shows and writes: 0.1, and not 0.10000000149, which would equal no setting."""
    values: list[Any] = series.tolist()
    if values and isinstance(values[0], float) and (array := series.to_numpy()).dtype.char in "ef":
        return map(float, map(str, array))
    return values


def plain(value: Any) -> Any:
    """`value` in the types of JSON. What has none there, such as a date or an interval, becomes the text that CSV has."""
    if type(value) in _PLAIN:
        return value
    match value:
        case float() | Decimal():
            return None if math.isnan(value) else float(value)
        case str():
            return str(value)
        case datetime.date() | datetime.time() | datetime.timedelta():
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
            if isinstance(listed, float) and isinstance(value, numbers.Real):  # see `_values_of`
                return plain(float(str(value)))
            has_floats = isinstance(listed, list) and float in map(type, listed)
            return plain([*value] if has_floats and isinstance(value, Iterable) else listed)
    return str(value)


def index_names(frame: object) -> list[str]:
    """The names of the levels of the index that no column has, if `frame` is a data frame."""
    if not isinstance(frame, DataFrame):
        return []
    columns = {simplified(str(name)) for name, _ in frame.items()}
    levels = [str(name) for name in frame.index.names if name is not None]
    return [level for level in levels if simplified(level) not in columns]


def index_advice(message: str, source: str, levels: Iterable[str]) -> str | None:
    """What to say in place of a reader's `message`, if it names one of the `index_names` of `source`. A reader has not seen
    those names, so it can only have missed such a column."""
    for level in levels:
        if repr(simplified(level)) in simplified(message):
            return f"{level!r} is the index of {source}, and not a column: call reset_index() on it"
    return None


def levels_of(frame: object) -> dict[str, list[Any]]:
    """The categories of each categorical column, in their order, if `frame` is a data frame."""
    columns = frame.items() if isinstance(frame, DataFrame | Mapping) else ()
    return {
        str(name): [*map(plain, _values_of(categories))]
        for name, cells in columns
        if (categories := getattr(getattr(cells, "dtype", None), "categories", None)) is not None
    }


def write_columns(columns: Mapping[str, list[Any]], levels: Mapping[str, list[Any]], file: IO[bytes]) -> None:
    """Write the results of `columns_of` and `levels_of` as JSON Lines. Their byte-order mark overrules any
    `task.format.encoding`. Any levels take the first line, under `LEVELS_KEY`."""
    file.write("\ufeff".encode())
    if levels:
        file.write(json.dumps({LEVELS_KEY: levels}).encode() + b"\n")
    for cells in zip(*columns.values(), strict=True):
        file.write(json.dumps(dict(zip(columns, cells, strict=True))).encode() + b"\n")
    file.flush()
