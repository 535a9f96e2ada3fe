"""Which run has made which file outside its own folder. All runs append to one file, a line of JSON for each path."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path

JOURNAL_FILE = "written.jsonl"
LIBRARY = ""
"""In place of a run: a library has made the file for itself."""
_LOG_MARK = "(log)"
"""Nothing lies below a file, so this name stands for no path."""


class Journal:
    """The journal in `folder`."""

    def __init__(self, folder: Path, name: str = JOURNAL_FILE) -> None:
        self.folder = folder.resolve()
        self.file = self.folder / name
        self._writers: dict[str, str] = {}
        self._num_read_bytes = 0

    def name_of(self, run_folder: Path) -> str:
        """What the journal calls a run."""
        return os.path.relpath(run_folder.resolve(), self.folder)

    def writers(self) -> dict[str, str]:
        """By resolved path: the run that has made it last."""
        start = self._num_read_bytes
        with contextlib.suppress(FileNotFoundError), self.file.open("rb") as file:
            file.seek(start)
            lines = file.read().rpartition(b"\n")[0]
            for line in filter(None, lines.splitlines()):
                with contextlib.suppress(ValueError, TypeError):  # a power failure has cut it
                    self._writers.update(json.loads(line))
            self._num_read_bytes = start + len(lines)
        return self._writers

    def author_of(self, file: Path) -> str | None:
        """The run that has made the resolved `file`, unless the user has saved it since that run ended."""
        if not (writer := self.writers().get(str(file))):
            return None
        with contextlib.suppress(FileNotFoundError):
            if file.stat().st_mtime > (self.folder / writer / "events.jsonl").stat().st_mtime:
                return None
        return writer

    def is_log(self, file: Path) -> bool:
        """Whether a run has appended or logged to `file`, as the next one may."""
        return str(file / _LOG_MARK) in self.writers()

    def note_log(self, file: Path) -> None:
        """A run is about to append or log to `file`."""
        self.note(file / _LOG_MARK, LIBRARY)

    def note(self, path: Path, writer: str) -> None:
        """The run of the name `writer` is about to make `path`."""
        if self.writers().get(str(path)) != writer:
            with self.file.open("ab", buffering=0) as file:
                file.write(f"\n{json.dumps({str(path): writer})}\n".encode())
