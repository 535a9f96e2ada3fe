"""Lends data frames to readers of files, and puts what these say of the files in terms of the frames."""

from __future__ import annotations

import contextlib
import os
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.base import entry_in
from p2pcodistill.core.files.private import private
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import ColumnNames
from p2pcodistill.training.data.formats.data_frames import (
    columns_of,
    index_advice,
    index_names,
    levels_of,
    write_columns,
)


class Data:
    """An argument that is a data frame, or else paths or None. `name` is what messages call it. Raises DataError."""

    def __init__(self, given: object, name: str) -> None:
        self._name, self._file = name, ""
        self._columns: dict[str, list[Any]] = {}
        self._levels = index_names(given)
        self._categories = levels_of(given)
        self.paths: list[Path] = []
        """Absolute. Those of a data frame are known once it has been written."""
        entries = given if isinstance(given, list | tuple) and given else [given]
        if all(isinstance(each, str | os.PathLike) for each in entries):
            self.paths = [entry_in(Path(), Path(each).expanduser()) for each in entries]  # type: ignore[arg-type]
        elif given is not None:
            self._columns = columns_of(given, name)
            if not any(self._columns.values()):
                raise DataError(f"{name} has no rows or no columns: give a data frame that has both")
            _require_names([*self._columns], name)

    @property
    def is_frame(self) -> bool:
        """Whether it has to be written before it can be read."""
        return bool(self._columns)

    def write_into(self, folder: Path) -> None:
        """Write a data frame into `folder`, which is private and will be removed. Raises OSError."""
        if self.is_frame:
            with open(self._file_in(folder), "wb", opener=private) as file:
                write_columns(self._columns, self._categories, file)

    @contextlib.contextmanager
    def lent(self) -> Iterator[list[Path]]:
        """`paths`, for readers in this process, whose errors are reworded. On Linux, the file of a data frame has no name on
        the disk, so nothing of it is left even if this process is killed."""
        with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as file:
            if self.is_frame and sys.platform == "linux":
                write_columns(self._columns, self._categories, file)
                self._file_in(Path(folder)).symlink_to(f"/proc/self/fd/{file.fileno()}")
            else:
                self.write_into(Path(folder))
            try:
                yield self.paths
            except DataError as error:
                raise DataError(self.reword(str(error))) from None

    def _file_in(self, folder: Path) -> Path:
        self.paths = [folder / f"{self._name}.jsonl"]
        self._file = str(self.paths[0])
        return self.paths[0]

    def reword(self, message: str) -> str:
        """`message` with the frame in place of its file, and with its rows as pandas counts them."""
        if not self._file or self._file not in message:
            return message
        first_line = 2 if self._categories else 1
        return index_advice(message, self._name, self._levels) or re.sub(
            rf"{re.escape(self._file)}(?:, line (\d+))?",
            lambda found: self._name + (f".iloc[{int(found[1]) - first_line}]" if found[1] else ""),
            message,
        )


def _require_names(names: list[str], source: str) -> None:
    """In JSON Lines, a column without a name would be left out, and names that are alike would be one column."""
    if "" in names:
        raise DataError(f"{source} has a column without a name: name it, or drop it")
    for alike in map(ColumnNames(names).spellings, names):
        if len(alike) > 1:
            raise DataError(
                f"{source} has the columns {alike[0]!r} and {alike[1]!r}, but case and spaces do not count: "
                "rename or drop one"
            )
