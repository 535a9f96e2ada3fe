"""Says what is left out of the data, and why: files in folders, and rows of tables."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import DataError, escaped
from p2pcodistill.training.data.formats.base import Table

_MAX_NAMES = 4


def warn_of_left_out(place: object, left_out: Mapping[Path, str]) -> None:
    """Log which files of `place` are left out, if any: {file: why}."""
    if left_out:
        warn(f"left out of {escaped(str(place))}: {escaped(describe_left_out(left_out))}")


def describe_left_out(left_out: Mapping[Path, str]) -> str:
    """A few names for each reason, and how many more there are."""
    names = defaultdict(list)
    for file, why in left_out.items():
        names[why].append(file.name)
    return "; ".join(f"{_some_of(files)} ({why})" for why, files in names.items())


def _some_of(names: list[str]) -> str:
    shown = ", ".join(names[:_MAX_NAMES])
    return f"{shown} and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else shown


class LeftOutRows:
    """Counts the rows that are left out because a value is missing."""

    def __init__(self, format: TableFormat) -> None:
        self._max_share = format.max_missing_share
        self._counts: Counter[str] = Counter()
        self._first = ""
        self._num_other = 0

    def __len__(self) -> int:
        return self._counts.total()

    def add(self, table: Table, row: int, column: str, *, is_example: bool = True) -> None:
        """Count a row that has no value in `column`. One that has nothing of an example, such as the row of another form in
        a REDCap export, does not count towards the limit."""
        self._first = self._first or table.place(row)
        self._counts[column] += 1
        self._num_other += not is_example

    def finish(self, num_kept: int) -> None:
        """Log how many rows were left out, if any. Raises DataError if they are too many beside the `num_kept`."""
        if not self._counts:
            return
        columns = " or ".join(map(repr, list(self._counts)[:_MAX_NAMES]))
        what = f"{len(self)} of {len(self) + num_kept} rows have no value in {columns}, the first in {self._first}"
        if not num_kept:
            raise DataError(f"{what}: fill them in, or name another column")
        num_examples = len(self) - self._num_other
        if num_examples > self._max_share * (num_examples + num_kept):
            raise DataError(
                f"{what}: fill them in, or raise task.format.max_missing_share ({self._max_share:g}) to leave them out"
            )
        warn(f"left out: {what}")
