"""What the cells of a table mean: missing values, and numbers as people write them."""

from __future__ import annotations

import re
from collections.abc import Iterable

MISSING = frozenset(
    (
        *("NA", "N/A", "n/a", "<NA>", "NULL", "null", "NaN", "nan", "NaT", "\\N", "?", "."),
        *("#N/A", "#NULL!", "#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!"),
    )
)
"""What R, pandas, databases, SAS and Excel write for a missing value. Not `None` and `-`: these may be answers."""

_MAX_NUMBER_CHARS = 64
_GROUP_MARKS = " '’\u00a0\u202f"
_WIDE = str.maketrans("０１２３４５６７８９．，＋－−", "0123456789.,+--")
_NUMBERS = {
    mark: re.compile(
        rf"[+-]?(?:(?:\d+|[1-9]\d{{0,2}}(?:[{other}{_GROUP_MARKS}]\d{{3}})+)(?:[{mark}]\d*)?|[{mark}]\d+)(?:[eE][+-]?\d+)?",
        re.ASCII,
    )
    for mark, other in (".,", ",.")
}
_PLAIN = {
    mark: str.maketrans({mark: ".", other: None} | dict.fromkeys(_GROUP_MARKS))
    for mark, other in (".,", ",.")
}


def parse_number(text: str, decimal: str) -> float | None:
    """The number that `text` spells with this `decimal` mark, perhaps with thousands set apart; None if it spells none."""
    text = text.strip() if text.isascii() else text.translate(_WIDE).strip()
    if len(text) > _MAX_NUMBER_CHARS or not _NUMBERS[decimal].fullmatch(text):
        return None
    return float(text.translate(_PLAIN[decimal]))


def is_number(text: str) -> bool:
    """Whether `text` spells a number, with either decimal mark."""
    return parse_number(text, ".") is not None or parse_number(text, ",") is not None


def decimal_mark_of(cells: Iterable[object]) -> str | None:
    """The decimal mark of these cells; None if they have both, or only numbers like 1,234 that leave it open."""
    marks = set()
    for cell in cells:
        if isinstance(cell, str) and ("," in cell or "." in cell):
            possible = [mark for mark in ".," if parse_number(cell, mark) is not None]
            if len(possible) == 1:
                marks.add(possible[0])
    return marks.pop() if len(marks) == 1 else None
