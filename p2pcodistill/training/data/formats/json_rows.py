"""Reads rows from JSON: an object on each line, a list of objects, such a list under a key, or columns as pandas writes
them."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import Any, TypeAlias

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import MAX_COLUMNS, ColumnNames, Columns, listed
from p2pcodistill.training.data.formats.base import SAMPLE_ROWS, Rows, Table
from p2pcodistill.training.data.formats.data_frames import LEVELS_KEY
from p2pcodistill.training.data.formats.json_stream import JsonStream
from p2pcodistill.training.data.formats.text import opened_text

_Keys: TypeAlias = tuple[str, ...]
_Objects: TypeAlias = Generator[tuple[int, dict[str, Any]]]
_MAX_DEPTH = 3
_MAX_LISTS = 1000


class JsonTable(Table):
    """Its columns are the keys of all rows. Where a row lacks one, the value is None."""

    def __init__(self, path: Path, format: TableFormat, wanted: Columns, *, has_lines: bool) -> None:
        """`has_lines`: the file's name says that each line is a row."""
        super().__init__(path, format)
        self._path = path
        self._keys: _Keys | None = None
        """The way to the list of rows; None if there is no list around them."""
        self._frame: list[dict[str, Any]] | None = None
        """All rows, if the file is one object of columns."""
        self._factors: dict[str, Any] = {}
        """The levels of the categorical columns, if the file was written from a data frame."""
        self._find_rows(wanted, has_lines=has_lines)
        self._row_word = "line" if self._keys is None and self._frame is None else "entry"
        self._read_names(SAMPLE_ROWS)
        if not self._columns.names and self._knows_all_names:
            raise DataError(f"{path} is empty: add rows, or remove it from the data")

    @property
    def names(self) -> tuple[str, ...]:
        """See `Table`. Any row may add one, so this takes a pass over the file."""
        if not self._knows_all_names:
            self._read_names(None)
        return super().names

    def has(self, name: str) -> bool:
        """See `Table`."""
        return super().has(name) or (bool(self.names) and super().has(name))

    def guesses(self, columns: Sequence[str]) -> Iterator[str]:
        """See `Table`. This takes a pass over the file."""
        if self._keys and self.format.json_key is None:
            key = ".".join(self._keys)
            yield f'only the rows of {self.source} show which list is meant: set task.format.json_key = "{key}"'
        for name in filter(ColumnNames(self.names).__contains__, columns):
            if len(spellings := self._spellings[self.find(name)]) > 1:
                yield f"{self.source} has the keys {listed(spellings)}: spell them alike, or rename all but one"

    def _read_names(self, max_rows: int | None) -> None:
        names: list[str] = []
        seen: set[str] = set()
        num_rows = 0
        with closing(self._objects()) as objects:
            for _, row in islice(objects, max_rows):
                num_rows += 1
                if not row.keys() <= seen:
                    names += [name for name in row if name not in seen]
                    seen.update(row)
                    if len(seen) > MAX_COLUMNS:
                        raise DataError(
                            f"{self.source} has more than {MAX_COLUMNS:,} keys, which is the limit"
                        )
        every = ColumnNames(names)
        self._spellings = {name: every.spellings(name) for name in names}
        self._columns = ColumnNames([name for name in names if self._spellings[name][:1] == [name]])
        self._knows_all_names = num_rows != max_rows

    def saved_rows(self, columns: Sequence[str], after: int = 0) -> Rows:
        """See `Table`. Of keys that differ only in case, a row's value is that of the very name, if it has it."""
        return self._rows([name if name in self._spellings else self.find(name) for name in columns])

    def _rows(self, names: Sequence[str]) -> Rows:
        wanted = set(names)
        # In a row with no other keys than these, a name that is not there has no other spelling either.
        plain = {name for name, spellings in self._spellings.items() if len(spellings) == 1}
        plain = plain if wanted <= plain else set()
        with closing(self._objects()) as objects:
            for number, row in objects:
                if row.keys() >= wanted or row.keys() <= plain:
                    values = [row.get(name) for name in names]
                else:
                    own = ColumnNames(list(row))
                    places = (own.index(name, self.place(number)) for name in names)
                    values = [None if index is None else row[own.names[index]] for index in places]
                if row:
                    yield number, values

    def _levels(self, name: str) -> Sequence[Any]:
        return levels if isinstance(levels := self._factors.get(name), list) else ()

    @contextmanager
    def _stream(self) -> Iterator[JsonStream]:
        with opened_text(self._path, self.format.encoding) as text:
            yield JsonStream(text, self._path)

    def _objects(self) -> _Objects:
        if self._frame is not None:
            yield from enumerate(self._frame, 1)
            return
        with self._stream() as stream:
            if self._keys is None:
                while stream.peek():
                    number = stream.line
                    row = self._as_row(stream.value(), number)
                    if number == 1 and isinstance(row.get(LEVELS_KEY), dict):
                        self._factors = row[LEVELS_KEY]
                    else:
                        yield number, row
                return
            for number, _ in enumerate(_entries_under(stream, self._keys), 1):
                yield number, self._as_row(stream.value(), number)
            if stream.peek():
                raise stream.invalid("more follows the list of rows")

    def _as_row(self, value: Any, number: int) -> dict[str, Any]:
        if isinstance(value, dict):
            return value
        if isinstance(value, list) and len(value) == len(self.format.columns) > 0:
            return dict(zip(self.format.columns, value, strict=True))
        raise DataError(
            f'{self.place(number)} is not a JSON object: each must be one, such as {{"text": "..."}}, or a list with a '
            "value for each of task.format.columns"
        )

    def _find_rows(self, wanted: Columns, *, has_lines: bool) -> None:
        key = self.format.json_key
        with self._stream() as stream:
            first = stream.peek()
            if first == "[" and not (has_lines and self.format.columns):
                self._keys = ()
            if first != "{":
                return
            lists: dict[_Keys, list[str]] = {}
            own = ColumnNames(_survey(stream, (), lists))
            if stream.peek():  # another object follows
                return
        if key is not None:
            self._keys = next((keys for keys in lists if ".".join(keys) == key), None)
            if self._keys is None:
                raise DataError(f"{self.source} has no rows under {key!r}: {_choose_among(lists)}")
            return
        is_row = bool(wanted) and all(name in own for name in wanted.values())
        if has_lines and (is_row or not wanted):
            return
        if is_row or not lists:
            if not has_lines:  # the object may be one of columns, or of rows by their ids
                with self._stream() as stream:
                    self._frame = _rows_of_frame({key: stream.value() for key in stream.members()})
            return
        fitting = [
            keys
            for keys, names in lists.items()
            if all(map(ColumnNames(names).__contains__, wanted.values()))
        ]
        if has_lines and not fitting:
            return
        if len(fitting or lists) > 1:
            raise DataError(
                f"{self.source} has several lists of rows: {_choose_among(fitting or list(lists))}"
            )
        [self._keys] = fitting or lists


def _rows_of_frame(whole: dict[str, Any]) -> list[dict[str, Any]] | None:
    """None if the object is a single row."""
    parts = list(whole.values())
    names, data = whole.get("columns"), whole.get("data")
    if isinstance(names, list) and isinstance(data, list) and _are_lists(data, len(names)):
        return [dict(zip(map(str, names), row, strict=True)) for row in data]
    if parts and all(isinstance(part, dict) for part in parts):
        # Either each part is a column, whose keys are the numbers or ids of rows, or each is a row under its id.
        if not all(any(map(str.isdigit, index)) for index in parts[0]):
            return parts
        if all(part.keys() == parts[0].keys() for part in parts):
            return [{name: part[index] for name, part in whole.items()} for index in parts[0]]
    if len(parts) > 1 and isinstance(parts[0], list) and _are_lists(parts, len(parts[0])):
        return [dict(zip(whole, row, strict=True)) for row in zip(*parts, strict=True)]
    return None


def _are_lists(values: list[Any], length: int) -> bool:
    return all(isinstance(value, list) and len(value) == length for value in values)


def _survey(stream: JsonStream, way: _Keys, lists: dict[_Keys, list[str]]) -> list[str]:
    """Read over the value that comes next, at the end of `way`, and return its keys if it is an object. Adds to `lists` the
    way to each list of objects within it, with the keys of its first entry."""
    keys: list[str] = []
    if stream.peek() == "[":
        for index, _ in enumerate(stream.entries()):
            entry = stream.value()
            if index == 0 and isinstance(entry, dict) and len(lists) < _MAX_LISTS:
                lists[way] = list(entry)
    elif stream.peek() == "{" and len(way) < _MAX_DEPTH:
        for key in stream.members():
            if len(keys) < MAX_COLUMNS:
                keys.append(key)
            _survey(stream, (*way, key), lists)
    else:
        stream.value()
    return keys


def _entries_under(stream: JsonStream, keys: _Keys) -> Iterator[None]:
    """Stop before each entry of the list that `keys` lead to, and read over all else."""
    if not keys:
        yield from stream.entries()
        return
    for key in stream.members():
        if key == keys[0]:
            yield from _entries_under(stream, keys[1:])
        else:
            _survey(stream, (), {})


def _choose_among(ways: Sequence[_Keys] | dict[_Keys, list[str]]) -> str:
    return f"set task.format.json_key to one of its lists ({listed(['.'.join(keys) for keys in ways])})"
