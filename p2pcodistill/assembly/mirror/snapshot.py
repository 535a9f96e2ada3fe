"""The user's project as it was when a simulation began. All its runs are mirrored from this, while the user goes on editing.

paths.json   the script, its arguments, and each path of a mirror with its `Way`
files/       copies of the code and of the other small files, under their absolute paths
used.jsonl   those of the copies that a run has imported or read (see the guard's `sources`)
failure.txt  the error with which the simulation has ended, until it is resumed
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from p2pcodistill.assembly.mirror.additions import Additions, after_failure, by_top
from p2pcodistill.assembly.mirror.folders import project_paths
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.files import MAX_COPIED_BYTES
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.journal import Journal
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.sources import USED_FILE, copy_of
from p2pcodistill.assembly.mirror.originals import MAX_COPIED_FILE_BYTES, Originals, entries
from p2pcodistill.assembly.mirror.secret_keys import is_secret_key
from p2pcodistill.assembly.mirror.start_files import Way
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.errors import RunFolderError

_LIST_FILE, _FAILURE_FILE = "paths.json", "failure.txt"


class ProjectSnapshot:
    """The snapshot in `folder`. Its methods raise OSError, and RunFolderError if it is damaged."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.absolute()

    @property
    def exists(self) -> bool:
        """Whether it has been taken."""
        return (self.folder / _LIST_FILE).exists()

    def take(self, originals: Originals, run_root: Path) -> None:
        """Replace it by the project as it is now."""
        (self.folder / _LIST_FILE).unlink(missing_ok=True)
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(mode=0o700)
        ways = _ways(originals, run_root)
        self._copy(path for path, way in ways.items() if way == "file")
        self._write(originals, ways)

    def note_failure(self, error: str) -> None:
        """A run has failed with this `error`, perhaps for lack of a file."""
        with suppress(OSError):  # there is no snapshot, or the disk is full
            (self.folder / _FAILURE_FILE).write_text(error, encoding="utf-8", errors="replace")

    def extend(self, originals: Originals, run_root: Path, is_output: Callable[[Path], bool]) -> Additions:
        """Take in code that no run has used, new paths that new arguments name, and those that a failed run may have
        lacked. `is_output` says whether runs write a path."""
        script, arguments, ways = self._read()
        used, present = self._used(script), _ways(originals, run_root)
        new = {path: way for path, way in present.items() if path not in ways and path.suffix != ".py"}
        added = "\n".join({*originals.arguments} - {*arguments})
        named = {path for path in new if path.name in added}
        left_out: list[Path] = []
        if (failure := self.folder / _FAILURE_FILE).exists():
            lacked, left_out = after_failure(new, failure.read_text(encoding="utf-8"), is_output)
            named.update(lacked)
        taken = {
            path: way
            for path, way in present.items()
            if path not in used and (path.suffix == ".py" or not named.isdisjoint((path, *path.parents)))
        }
        self._copy(path for path, way in taken.items() if way == "file")
        self._write(originals, ways | taken)
        failure.unlink(missing_ok=True)
        return Additions([*by_top(named)], [path for path in left_out if path not in named])

    def changed(self, script: Path | None) -> tuple[list[Path], list[Path]]:
        """The code, and the other files, that runs have used and that differ now. `script` is that of the next runs."""
        earlier_script, changed = self._read()[0], []
        for path in sorted(self._used(earlier_script)):
            with suppress(OSError):  # the copy replaces what is gone
                copy = copy_of(self.folder, path)
                if path.stat().st_size != copy.stat().st_size or path.read_bytes() != copy.read_bytes():
                    changed.append(path)
        if script is not None and _normal(script) != earlier_script:
            changed.append(script)
        code = [path for path in changed if path.suffix == ".py" or path in (script, earlier_script)]
        return code, [path for path in changed if path not in code]

    def source_of(self, path: Path) -> Path:
        """The copy of this file or folder, or else `path` itself."""
        return copy if (copy := copy_of(self.folder, path.resolve())).exists() else path

    def paths(self) -> Iterator[tuple[Path, Way, Path]]:
        """What a mirror has, each with where its content is."""
        script, _, ways = self._read()
        for path, way in ways.items():
            if way == "file" and (copy := copy_of(self.folder, path)).is_file():
                yield path, way, copy
            elif path == script and path.is_symlink():  # relative, so that it stays in the mirror
                yield path, "link", Path(os.path.relpath(path.resolve(), path.parent))
            else:
                yield path, "link" if way == "file" else way, path

    def _used(self, script: Path | None) -> set[Path]:
        return {
            *map(Path, Journal(self.folder, USED_FILE).writers()),
            *([script, script.resolve()] if script else []),
        }

    def _copy(self, paths: Iterable[Path]) -> None:
        """All code, and of the other files the smallest."""
        sizes, room_bytes = [], MAX_COPIED_BYTES
        for path in paths:
            with suppress(OSError):  # it is gone, or not this user's
                if path.is_file() and not path.is_symlink() and not is_secret_key(path):
                    sizes.append((0 if path.suffix == ".py" else path.stat().st_size, path))
        for num_bytes, path in sorted(sizes):
            if num_bytes > min(MAX_COPIED_FILE_BYTES, room_bytes):
                break
            room_bytes -= num_bytes
            (copy := copy_of(self.folder, path)).parent.mkdir(parents=True, exist_ok=True)
            copy.unlink(missing_ok=True)  # it may be read-only
            with suppress(PermissionError, FileNotFoundError):
                shutil.copy2(path, copy)

    def _write(self, originals: Originals, ways: Mapping[Path, Way]) -> None:
        script = _normal(originals.script) if originals.script else self._read()[0] if self.exists else None
        paths = {str(path): way for path, way in ways.items()}
        record = {"script": script and str(script), "arguments": originals.arguments, "paths": paths}
        write_durably(self.folder / _LIST_FILE, json.dumps(record).encode())

    def _read(self) -> tuple[Path | None, list[str], dict[Path, Way]]:
        try:
            record = json.loads((file := self.folder / _LIST_FILE).read_bytes())
            ways = {Path(path): way for path, way in record["paths"].items()}
            return record["script"] and Path(record["script"]), [*record["arguments"]], ways
        except ValueError, KeyError, TypeError, AttributeError:
            raise RunFolderError(f"{file} is damaged: start a new simulation") from None


def _ways(originals: Originals, run_root: Path) -> dict[Path, Way]:
    """The paths of a mirror. A link that would hide the script is replaced by the entries of its folder."""
    ways = dict(project_paths(originals.started_in, run_root, originals.roots))
    for script in (_normal(originals.script), originals.script.resolve()) if originals.script else ():
        for folder in reversed(script.parents):
            if ways.get(folder, "folder") != "folder":
                del ways[folder]
                inside = (entry for entry in entries(folder) if entry != run_root)
                ways |= {
                    entry: "file" if folder == script.parent and entry.is_file() else "outside"
                    for entry in inside
                }
        ways[script] = "file"
    return {
        path: "link" if way == "file" and any(map(path.is_relative_to, originals.shared)) else way
        for path, way in ways.items()
    }


def _normal(path: Path) -> Path:
    return Path(os.path.abspath(path))  # noqa: PTH100 - not through links
