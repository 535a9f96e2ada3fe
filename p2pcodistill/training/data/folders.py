"""Finds the files in folders of data, of whatever kind."""

from __future__ import annotations

import errno
import os
import stat
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.errors import DataError


def distinct_files(
    paths: Iterable[Path], files_of: Callable[[Path], Iterable[Path]], *, takes_hub: bool = False
) -> list[Path]:
    """The `files_of` each of `paths`, without duplicates. Raises DataError for a path that is missing, as a data set of the
    hub is unless the reader `takes_hub`."""
    found: dict[Path, Path] = {}
    for path in paths:
        if not (takes_hub and is_hub_source(path)) and _mode_of(path) is None:
            raise DataError(f"no such file or folder: {path}")
        for file in files_of(path):
            found.setdefault(file.resolve(), file)
    return list(found.values())


def files_in(root: Path, *, without: Collection[str] = ()) -> list[Path]:
    """The regular files under `root`, sorted by their portable names, without hidden entries and folders called one of
    `without`.

    Links are followed, but no folder is read twice. Raises DataError for a folder or file that cannot be reached.
    """

    def refuse(error: OSError) -> NoReturn:
        raise unreadable(error)

    found = (file for _, files in _walk(root, without, refuse) for file in files)
    regular = (file for file in found if stat.S_ISREG(_mode_of(file) or 0))
    return sorted(regular, key=lambda file: portable_parts(file, root))


def _mode_of(path: Path) -> int | None:
    """None if nothing is there. Raises DataError if the way there is closed, which `Path.exists` takes for absence."""
    try:
        return path.stat().st_mode
    except ValueError:  # no path has such characters
        return None
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return None
        raise unreadable(error) from None


def portable_parts(path: Path, root: Path) -> tuple[str, ...]:
    """The parts of the path from `root` to `path`, which begins with it, as they are spelt on every machine: some file
    systems store an accent as a character of its own."""
    return tuple(map(portable_name, path.parts[len(root.parts) :]))


def portable_name(name: str) -> str:
    """The name of a file, folder or class with every accented letter as one character (Unicode's NFC)."""
    return name if name.isascii() else unicodedata.normalize("NFC", name)


def linked_folders(root: Path) -> set[Path]:
    """The real paths of folders outside of `root` to which links in it lead."""
    inside = root.resolve()
    folders = (folder.resolve() for folder, _ in _walk(root, (), None))
    return {folder for folder in folders if inside not in (folder, *folder.parents)}


def _walk(
    root: Path, without: Collection[str], on_error: Callable[[OSError], None] | None
) -> Iterator[tuple[Path, list[Path]]]:
    """Yield each folder and the files in it."""
    known = {os.path.realpath(root)}
    for folder, subfolders, names in os.walk(root, onerror=on_error, followlinks=True):
        chosen = []
        for name in sorted(subfolders):
            real = os.path.realpath(Path(folder, name))
            if not name.startswith(".") and name not in without and real not in known:
                known.add(real)
                chosen.append(name)
        subfolders[:] = chosen
        yield Path(folder), [Path(folder, name) for name in names if not name.startswith(".")]


@contextmanager
def reading(path: Path | None = None) -> Iterator[None]:
    """Within this context, an OSError becomes the DataError of `unreadable`."""
    try:
        yield
    except OSError as error:
        raise unreadable(error, path) from None


def unreadable(error: OSError, path: Path | None = None) -> DataError:
    """What to tell the user about a file or folder that cannot be read: `path`, or the one that `error` names."""
    return DataError(
        f"cannot read {path or error.filename} ({error.strerror}): make it readable, or remove it from the data"
    )
