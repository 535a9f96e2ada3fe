"""The first values of a table's columns, which show their types. Nodes import this, so it needs no numpy."""

from __future__ import annotations

import re
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.values import LabelledValue, answer_of

MIN_ROWS_OF_IDS = 20
_NAME_OF_IDS = re.compile(
    r"(?:^|[\W_])(?:id|mrn)$|^unnamed: \d+$|^(?:patient|subject|record|case|row)(?:id|[\W_]?index)$|^index$"
)


class Sample:
    """Values of a column that are not missing: all as `texts`, and some as `numbers`."""

    def __init__(self) -> None:
        self.texts: list[str] = []
        self.numbers: list[float] = []
        self._labelled: set[Any] = set()
        self.is_factor = False
        """Whether the table of the first value declares the column as categories."""

    def add(self, table: Table, value: Any, row: int, column: str) -> bool:
        """Add a cell, and return whether it has a value. Raises DataError for lists, and for numbers that may be two."""
        if table.is_missing(value):
            return False
        self.is_factor = self.is_factor if self.texts else table.is_factor(column)
        self.texts.append(text := table.as_written(value, row, column))
        number = table.as_number(value, row, column)
        if isinstance(value, LabelledValue):
            self._labelled.add(value.code)
        # Yes and no can be read as numbers, but do not make a column one of numbers.
        if number is not None and (
            isinstance(value, LabelledValue)
            or not text.rstrip()[-1:].isalpha()
            or answer_of(simplified(text)) is None
        ):
            self.numbers.append(number)
        return True

    @property
    def has_numbers(self) -> bool:
        """If most values are numbers, the others are mistakes, which the reader will name. Codes are no numbers if most of
        them have labels, while a scale may have labels at its ends."""
        has_labels = 2 * len(self._labelled) > len({*self.numbers})
        return 2 * len(self.numbers) >= len(self.texts) and not has_labels and not self.is_factor

    def has_ids(self, name: str, *, is_asked_for: bool) -> bool:
        """Whether a model could only learn the rows by heart from this column."""
        if len(self.texts) < MIN_ROWS_OF_IDS:
            return False
        if not self.has_numbers:
            is_named_so = _NAME_OF_IDS.search(name) is not None and not is_asked_for
            return len({*self.texts}) > len(self.texts) / (10 if is_named_so else 2)
        distinct = sorted({*self.numbers})
        if is_asked_for or not all(number.is_integer() for number in distinct):
            return False
        is_counting = len(distinct) == len(self.numbers) == distinct[-1] - distinct[0] + 1
        return is_counting or (
            _NAME_OF_IDS.search(name) is not None and len(distinct) > len(self.numbers) / 10
        )
