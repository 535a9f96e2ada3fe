"""Lets all runs of a simulation load the same code, and notes which files of its snapshot they use.

A mirror has the snapshot's copies. A module that a script finds elsewhere, as through `PYTHONPATH` or an editable
installation, joins the snapshot when it is first imported.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from .files import is_in_cache
from .journal import Journal
from .run import Run, real

COPIES_FOLDER, USED_FILE = "files", "used.jsonl"
"""In a snapshot's folder."""
_STANDARD_LIBRARY = f"{Path(os.__file__).parent}{os.sep}"


def copy_of(snapshot: Path, original: Path) -> Path:
    """Where the `snapshot` has the absolute path `original`, if it has it."""
    return snapshot.joinpath(COPIES_FOLDER, *original.parts[1:])


def is_library(module: str, file: str) -> bool:
    """Whether this module is installed, and so none of the user's own."""
    return "-packages/" in file or file.startswith(_STANDARD_LIBRARY) or module.startswith("p2pcodistill")


class Sources:
    """One process of `run`, whose simulation has the folder `snapshot`."""

    def __init__(self, run: Run, snapshot: Path) -> None:
        self._run, self._snapshot, self._used = run, snapshot, Journal(snapshot, USED_FILE)
        self._noted: set[Path] = set()

    def note_read(self, path: Path) -> None:
        """The script is about to read `path`."""
        if (path := Path(os.path.normpath(path))).is_relative_to(self._run.mirror):
            self._note("/" / path.relative_to(self._run.mirror))

    def earlier_source(self, path: Path) -> bytes | None:
        """The source with which the snapshot replaces that of the local module at `path`; None if they are the same."""
        run, file = self._run, real(path)
        if run.holds(file):
            self.note_read(file)
        elif not (run.writer_of(file) is not None or run.is_shared(file) or is_in_cache(file, run.project)):
            with contextlib.suppress(OSError):  # the import says what is wrong
                if not (copy := copy_of(self._snapshot, file)).exists():
                    _copy_whole(file, copy)
                self._note(file)
                return source if (source := copy.read_bytes()) != file.read_bytes() else None
        return None

    def _note(self, original: Path) -> None:
        with contextlib.suppress(OSError):  # a confined program may not write there
            if original not in self._noted and copy_of(self._snapshot, original).is_file():
                self._noted.add(original)
                self._used.note(original, "")


def _copy_whole(file: Path, copy: Path) -> None:
    """Other sites may import the module at the same moment, and must not find half a copy."""
    copy.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy2(file, staged := copy.with_name(f".copy-{os.getpid()}"))
    staged.replace(copy)
