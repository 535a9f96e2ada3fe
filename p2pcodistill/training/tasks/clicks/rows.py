"""Brings rows of clicks into one form, however pandas, spreadsheets and databases have written them.

In this form, 40 values are separated by tabs: the label (1: clicked), 13 integers and 26 categories. Missing values are
empty.
"""

from __future__ import annotations

import csv
import re

from p2pcodistill.errors import DataError

NUM_INTEGERS = 13
NUM_CATEGORIES = 26
NUM_COLUMNS = 1 + NUM_INTEGERS + NUM_CATEGORIES
NAMES = ("label", *(f"i{i + 1}" for i in range(NUM_INTEGERS)), *(f"c{k + 1}" for k in range(NUM_CATEGORIES)))

_SEPARATORS = "\t;,|"
# Bytes that are not valid in the file's encoding are read as lone surrogates.
_ROW = re.compile("[01]" + r"\t(?:-?[0-9]{1,18})?" * NUM_INTEGERS + r"\t[^\t\ud800-\udfff]*" * NUM_CATEGORIES)
_INTEGER = re.compile("-?[0-9]{1,18}")
# pandas writes 260.0 for 260 in columns with gaps, and spreadsheets 260,0 in many countries.
_WHOLE_NUMBER = re.compile(r"\+?(-?[0-9]{1,18})(?:[.,]0*)?")
_EXPONENT = re.compile(r"-?[0-9](?:[.,][0-9]+)?[eE][+-]?[0-9]{1,2}")
_UNTIDY = re.compile(r'(?:^|\t)[ "]| (?:\t|$)')
_QUOTED = re.compile(r'"([^\t]*)"')
MISSING = frozenset({"", "nan", "NaN", "NULL", "<NA>", r"\N"})
"""How tools write a missing value, whatever the column."""
_MISSING_INTEGERS = MISSING | {
    "NA",
    "N/A",
    "#N/A",
    "None",
    "null",
}  # in other columns, these may be categories
_LABELS = {"true": "1", "false": "0"}


class RowFormat:
    """How the rows of one file are written, judging by its first lines."""

    def __init__(self, sample: str, source: object) -> None:
        """`source` is the file's name in messages."""
        self._source = source
        lines = sample.splitlines()
        has_tabs = any(line.count("\t") >= NUM_INTEGERS for line in lines)
        self._separator = "\t" if has_tabs else max(_SEPARATORS, key=sample.count)
        self._has_index = False

    def is_header(self, line: str) -> bool:
        """Whether the first line of a file names its columns. Raises DataError if they are not in Criteo's order."""
        names = [name.strip(' "').lower() for name in self._split(line)]
        if len(names) <= NUM_INTEGERS or not all(map(_is_name, names[1:NUM_COLUMNS])):
            return False
        # pandas also writes the index of its rows, in a column without a name.
        self._has_index = len(names) == NUM_COLUMNS + 1 and names[0] in ("", "unnamed: 0")
        known = [name for name in names if name in NAMES]
        if known != [name for name in NAMES if name in known]:
            raise DataError(
                f"{self._source}: the columns are in another order than label, I1 to I13, C1 to C26: reorder them"
            )
        return True

    def to_tabs(self, line: str) -> str:
        """`line` with tabs between its values."""
        if self._separator == "\t" and not self._has_index:
            return line
        return "\t".join(self._split(line)[self._has_index :])

    def _split(self, line: str) -> list[str]:
        if self._separator == "\t" or '"' not in line:
            return line.split(self._separator)
        return next(csv.reader([line], delimiter=self._separator))


def _is_name(text: str) -> bool:
    return bool(text) and not _WHOLE_NUMBER.fullmatch(text) and text not in _MISSING_INTEGERS


def parse_row(row: str) -> list[str] | None:
    """The 40 values of a row with tabs, or None if it is malformed."""
    if not _ROW.fullmatch(row) or _UNTIDY.search(row):
        row = "\t".join(_tidy(row))
        if not _ROW.fullmatch(row):
            return None
    return row.split("\t")


def _tidy(row: str) -> list[str]:
    values = [_unquoted(value.strip(" \xa0")) for value in row.split("\t")]
    while len(values) > NUM_COLUMNS and not values[-1]:  # a tab at the end of each row
        values.pop()
    values[0] = _LABELS.get(values[0].lower(), values[0])
    for column, value in enumerate(values[: 1 + NUM_INTEGERS]):
        values[column] = "" if column and value in _MISSING_INTEGERS else _tidy_number(value)
    return values


def _tidy_number(text: str) -> str:
    """A whole number as digits alone; anything else as it is. 1.382 may be a fraction or a thousand: it stays an error."""
    text = text.replace("−", "-")
    if number := _WHOLE_NUMBER.fullmatch(text):
        return number[1]
    if _EXPONENT.fullmatch(text) and (value := float(text.replace(",", "."))).is_integer():
        return str(int(value))
    return text


def _unquoted(value: str) -> str:
    quoted = _QUOTED.fullmatch(value)
    return quoted[1].replace('""', '"').strip(" ") if quoted else value


def fault_of(row: str) -> str:
    """What is wrong with a malformed row."""
    values = _tidy(row)
    if len(values) == 1:
        return f"no tabs, which must separate {NUM_COLUMNS} columns"
    if len(values) != NUM_COLUMNS:
        return f"{len(values)} columns instead of {NUM_COLUMNS}"
    if values[0] not in ("0", "1"):
        return f"the label is {_shown(values[0])}, not 0 or 1"
    for value in values[1 : 1 + NUM_INTEGERS]:
        if value and not _INTEGER.fullmatch(value):
            return f"{_shown(value)} is not an integer"
    return "a category is not valid UTF-8: save the file in UTF-8"


def _shown(value: str) -> str:
    return repr(value[:40].encode(errors="replace").decode())
