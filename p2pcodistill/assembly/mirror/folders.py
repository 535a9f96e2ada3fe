"""The mirror in which one run of a script starts: the user's folders, in which all that the run writes is its own.

So the script reads `data/` or `../data/` as usual, and may replace `model.pt` or delete `out/`. Small files are copies.
Large files, folders with many files and what lies outside the project are links, which `guard` and `originals` protect.
"""

from __future__ import annotations

import itertools
import math
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pcodistill.assembly.mirror.guard.sitecustomize import MAX_COPIED_BYTES, MODEL_SUFFIXES
from p2pcodistill.assembly.mirror.originals import MAX_COPIED_FILE_BYTES, entries, mirrored
from p2pcodistill.core.runfolder import RunPaths

_WORK_FOLDER = "work"
_MAX_MIRRORED_FILES = 2000
"""Of one folder of the project. It is mirrored whole or not at all, because `os.walk` passes over links to folders."""


@contextmanager
def own_folder(
    site_folder: Path,
    started_in: Path,
    run_root: Path,
    named: Collection[Path],
    hidden_since_s: float = math.inf,
) -> Iterator[Path]:
    """The working folder of a site, which stands for `started_in`. Afterwards, it only has what the script wrote.

    Neighbours of `started_in` belong to the project if they hold a path that the script has `named`. Models that have
    been saved since the Unix time `hidden_since_s` are left out, so that the script does not resume from them."""
    mirror = _Mirror(site_folder, hidden_since_s)
    own = mirrored(site_folder, started_in)
    own.mkdir(parents=True)
    (site_folder / _WORK_FOLDER).symlink_to(own.parent.relative_to(site_folder))
    try:
        for folder in (started_in, *started_in.parents):
            for entry in entries(folder):
                is_named = any(path.is_relative_to(entry) for path in named)
                if started_in.is_relative_to(entry) or (entry == run_root and not is_named):
                    continue
                is_of_project = folder == started_in or (folder == started_in.parent and is_named)
                if is_of_project and not run_root.is_relative_to(entry):
                    mirror.add(entry)
                else:
                    mirror.link(entry)
        yield own
    finally:
        mirror.remove_unchanged()


def saved_by(site_folder: Path) -> Path | None:
    """The model that a site's script has saved last, or the folder of several such files.

    Without one, this is its working folder, if it has left anything there."""
    work, node = site_folder / _WORK_FOLDER, RunPaths(site_folder)
    others = (node.store, node.outbox, node.training, mirrored(site_folder, Path("/")))
    files = [
        path
        for entry in entries(site_folder)
        if entry not in others
        for path in (entry, *entry.rglob("*"))
        if path.is_file() and not path.is_symlink() and path.suffix != ".pyc"
    ]
    if models := [path for path in files if path.name.endswith(MODEL_SUFFIXES)]:
        last = max(models, key=lambda path: path.stat().st_mtime)
        return last if sum(path.parent == last.parent for path in models) == 1 else last.parent
    return work if any(path.is_relative_to(work) for path in files) else None


class _Mirror:
    def __init__(self, site_folder: Path, hidden_since_s: float) -> None:
        self._site_folder, self._hidden_since_s = site_folder, hidden_since_s
        self._num_copied_bytes = 0
        self._folders: list[Path] = []
        self._files: dict[Path, tuple[int, int]] = {}

    def add(self, entry: Path) -> None:
        try:
            below = [*itertools.islice(entry.rglob("*"), _MAX_MIRRORED_FILES + 1)]
            folders = {
                path for path in (entry, *below) if path.is_dir() and (path == entry or not path.is_symlink())
            }
        except OSError:  # it is not this user's
            return self.link(entry)
        if len(below) > _MAX_MIRRORED_FILES or entry.name == ".git":
            return self.link(entry)
        hidden = self._saved_lately({entry, *below} - folders, entry)
        for path in (entry, *sorted(below)):
            if hidden and not hidden.isdisjoint((path, *path.parents)):
                continue
            if path in folders:
                self._folders.append(mirrored(self._site_folder, path))
                self._folders[-1].mkdir()
            elif not self._copy(path):
                self.link(path)

    def _saved_lately(self, files: set[Path], entry: Path) -> set[Path]:
        """The new models among these `files` of `entry`, and their folders, unless these also have older files."""
        if self._hidden_since_s == math.inf:
            return set()
        new = {path for path in files if path.lstat().st_mtime > self._hidden_since_s}
        models = {path for path in new if path.name.endswith(MODEL_SUFFIXES)}
        folders = {path.parent for path in models} - {
            folder for path in files - new for folder in path.parents
        }
        return models | (folders - {entry.parent, entry})

    def link(self, original: Path) -> None:
        own = mirrored(self._site_folder, original)
        own.symlink_to(original)
        self._files[own] = _stamp(own)

    def _copy(self, original: Path) -> bool:
        """Code is copied in any case: it may find its folders through the resolved `__file__`."""
        if original.is_symlink() or not original.is_file():
            return False
        num_bytes = original.stat().st_size
        room_bytes = min(MAX_COPIED_FILE_BYTES, MAX_COPIED_BYTES - self._num_copied_bytes)
        if num_bytes > room_bytes and original.suffix != ".py":
            return False
        own = mirrored(self._site_folder, original)
        try:
            shutil.copy2(original, own)
        except PermissionError:
            own.unlink(missing_ok=True)
            return False
        self._num_copied_bytes += num_bytes
        self._files[own] = _stamp(own)
        return True

    def remove_unchanged(self) -> None:
        for own, stamp in self._files.items():
            with suppress(OSError):
                if _stamp(own) == stamp:
                    own.unlink()
        for own in reversed(self._folders):
            with suppress(OSError):
                own.rmdir()


def _stamp(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_ino, status.st_mtime_ns
