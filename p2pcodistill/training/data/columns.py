"""Finds the columns of a table by their names, and says what is there instead without showing anybody's data."""

from __future__ import annotations

import difflib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TypeAlias

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError

Columns: TypeAlias = Mapping[str, str]
"""The wanted columns: for each key of the configuration, the name that the user gave."""

MAX_COLUMNS = 250_000
_MAX_SHOWN_CHARS = 60
_MAX_SHOWN_NAMES = 12
_MAX_COMPARED_NAMES = 5000
_MAX_NAME_WORDS = 4


class ColumnNames:
    """The names of a table's columns, which are found whatever their case and spaces."""

    def __init__(self, names: Sequence[str]) -> None:
        self.names = names
        self._places: dict[str, list[int]] = defaultdict(list)
        for index, name in enumerate(names):
            if name:
                self._places[simplified(name)].append(index)

    def __contains__(self, name: str) -> bool:
        return simplified(name) in self._places

    def spellings(self, name: str) -> list[str]:
        """The names that differ from `name` only in case and spaces, in their order."""
        return [self.names[index] for index in self._places.get(simplified(name), [])]

    def index(self, name: str, source: object) -> int | None:
        """The place of a column; None if there is none. Raises DataError if there are several."""
        alike = self._places.get(simplified(name), [])
        places = [index for index in alike if self.names[index] == name] or alike
        if len(places) > 1:
            raise DataError(f"{source} has {len(places)} columns called {name!r}: rename all but one")
        return places[0] if places else None


def listed(names: Sequence[str], *, like: str = "") -> str:
    """A few of `names` for a message. Of many, those come first that are most `like` the one that was looked for."""
    names = [name for name in names if name]
    shown = names
    if len(names) > _MAX_SHOWN_NAMES:
        short = [name for name in names[:_MAX_COMPARED_NAMES] if len(name) <= _MAX_SHOWN_CHARS]
        shown = list(dict.fromkeys(difflib.get_close_matches(like, short) + names))[:_MAX_SHOWN_NAMES]
    more = f" and {len(names) - len(shown)} more" if len(names) > len(shown) else ""
    return (", ".join(repr(shorten(name)) for name in shown) or "none") + more


def is_short(text: str) -> bool:
    """Whether `text` is as short as a name or a label. A longer one may be somebody's note, which no message shows."""
    return len(text) <= _MAX_SHOWN_CHARS and len(text.split()) <= _MAX_NAME_WORDS


def shorten(text: str) -> str:
    """`text` in one line, cut if it is long, for messages."""
    text = " ".join(text[: 10 * _MAX_SHOWN_CHARS].split())
    return text if len(text) <= _MAX_SHOWN_CHARS else f"{text[: _MAX_SHOWN_CHARS - 3]}..."
