"""Pictures that a table lists: a path in each row, with a label, several labels, or a column of 0 and 1 for each class.

Nothing here imports torch or numpy.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.data.columns import is_short
from p2pcodistill.training.data.folders import portable_name
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.labels import ClassFinder
from p2pcodistill.training.data.tables import open_table

PATH_COLUMNS = ("path", "file_name", "filename", "file", "image")
LABEL_COLUMNS = ("label", "labels")
_LIKELY_SUFFIXES = ("", ".jpg", ".png", ".jpeg")
"""Tables often have a picture's id, which is its file's name without the ending."""
_MAX_CLASSES = 30_000


class PictureTable:
    """A table, and its `column` with the pictures' paths."""

    def __init__(self, path: Path, task: ImagesConfig) -> None:
        """Raises DataError."""
        wanted = {"task.path_column": task.path_column} if task.path_column else {}
        self.table = table = open_table(path, task.format, wanted)
        self.column = table.find(
            task.path_column or next(filter(table.has, PATH_COLUMNS), "path"), "task.path_column"
        )
        self._folder = task.pictures_folder or path.parent

    def file_of(self, cell: Any, row: int) -> str | None:
        """The absolute path of a row's picture; None if its cell is empty. Raises DataError if there is no such file."""
        written = self.table.as_text(cell, row, self.column).strip()
        if not written:
            return None
        for spelling in dict.fromkeys((written, written.replace("\\", "/"))):
            for suffix in _LIKELY_SUFFIXES:
                if os.path.isfile(file := os.path.join(self._folder, spelling + suffix)):  # noqa: PTH113, PTH118
                    return os.path.abspath(file)  # noqa: PTH100
        shown = (
            f"no picture {written!r}" if is_short(written) else f"no picture of the name in {self.column!r}"
        )
        raise DataError(
            f"{self.table.place(row)}: {self._folder} has {shown}: correct it, or set task.pictures_folder"
        )


class PictureLabels:
    """Reads a row's labels from its `columns`, as indices of `names`: the task's classes, or else those seen so far."""

    def __init__(self, table: Table, task: ImagesConfig) -> None:
        self._table, self._is_multi = table, task.multi_label
        self.names = [portable_name(name) for name in task.classes]
        self._finder = ClassFinder(task.classes) if task.classes else None
        self._seen: dict[str, int] = {}
        column = task.label_column or next(filter(table.has, LABEL_COLUMNS), "label")
        self.are_flags = task.multi_label and not task.label_column and all(map(table.has, task.classes))
        self.columns = list(task.classes) if self.are_flags else [table.find(column, "task.label_column")]

    def of(self, cells: Sequence[Any], row: int) -> Sequence[int] | None:
        """None if a value is missing. Raises DataError."""
        table, column = self._table, self.columns[0]
        if self.are_flags:
            flags = [self._flag(cell, row, name) for name, cell in zip(self.columns, cells, strict=False)]
            return None if None in flags else [index for index, flag in enumerate(flags) if flag]
        if self._finder is not None:
            if self._is_multi:
                return self._finder.find_all(table, cells[0], row, column)
            index = self._finder.find(table, cells[0], row, column)
            return None if index is None else (index,)
        if not (label := portable_name(table.as_text(cells[0], row, column).strip())):
            return None
        if simplified(label) not in self._seen:
            if "|" in label or ";" in label or len(self.names) == _MAX_CLASSES:
                raise DataError(
                    f"{table.place(row)}: {column!r} does not seem to hold one class: list the classes in task.classes, and "
                    "for several labels, set task.multi_label = true"
                )
            self._seen[simplified(label)] = len(self.names)
            self.names.append(label)
        return (self._seen[simplified(label)],)

    def lacking(self, cells: Sequence[Any]) -> str:
        """The first of `columns` in which a row has no value."""
        empty = (
            name for name, cell in zip(self.columns, cells, strict=False) if self._table.is_missing(cell)
        )
        return next(empty, self.columns[0])

    def _flag(self, cell: Any, row: int, column: str) -> bool | None:
        if not (text := self._table.as_text(cell, row, column).strip().lower()):
            return None
        if text not in ("0", "1", "0.0", "1.0", "0,0", "1,0", "false", "true", "no", "yes"):
            raise DataError(
                f"{self._table.place(row)}: {column!r} is neither 0 nor 1: decide it, or leave the cell empty"
            )
        return text[0] in "1ty"
