"""Writes CSV and TSV in which text stays text: nothing that is written runs as a formula in a spreadsheet."""

from __future__ import annotations

import csv
import json
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from p2pcodistill.core.files.atomic import replacing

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


def write_csv(path: Path, parts: Iterable[Part]) -> None:
    """Replace `path` with the rows of `parts`, which have the same columns, all or nothing. Only the owner can read it."""
    with replacing(path) as partial:
        write_delimited(partial, parts, ",", re.compile(_NEGATIVE).fullmatch)


def write_delimited(
    path: Path, parts: Iterable[Part], separator: str, is_number: Callable[[str], object]
) -> None:
    """Write `parts`, which have the same columns. A text that `is_number` may begin with a sign."""
    splits = ",;\t\r\n" if separator == "\t" else ";\t\r\n"
    with path.open("w", encoding="utf-8", errors="replace", newline="") as file:
        writer = csv.writer(file, delimiter=separator)
        for index, part in enumerate(parts):
            if index == 0:
                writer.writerow(_as_one_cell(_harmless(part, splits, is_number)))
            columns = [_harmless(cells, splits, is_number) for cells in part.values()]
            writer.writerows(map(_as_one_cell, zip(*columns, strict=True)))


def text_of(cell: Any) -> str:
    """A cell as a text file holds it."""
    match cell:
        case str():
            return cell
        case None:
            return ""
        case bool() | list() | tuple() | dict():
            return json.dumps(json_value(cell), ensure_ascii=False)
        case bytes():
            return cell.decode(errors="backslashreplace")
    return "" if cell != cell else str(cell)


def json_value(cell: Any) -> Any:
    """A cell as JSON can hold it."""
    match cell:
        case float():
            return cell if math.isfinite(cell) else None
        case None | str() | int():
            return cell
        case list() | tuple():
            return [*map(json_value, cell)]
        case dict():
            return {str(key): json_value(value) for key, value in cell.items()}
    return text_of(cell)


def _may_run(text: str, is_number: Callable[[str], object]) -> bool:
    return bool(_FORMULA.match(text)) and text != "-" and not is_number(text) and not _FIGURES.fullmatch(text)


def _harmless(cells: Iterable[Any], splits: str, is_number: Callable[[str], object]) -> list[str]:
    """The cells as texts, with an apostrophe before all that a spreadsheet would run. Negative numbers stay numbers.

    One that expects another separator does not see the quotes around a cell, so any of `splits` may begin a new cell there.
    """

    def defused(found: re.Match[str]) -> str:
        gap, sign = found.groups()
        last = max(map(gap.rfind, splits)) + 1
        return f"{gap[:last]}'{gap[last:]}{sign}" if sign and last else found[0]

    texts = [cell if type(cell) is str else text_of(cell) for cell in cells]
    joined = "\0" + "\0".join(texts)
    if _HAS_FORMULA.search(joined) or joined.count("\0") > len(texts):
        texts = [f"'{text}" if _may_run(text, is_number) else text for text in texts]
    if any(split in joined for split in splits):
        texts = [_BEFORE_SIGN.sub(defused, text) for text in texts]
    return texts


def _as_one_cell(row: Sequence[str]) -> Sequence[str]:
    """The row, harmless even if it is not split: with a decimal comma, `-1,2+f()` is a formula, but not after a space."""
    if row[0].startswith(("-", "+")) and _CALL.search("".join(row)):
        return [f" {row[0]}", *row[1:]]
    return row
