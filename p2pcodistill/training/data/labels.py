"""Matches the labels in a table to a task's classes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import is_short, listed
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.values import LabelledValue, answer_of, spelling_of

_NUMBER = re.compile(r"[+-]?\d{1,30}(?:\.\d{1,30})?", re.ASCII)
_WHOLE = re.compile(r"([+-]?\d{1,30})(?:[.,]0+)?", re.ASCII)
_QUOTED = re.compile("'([^']*)'|\"([^\"]*)\"")
_MAX_KNOWN = 100_000


class Answers:
    """Finds yes and no among some `simplified` names, in any spelling. 1 and 0 only count if the names are these two."""

    def __init__(self, names: Sequence[str]) -> None:
        self._is_asked = len(names) == 2 and {answer_of(name, is_asked=True) for name in names} == {
            True,
            False,
        }
        answers = [answer_of(name, is_asked=self._is_asked) for name in names]
        self._places = {
            answer: answers.index(answer) for answer in (True, False) if answers.count(answer) == 1
        }

    def index_of(self, plain: str) -> int | None:
        """The place of the name that gives the same answer as `plain`; None if there is none."""
        answer = answer_of(plain, is_asked=self._is_asked)
        return None if answer is None else self._places.get(answer)


class ClassFinder:
    """Finds the class of a label, whatever its case and spaces.

    A spreadsheet makes 1.0 of 1 and 1 of 01, so whole numbers are compared as numbers, unless the classes are codes such as
    250 and 401.9. All spellings of yes are equal, and so are those of no. No other label is changed: E11.0 is not E11.
    """

    def __init__(self, classes: Sequence[str]) -> None:
        self._classes = classes
        self._known = {name: index for index, name in enumerate(classes)}
        self._plain = {simplified(name): index for index, name in enumerate(classes)}
        self._numbers: dict[Decimal, int | None] = {}  # None: several classes are this number
        for name, index in self._plain.items():
            if _NUMBER.fullmatch(name):
                self._numbers[Decimal(name)] = None if Decimal(name) in self._numbers else index
        free = "".join(mark for mark in ",;|" if not any(mark in name for name in classes))
        self._between = re.compile(f"[{free}\n]")
        self._answers = Answers([*self._plain])
        self._has_codes = any(number != int(number) for number in self._numbers)

    def find(self, table: Table, value: Any, row: int, column: str) -> int | None:
        """The index of the class of a `value` of `table`; None if it is missing. A class may be called `NA`.

        Raises DataError if it is another label.
        """
        label = table.as_written(value, row, column)
        index = self._index_of(label, is_number=not isinstance(value, str | bytes))
        if index is None and isinstance(value, LabelledValue):
            code = table.as_written(value.code, row, column)
            index = self._index_of(code, is_number=not isinstance(value.code, str))
        if index is None and not table.is_missing(value if isinstance(value, str) else label):
            shown = f"the label {label.strip()!r}" if is_short(label) else f"the long text in {column!r}"
            raise DataError(
                f"{table.place(row)}: {shown} is not one of task.classes ({listed(self._classes, like=label[:60])}): "
                "correct it, or add it to the classes at all sites"
            )
        return index

    def find_all(self, table: Table, value: Any, row: int, column: str) -> list[int] | None:
        """The ascending indices of several labels: a list, or a text with `,` `;` or `|` between them, perhaps as Python
        prints a list. An empty text or list has none; None if the value is missing. Raises DataError like `find`."""
        if not isinstance(value, list | tuple):
            text = table.as_written(value, row, column).strip()
            if self._index_of(text, is_number=not isinstance(value, str | bytes)) is not None:
                value = [value]
            elif text and table.is_missing(text):
                return None
            else:
                value = self._split(text)
        found = {self.find(table, label, row, column) for label in value}
        return sorted(index for index in found if index is not None)

    def _split(self, text: str) -> list[str]:
        if not (text.startswith("[") and text.endswith("]")):
            return self._between.split(text)
        return [single or double for single, double in _QUOTED.findall(text)] or re.split(
            r"[,\s]", text[1:-1]
        )

    def _index_of(self, label: str, *, is_number: bool) -> int | None:
        if (index := self._known.get(label)) is not None:
            return index
        plain = simplified(label)
        if (index := self._plain.get(plain)) is None:
            if (index := self._answers.index_of(spelling_of(plain))) is not None:
                return index
            if is_number and _NUMBER.fullmatch(plain):  # the file has not kept its spelling
                return self._numbers.get(Decimal(plain))
            if not self._has_codes and (whole := _WHOLE.fullmatch(spelling_of(plain))):
                index = self._numbers.get(Decimal(whole[1]))
        if index is not None and len(self._known) < _MAX_KNOWN:
            self._known[label] = index
        return index
