"""Finds the wanted columns of a table by their names, and turns values into text."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

from p2pcodistill.config.tasks.models import simplified
from p2pcodistill.errors import DataError

Columns: TypeAlias = Mapping[str, str]
"""The wanted columns: for each key of the configuration, the name that the user gave."""
Row: TypeAlias = tuple[str, Sequence[str]]
"""Where a row is, such as `notes.csv, line 7`, and the wanted values: "" for those that are missing."""
_MAX_SHOWN_CHARS = 60


def find_columns(names: Sequence[object], columns: Columns, source: object) -> list[int]:
    """The index of each of `columns` among a table's `names`. Raises DataError if one is missing or ambiguous."""
    plain = [simplified(str(name)) for name in names]
    found = []
    for key, wanted in columns.items():
        places = [index for index, name in enumerate(names) if name == wanted] or [
            index for index, name in enumerate(plain) if name == simplified(wanted)
        ]
        if len(places) > 1:
            raise DataError(f"{source} has {len(places)} columns called {wanted!r}: rename all but one")
        if not places:
            known = ", ".join(repr(shorten(str(name))) for name in names if str(name).strip())
            raise DataError(
                f"{source} has no column {wanted!r}: set {key} to one of its columns ({known or 'none'})"
            )
        found.append(places[0])
    return found


def shorten(text: str) -> str:
    """`text` in one line, cut if it is long, for messages."""
    text = " ".join(text.split())
    return text if len(text) <= _MAX_SHOWN_CHARS else f"{text[: _MAX_SHOWN_CHARS - 3]}..."


def as_text(value: Any, place: str, column: str) -> str:
    """A value as it would stand in a CSV file; "" if it is missing. Raises DataError for lists, dates and the like."""
    match value:
        case str():
            return value
        case None:
            return ""
        case bool():
            return str(value).lower()
        case int():
            return str(value)
        case float():  # a column of whole numbers becomes one of floats if a value is missing
            return "" if math.isnan(value) else str(int(value)) if value.is_integer() else str(value)
    raise DataError(f"{place}: the column {column!r} does not hold text: name one that does")
