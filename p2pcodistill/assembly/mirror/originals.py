"""The user's files while a script runs in a mirror: the old ones stay as they are, and new ones outside it are named.

`guard` sees what Python writes, and confines other programs. Native libraries are stopped by leases: Linux holds up whoever
opens a leased file for writing, and tells the holder, which has 45 seconds to end that process. Other processes, such
as the user's editor, are let through.
"""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import time
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from p2pcodistill.assembly.mirror.guard import sitecustomize as guard
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.files import MODEL_SUFFIXES
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.journal import Journal
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.sources import copy_of
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.writes import refusal
from p2pcodistill.core.runfolder import CONFIG_FILE, SCENARIO_FILE, STUDY_FILE
from p2pcodistill.errors import ConfigError, GroupError

MAX_COPIED_FILE_BYTES = 1 << 20
_MAX_ALIKE = 100
_MAX_SEARCHED_FILES = 100_000
_MAX_LEASES = 256
"""Each takes an open file."""
_OUTER_PATH = re.compile(r"""(?:^|["'=])((?:~|\.\.)?/[\w.][^"'{\n]*)""", re.MULTILINE)
_OUTPUT_PATH = re.compile(
    r"""(?:(?:^\s*|--)(?:save|out|output)[-_]?(?:dir|path|file|folder)?(?:\s*=\s*|\n)(?:Path\()?["']?"""
    r"""|\.save(?:_pretrained|_model|_checkpoint)?\((?:[^"'\n]*,\s*)?["'])(~?/[^"'{\n]+)(?:["']\s*\)?\s*(?:,.*)?)?$""",
    re.MULTILINE | re.IGNORECASE,
)
"""An absolute path after `--out`, `save_dir =` or `torch.save(model,`, and the like."""
_HARMLESS = re.compile(r"\..*|__pycache__|site-packages|.*\.(log|out|err|pyc?)|.*-(wal|shm)")


class MirrorSettings(NamedTuple):
    """What all runs of one simulation are told alike: see the guard's `Run`."""

    roots: list[Path]
    since_s: float
    temporary: str
    snapshot: Path | None = None


class Originals:
    """The files in the working folder `started_in`, beside the `script`, and at the paths that its text and
    `arguments` name. Call `release` once all scripts have ended.

    Missing `shared` folders are made. The journal of what runs write only lasts in a `study_folder`. A simulation's runs
    are made from the folder of its `snapshot`. With the `handover` of another process's object, this one guards on behalf
    of that. Raises ConfigError."""

    def __init__(
        self,
        script: Path | None,
        arguments: Sequence[str],
        started_in: Path,
        *,
        shared: Iterable[Path] = (),
        study_folder: Path | None = None,
        snapshot: Path | None = None,
        handover: MirrorSettings | None = None,
    ) -> None:
        self.script = script if script is not None and script.is_file() else None
        code = [self.script.read_text(encoding="utf-8", errors="replace")] if self.script else []
        self.arguments = [*arguments]
        self.text = "\n".join([*arguments, *code])
        self.started_in = started_in.resolve()
        self.shared = [_shared_folder(folder, self.started_in) for folder in shared]
        self.handover = handover or MirrorSettings(
            _roots(self.script, self.text, self.started_in),
            time.time(),
            tempfile.mkdtemp(prefix="p2p"),  # short, as the paths of sockets have to be
            snapshot,
        )
        self.roots, self._since_s, self._temporary, self.snapshot = self.handover
        self._leases: dict[Path, int] = {}
        self._remove_temporary = weakref.finalize(self, shutil.rmtree, self._temporary, ignore_errors=True)
        if handover is not None:
            self._remove_temporary.detach()
        self.journal = Journal(study_folder or Path(self._temporary))

    def environment(
        self, site_folder: Path, python_path: str | None, launches: Sequence[Sequence[float]] = ()
    ) -> dict[str, str]:
        """The variables that put the guard into the processes of a site. `launches` is as for the guard's `Run`."""
        told = {
            "mirror": mirrored(site_folder, Path("/")),
            "roots": self.roots,
            "shared": self.shared,
            "journal": self.journal.folder,
            "since_s": self._since_s,
            "launches": launches,
            "temporary": self._temporary,
            "snapshot": self.snapshot,
        }
        return {
            guard.GUARD_VARIABLE: json.dumps(told, default=str),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(Path(guard.__file__).parent), python_path])),
            "PWD": str(mirrored(site_folder, self.started_in)),
        }

    def require_safe(self, run_folder: Path | None = None) -> None:
        """Raise ConfigError now if text or arguments show that the guard would stop the script later. A run that
        goes on in its `run_folder` may replace its own files."""
        text = re.sub(r"(?m)(^|\s+)#.*", "", self.text)
        for path in (Path(named).expanduser() for named in _OUTPUT_PATH.findall(text)):
            if self.is_open_to(run_folder, path):
                continue
            if path.name.endswith(MODEL_SUFFIXES) and os.path.isfile(path):  # noqa: PTH113
                raise ConfigError(refusal(path))

    def is_open_to(self, run_folder: Path | None, path: Path) -> bool:
        """Whether `path` is shared, or made by the run in `run_folder`."""
        if any(map(path.resolve().is_relative_to, self.shared)):
            return True
        writer = self.journal.writers().get(str(path.resolve()))
        return run_folder is not None and writer == self.journal.name_of(run_folder)

    def lease(self, run_folder: Path | None = None) -> None:
        """Lease the models, and then the project's largest files, as far as the file system allows."""
        ranked = [
            (is_model, status.st_size, path)
            for path, status in _files(self.roots)
            if (is_model := path.name.endswith(MODEL_SUFFIXES))
            or (status.st_size > MAX_COPIED_FILE_BYTES and path.is_relative_to(self.started_in))
        ]
        if sys.platform == "linux":
            paths = (path for *_, path in sorted(set(ranked), reverse=True))
            guarded = (path for path in paths if not self.is_open_to(run_folder, path))
            for path in itertools.islice(guarded, _MAX_LEASES):
                try:
                    self._leases[path] = descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
                    _take_lease(descriptor)
                except OSError:
                    if path in self._leases:
                        os.close(self._leases.pop(path))

    def require_no_writer(self) -> None:
        """Raise GroupError if a script's process waits to write to a leased file. If another does, or a file server has
        recalled the lease, give it up, and take it again as soon as that is possible."""
        for path, descriptor in self._leases.items():
            if fcntl.fcntl(descriptor, fcntl.F_GETLEASE) == fcntl.F_UNLCK:
                if any(map(self._is_of_script, _waiting_for(descriptor))):
                    raise GroupError(refusal(path))
                with suppress(OSError):  # it has been given up already
                    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
                with suppress(OSError):  # the file is still open for writing
                    _take_lease(descriptor)

    def _is_of_script(self, pid: int) -> bool:
        """Whether this process, or one that has started it, has the `environment` of a site."""
        with suppress(psutil.Error, ValueError):
            for each in (process := psutil.Process(pid), *process.parents()):
                with suppress(psutil.Error):
                    if json.dumps(self._temporary) in each.environ().get(guard.GUARD_VARIABLE, ""):
                        return True
                with suppress(OSError):  # the guard holds that folder open
                    held = entries(Path(f"/proc/{each.pid}/fd"))
                    if Path(self._temporary).resolve() in map(Path.resolve, held):
                        return True
        return False

    def release(self) -> None:
        """Give up the leases, and remove the programs' temporary files."""
        self._remove_temporary()
        while self._leases:
            os.close(self._leases.popitem()[1])

    def written(self) -> list[str]:
        """The files that all runs see unasked, and that were written since this object was made."""
        files = _files(_roots(self.script, self.text, self.started_in))
        written = {path for path, status in files if status.st_mtime > self._since_s}
        if self.snapshot is not None:  # the user may go on editing code; native writers overwrite other files
            script = self.script.resolve() if self.script else None
            code = {path for path in written if path.suffix == ".py" or path == script}
            written -= {path for path in code if copy_of(self.snapshot, path).exists()}
        return sorted(str(path) for path in written if not self.is_open_to(None, path))


def _shared_folder(named: Path, started_in: Path) -> Path:
    if started_in.is_relative_to(folder := named.resolve()):
        raise ConfigError(
            f"group.shared_folders has {folder}, which holds the whole project: name only the cache"
        )
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"{folder} cannot be a folder ({error.strerror}): correct group.shared_folders"
        ) from None
    return folder


def _take_lease(descriptor: int) -> None:
    """To give up a lease also resets its signal."""
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would end this process
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)


def _waiting_for(descriptor: int) -> list[int]:
    """The processes that the lease of this open file holds up. `/proc/locks` lists them under the lease's number."""
    own = re.search(
        r"^lock:\s+\d+: (LEASE .*)", Path(f"/proc/self/fdinfo/{descriptor}").read_text(), re.MULTILINE
    )
    locks = [line.partition(": ")[::2] for line in Path("/proc/locks").read_text().splitlines()]
    numbers = {number for number, lock in locks if own and lock == own[1]}
    return [int(lock.split()[4]) for number, lock in locks if number in numbers and "->" in lock]


def _roots(script: Path | None, text: str, started_in: Path) -> list[Path]:
    roots = [started_in]
    if script is not None:
        roots += [script.resolve(), script.parent.resolve()]
    for named in _OUTER_PATH.findall(text):
        with suppress(OSError):  # a text may only look like a path
            path = (started_in / Path(named).expanduser()).resolve()
            if not path.name or path.parts[1] in ("dev", "proc", "sys") or path == Path("/tmp"):
                continue
            if path.exists():
                roots.append(path)
            if path.parent.name:  # the script may add a number to the name
                alike = (entry for entry in entries(path.parent) if entry.name.startswith(path.name))
                roots += itertools.islice(alike, _MAX_ALIKE)
    return [*dict.fromkeys(roots)]


def _files(roots: Iterable[Path]) -> Iterator[tuple[Path, os.stat_result]]:
    for path in itertools.islice(_walk(roots), _MAX_SEARCHED_FILES):
        with suppress(OSError):
            status = path.stat()
            if path.is_file() and not any(os.path.samestat(status, os.fstat(stream)) for stream in (1, 2)):
                yield path, status


def _walk(roots: Iterable[Path]) -> Iterator[Path]:
    """Breadth first, so that a large data set does not hide the rest. Run folders are left out."""
    waiting = deque(roots)
    while waiting:
        path = waiting.popleft()
        yield path
        if len(waiting) < _MAX_SEARCHED_FILES:
            below = entries(path)
            names = {entry.name for entry in below}
            if "lock" not in names or names.isdisjoint((SCENARIO_FILE, STUDY_FILE, CONFIG_FILE)):
                waiting.extend(entry for entry in below if not _HARMLESS.fullmatch(entry.name))


def mirrored(site_folder: Path, path: Path) -> Path:
    """What stands for the user's `path` in the run of one site; see `folders`."""
    return site_folder.joinpath("mirror", *path.absolute().parts[1:])


def entries(folder: Path) -> list[Path]:
    """What `folder` holds."""
    try:
        return list(folder.iterdir())
    except OSError:  # it is no folder, or not this user's
        return []
