"""The user's files as a run's script found them, so that the lone script can begin with the same.

Before the run, the project's files are listed, and the small ones are copied. Afterwards, their times and the run's log
tell which of them have changed since. What has changed without a copy cannot be brought back: `guard` notes who reads it.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal, TypeAlias

from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.files import MAX_COPIED_BYTES, birth_s, has_changed
from p2pcodistill.assembly.mirror.originals import MAX_COPIED_FILE_BYTES, mirrored
from p2pcodistill.assembly.mirror.secret_keys import is_secret_key
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupJoined, GroupStarted, NodeStarted

Way: TypeAlias = Literal["folder", "file", "link", "outside"]
"""How a path comes into a mirror. Only a `file` may be copied, and what lies `outside` the project is linked."""
START_FOLDER = "start-files"
_LIST_FILE = "paths.json"


class StartFiles:
    """What is known, at this moment, of the files with which the run in `run_folder` began."""

    def __init__(self, run_folder: Path) -> None:
        self._folder = run_folder / START_FOLDER
        self.launches = _launches(RunPaths(run_folder).events)
        """From when to when the script has run, in Unix time, since it first joined."""
        self._listed: set[Path] | None = None
        with suppress(OSError, ValueError):
            self._listed = {*map(Path, json.loads((self._folder / _LIST_FILE).read_bytes()))}

    def keep(self, paths: Iterable[Path]) -> None:
        """Before the script is launched: list these `paths`, and copy the smallest. Raises OSError."""
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._folder.mkdir(mode=0o700)
        self._listed, sizes, room_bytes = {*paths}, [], MAX_COPIED_BYTES
        for path in self._listed:
            with suppress(OSError):  # it is gone, or not this user's
                if path.is_file() and not is_secret_key(path):
                    sizes.append((path.stat().st_size, path))
        for num_bytes, path in sorted(sizes):
            if num_bytes > min(MAX_COPIED_FILE_BYTES, room_bytes):
                break
            room_bytes -= num_bytes
            make_folder(mirrored(self._folder, path).parent)
            with suppress(PermissionError, FileNotFoundError):
                shutil.copy2(path, mirrored(self._folder, path))
        write_durably(self._folder / _LIST_FILE, json.dumps(sorted(map(str, self._listed))).encode())

    def _source_of(self, path: Path) -> Path | None:
        """What `path` was: itself or its copy, or None if it did not exist."""
        if not has_changed(path, self.launches):
            return path
        if self._listed is None:
            return None if birth_s(path) > self.launches[0][0] else path
        if path not in self._listed:
            return None
        return copy if (copy := mirrored(self._folder, path)).is_file() else path

    def restored(self, paths: Iterable[tuple[Path, Way]]) -> Iterator[tuple[Path, Way, Path]]:
        """The present `paths` without the new ones, and then the deleted files; each with where its content is."""
        hidden: set[Path] = set()
        for path, way in paths:
            source = path if way == "outside" else self._source_of(path)
            if source is None or (self._listed is not None and path.parent in hidden):
                hidden.add(path)
            elif (
                way == "file" and source == path and path.suffix != ".py" and has_changed(path, self.launches)
            ):
                yield path, "link", path  # the guard sees who follows a link
            else:
                yield path, way, source
        for path in self._listed or ():
            if not os.path.lexists(path) and (copy := mirrored(self._folder, path)).is_file():
                yield path, "file", copy

    def drop_unchanged(self) -> None:
        """Delete the copies that their originals can replace."""
        for path in self._listed or ():
            with suppress(OSError):  # it has no copy
                if path.exists() and self._source_of(path) == path:
                    mirrored(self._folder, path).unlink()


def _launches(events: Path) -> list[tuple[float, float]]:
    """A launch counts from the event before it, as its process exists before the log says so."""
    launches: list[tuple[float, float]] = []
    last_s, has_joined, is_running = 0.0, False, False
    for record in read_events(events):
        name, now_s = record.get("event"), record.get("time_unix_s", last_s)
        if is_running and name in (GroupExited.name, NodeStarted.name):
            launches[-1], is_running = (launches[-1][0], now_s), False
        elif name == GroupStarted.name:
            launches, is_running = [*(launches if has_joined else ()), (last_s, time.time())], True
        has_joined |= name == GroupJoined.name
        last_s = now_s
    return launches if has_joined else []
