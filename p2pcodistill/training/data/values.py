"""What the cells of a table mean: missing values, yes and no, labels, and numbers as people write them."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any, Self

from p2pcodistill.assembly.config.tasks.table_format import simplified

MISSING = frozenset((
    "NA", "N/A", "n/a", "<NA>", "NULL", "null", "NaN", "nan", "NaT", "\\N", "?", ".",
    "#N/A", "#NULL!", "#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!", "#SPILL!", "#CALC!",
    "#NV", "#WERT!", "#BEZUG!", "#ZAHL!",  # German
    "#VALEUR!", "#NOM?", "#NOMBRE!", "#NUL!",  # French
    "#N/D", "#¡VALOR!", "#¡DIV/0!", "#¡REF!", "#¡NUM!", "#¿NOMBRE?",  # Spanish
    "#VALOR!", "#VALORE!", "#RIF!", "#NOME?", "#NÚM!",  # Portuguese and Italian
    "#N/B", "#WAARDE!", "#DEEL/0!", "#VERW!", "#NAAM?", "#GETAL!",  # Dutch
    "#I/T", "#SAKNAS!", "#PUUTTUU!",  # Nordic
    "#Н/Д", "#ЗНАЧ!", "#ДЕЛ/0!",  # Russian
))  # fmt: skip
"""What R, pandas, databases, SAS and Excel write for a missing value. Not `None` and `-`: these may be answers."""

GAP_CODES = frozenset((
    0, 9, 77, 88, 98, 99, 777, 888, 998, 999, 8888, 9998, 9999, 99999, 999999,
    -1, -7, -8, -9, -77, -88, -98, -99, -888, -999, -9999,
))  # fmt: skip
"""Numbers that often stand for a missing value."""
ANSWERS = (
    ("true", "false"), ("yes", "no"), ("y", "n"),
    ("ja", "nein"), ("wahr", "falsch"), ("ja", "nee"), ("ja", "nej"),
    ("oui", "non"), ("vrai", "faux"),
    ("si", "no"), ("sí", "no"), ("sì", "no"), ("sim", "não"), ("sim", "nao"),
    ("verdadero", "falso"), ("vero", "falso"), ("checked", "unchecked"),
)  # fmt: skip
"""Yes and no."""
ANSWERS_IF_ASKED = (("1", "0"), ("t", "f"), ("j", "n"))
"""These only say yes and no where nothing else can be meant."""
_ANSWERS, _ANSWERS_IF_ASKED = (
    {word: word == pair[0] for pair in pairs for word in pair} for pairs in (ANSWERS, ANSWERS_IF_ASKED)
)
_WHOLE = re.compile(r"(?:\+|(-))?(?:(\d{1,30})(?:[.,]0{1,2})?|[.,]0{1,2})", re.ASCII)
_WITH_UNIT = re.compile(r"\s*([+−-]?[\d.,]*\d)\s*((?:[^\W\d_]|[%‰°€$£×]|/(?!\d))[^\n]{0,19}?)\s*")
_WITH_CURRENCY = re.compile(r"\s*([€$£¥])\s*([+−-]?[\d.,]*\d)\s*")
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


class LabelledValue(str):
    """The label of a value in a file of SPSS, Stata, SAS or R. Where a number is needed, its `code` counts."""

    __slots__ = ("code",)
    code: float | str

    def __new__(cls, label: str, code: float | str) -> Self:
        made = super().__new__(cls, label)
        made.code = code
        return made


def with_labels(cells: list[Any], labels: Mapping[Any, str]) -> list[Any]:
    """`cells`, with those that are codes in `labels` as `LabelledValue`."""
    known = {code: LabelledValue(label, code) for code, label in labels.items() if label.strip()}
    return [known.get(cell, cell) for cell in cells] if known else cells


def labels_by_code(labels: Mapping[Any, str]) -> list[Any]:
    """All `labels` as `LabelledValue`, in the order of their codes."""
    return with_labels(sorted(labels, key=lambda code: (isinstance(code, str), code)), labels)


def answer_of(plain: str, *, is_asked: bool = False) -> bool | None:
    """Whether a `simplified` text says yes or no; None if neither. If the column `is_asked` for one of the two, 1 and 0 and
    more letters count, too."""
    return _ANSWERS.get(plain, _ANSWERS_IF_ASKED.get(plain) if is_asked else None)


def spelling_of(text: str) -> str:
    """A category without case, spaces, and the decimals of a whole number. Leading zeros stay, as in a code."""
    plain = simplified(text)
    return (whole[1] or "") + (whole[2] or "0") if (whole := _WHOLE.fullmatch(plain)) else plain


def spelt(number: float | Decimal) -> str:
    """A column of whole numbers becomes one of floats if a value is missing, so 1.0 is spelt 1."""
    is_whole = isinstance(number, int) or (math.isfinite(number) and number == int(number))
    return str(int(number) if is_whole else number)


def split_unit(text: str) -> tuple[str, str] | None:
    """The number and the unit of a cell such as `120 mmHg`, `58%` or `$5`; None for other cells."""
    if len(text) > _MAX_NUMBER_CHARS or is_number(text):
        return None
    if (found := _WITH_UNIT.fullmatch(text)) and is_number(found[1]):
        return found[1], found[2]
    return (found[2], found[1]) if (found := _WITH_CURRENCY.fullmatch(text)) and is_number(found[2]) else None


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
    marks: set[str] = set()
    for cell in cells:
        if isinstance(cell, str) and (
            "," in cell or ("." in cell and (marks != {"."} or cell.count(".") > 1))
        ):
            possible = [mark for mark in ".," if parse_number(cell, mark) is not None]
            if len(possible) == 1:
                marks.add(possible[0])
    return marks.pop() if len(marks) == 1 else None
