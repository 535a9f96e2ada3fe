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

from p2pcodistill.config.tasks import entry_in
from p2pcodistill.data.formats.data_frames import DataFrame, columns_of, write_columns
from p2pcodistill.errors import DataError


class Data:
    """An argument that is a data frame, or else paths or None. `name` is what messages call it. Raises DataError."""

    def __init__(self, given: object, name: str) -> None:
        self._name, self._file = name, ""
        self._columns: dict[str, list[Any]] = {}
        self._levels = [*given.index.names] if isinstance(given, DataFrame) else []
        self.paths: list[Path] = []
        """Absolute. Those of a data frame are known once it has been written."""
        listed = given if isinstance(given, list | tuple) and given else [given]
        if all(isinstance(each, str | os.PathLike) for each in listed):
            self.paths = [entry_in(Path(), Path(each).expanduser()) for each in listed]  # type: ignore[arg-type]
        elif given is not None:
            self._columns = columns_of(given, name)
            if not any(self._columns.values()):
                raise DataError(f"{name} has no rows or no columns: give a data frame that has both")

    @property
    def is_frame(self) -> bool:
        """Whether it has to be written before it can be read."""
        return bool(self._columns)

    def write_into(self, folder: Path) -> None:
        """Write a data frame into `folder`, which is private and will be removed. Raises OSError."""
        if self.is_frame:
            with self._file_in(folder).open("wb") as file:
                write_columns(self._columns, file)

    @contextlib.contextmanager
    def lent(self) -> Iterator[list[Path]]:
        """`paths`, for readers in this process, whose errors are reworded. On Linux, the file of a data frame has no name on
        the disk, so nothing of it is left even if this process is killed."""
        with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as file:
            if self.is_frame and sys.platform == "linux":
                write_columns(self._columns, file)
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
        for level in filter(None, self._levels):
            if f"{self._file} has no column {str(level)!r}" in message:
                return f"{level!r} is the index of {self._name}, and not a column: give {self._name}.reset_index()"
        return re.sub(
            rf"{re.escape(self._file)}(?:, line (\d+))?",
            lambda found: self._name + (f".iloc[{int(found[1]) - 1}]" if found[1] else ""),
            message,
        )
