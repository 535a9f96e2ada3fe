"""The mirror in which one run of a script starts: the user's folders, in which all that the run writes is its own.

So the script reads `data/` or `../data/` as usual, and may replace `model.pt` or delete `out/`. Small files are copies.
Large files, folders with many files and what lies outside the project are links, which `guard` and `originals` protect.
"""

from __future__ import annotations

import itertools
import os
import shutil
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pcodistill.assembly.mirror.earlier_runs import earlier_runs, leads_to_runs
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.dataset_caches import CACHE_FOLDER
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.files import MAX_COPIED_BYTES
from p2pcodistill.assembly.mirror.originals import MAX_COPIED_FILE_BYTES, entries, mirrored
from p2pcodistill.assembly.mirror.secret_keys import is_secret_key
from p2pcodistill.assembly.mirror.start_files import StartFiles, Way
from p2pcodistill.core.files.private import make_folder

_WORK_FOLDER = "work"
_DESCRIPTIONS = {"meta.yaml", "zarr.json", ".zgroup", ".zarray"}
"""The files by which MLflow and Zarr know their folders."""
_MAX_MIRRORED_FILES = 2000
"""Of one folder of the project. It is mirrored whole or not at all, because `os.walk` passes over links to folders."""


@contextmanager
def own_folder(
    site_folder: Path,
    started_in: Path,
    run_root: Path,
    named: Collection[Path],
    start: StartFiles | None = None,
    *,
    shared: Collection[Path] = (),
    sources: Iterable[tuple[Path, Way, Path]] | None = None,
) -> Iterator[Path]:
    """The working folder of a site, which stands for `started_in`. Afterwards, it only has what the script wrote.

    Neighbours of `started_in` belong to the project if they hold a path that the script has `named`. With `start`, the
    project is as an earlier run found it. `sources` are the paths of a snapshot, in place of the present ones.
    A run that enters its mirror again finds what it has written. The
    `shared` folders are links, and so are the `earlier_runs`, which are the only runs that are seen in `run_root`."""
    mirror = _Mirror(site_folder)
    own = mirrored(site_folder, started_in)
    make_folder(own)
    with suppress(FileExistsError):
        (site_folder / _WORK_FOLDER).symlink_to(own.parent.relative_to(site_folder))
    try:
        if sources is None:
            paths = project_paths(started_in, run_root, named)
            sources = start.restored(paths) if start else ((*each, each[0]) for each in paths)
        for path, way, source in sources:
            is_shared = way == "folder" and any(map(path.resolve().is_relative_to, shared))
            mirror.add(path, source, "link" if is_shared else way)
        for folder in shared:  # `start` hides those that the run has made
            mirror.add(folder, folder, "link")
        begun_s = start.launches[0][0] if start and start.launches else time.time()
        for folder in earlier_runs(run_root, site_folder, begun_s):
            mirror.add(folder, folder, "link")
        yield own
    finally:
        mirror.remove_unchanged()
        shutil.rmtree(site_folder / CACHE_FOLDER, ignore_errors=True)


def project_paths(started_in: Path, run_root: Path, named: Collection[Path]) -> Iterator[tuple[Path, Way]]:
    """What a mirror has, with each folder before its files. The arguments are those of `own_folder`."""
    for folder in (started_in, *started_in.parents):
        for entry in entries(folder):
            is_named = any(path.is_relative_to(entry) for path in named)
            if started_in.is_relative_to(entry) or (entry == run_root and not is_named):
                continue
            is_of_project = folder == started_in or (folder == started_in.parent and is_named)
            if is_of_project and not run_root.is_relative_to(entry):
                yield from _paths_of(entry)
            elif folder == started_in and entry != run_root:
                beside = [*itertools.islice(_beside(run_root, entry), _MAX_MIRRORED_FILES + 1)]
                yield from (
                    (path, "outside") for path in (beside if len(beside) <= _MAX_MIRRORED_FILES else [entry])
                )
            else:
                yield entry, "outside"


def _beside(run_root: Path, folder: Path) -> Iterator[Path]:
    """All that `folder` holds but the runs in `run_root`, which lies deeper in it, and may also hold a script or data."""
    for entry in entries(folder):
        if run_root.is_relative_to(entry):
            yield from _beside(run_root, entry)
        elif folder != run_root or not leads_to_runs(run_root, entry):
            yield entry


def _paths_of(entry: Path) -> list[tuple[Path, Way]]:
    with suppress(OSError):  # it is not this user's
        below = [*itertools.islice(entry.rglob("*"), _MAX_MIRRORED_FILES + 1)]
        if len(below) <= _MAX_MIRRORED_FILES and entry.name != ".git":
            return [
                (path, "folder" if path.is_dir() and (path == entry or not path.is_symlink()) else "file")
                for path in (entry, *sorted(below))
            ]
    return [(entry, "link")]


class _Mirror:
    def __init__(self, site_folder: Path) -> None:
        self._site_folder = site_folder
        self._num_copied_bytes = 0
        self._folders: list[Path] = []
        self._files: dict[Path, tuple[int, int]] = {}

    def add(self, path: Path, source: Path, way: Way) -> None:
        """Let what stands for `path` have the content of `source`."""
        own = mirrored(self._site_folder, path)
        if own.parent.resolve() != mirrored(self._site_folder.resolve(), path.parent):
            return  # behind a link, this would write among the originals
        if os.path.lexists(own) and not (way == "folder" and own.is_dir()):
            if not _stands_for(own, source):
                return
            own.unlink()  # a killed node has left it, perhaps without its content
        for folder in reversed([*itertools.takewhile(lambda each: not each.exists(), own.parents)]):
            self._add_folder(folder)
        if way == "folder":
            return self._add_folder(own)
        if way != "file" or not self._copy(source, own):
            own.symlink_to(source)
        self._files[own] = _stamp(own)

    def _add_folder(self, own: Path) -> None:
        own.mkdir(exist_ok=True)
        self._folders.append(own)

    def _copy(self, original: Path, own: Path) -> bool:
        """Code is copied in any case: it may find its folders through the resolved `__file__`."""
        if original.is_symlink() or not original.is_file():
            return False
        num_bytes = original.stat().st_size
        room_bytes = min(MAX_COPIED_FILE_BYTES, MAX_COPIED_BYTES - self._num_copied_bytes)
        if (num_bytes > room_bytes and original.suffix != ".py") or is_secret_key(original):
            return False
        staged = self._site_folder / ".copy"  # half a copy would later pass for the script's own file
        staged.unlink(missing_ok=True)
        try:
            shutil.copy2(original, staged)
        except PermissionError:
            return False
        staged.replace(own)
        self._num_copied_bytes += num_bytes
        return True

    def remove_unchanged(self) -> None:
        """A folder that stays keeps its copies of `_DESCRIPTIONS`, without which tools could not open what is in it."""
        descriptions: dict[Path, list[Path]] = {folder: [] for folder in self._folders}
        for own, stamp in self._files.items():
            with suppress(OSError):
                if _stamp(own) != stamp:
                    continue
                if own.name in _DESCRIPTIONS and own.parent in descriptions and not own.is_symlink():
                    descriptions[own.parent].append(own)
                else:
                    own.unlink()
        for folder, files in reversed(descriptions.items()):
            with suppress(OSError):
                for file in files if {*entries(folder)} == {*files} else ():
                    file.unlink()
                folder.rmdir()


def _stands_for(own: Path, source: Path) -> bool:
    """Whether `own` is a link to `source`, or an unchanged copy of it."""
    if own.is_symlink():
        return own.readlink() == source
    return own.is_file() and own.stat().st_mtime_ns == source.lstat().st_mtime_ns


def _stamp(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_ino, status.st_mtime_ns
