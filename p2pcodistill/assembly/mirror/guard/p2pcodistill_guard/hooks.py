"""How the guard learns what a script does: from Python's audit events, and by wrapping functions that raise none."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any

from . import dataset_caches, natives, reads, sources, sqlite, writes
from .files import is_bytecode, is_unchanged_copy, path_of
from .folds import Fold
from .run import Run, real
from .wrapping import Wrapper, Wrapping

_RENEWING = ("os.utime", "os.chmod", "os.chown", "os.link")
"""These change a file's status, after which it would pass for a new one where birth times are not kept."""
_NAMING = ("os.mkdir", "os.remove", "os.rename", "shutil.rmtree")
_EVENTS = {"open", "cpython.run_file", "sqlite3.connect", "os.truncate", *_RENEWING, *_NAMING}
_OF_READ_ONLY = re.compile(
    r"read-?only|not authorized|no write intent|no[nt].writable|writable files", re.IGNORECASE
)
"""What libraries say when a script writes to a file that is open for reading."""


class Guard:
    """Watches one process of `run`, which a simulation has mirrored from its `snapshot`."""

    def __init__(self, run: Run, snapshot: Path | None = None) -> None:
        self._snapshot = snapshot
        self._sources = sources.Sources(run, snapshot) if snapshot else None
        self.run, self._thread = run, threading.local()
        self._fold = Fold(run) if run.folder.parent == run.journal.folder else None
        self._last_protected: Path | None = None

    def install(self) -> None:
        """Watch from now on."""
        sys.addaudithook(self.audit)
        wrap_natives().guard = self
        if self._sources is not None:
            self._import_through(self._sources)

    def _import_through(self, kept: sources.Sources) -> None:
        usual = SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, fullname: str) -> CodeType | None:
            if not sources.is_library(fullname, loader.path):
                with self._busy():
                    source = kept.earlier_source(Path(loader.path).absolute())
                if source is not None:
                    return compile(source, loader.path, "exec", dont_inherit=True)
            return usual(loader, fullname)

        SourceFileLoader.get_code = get_code  # type: ignore[assignment,method-assign]

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """An audit event of Python, or a native call that does the same. Raises GuardPermissionError."""
        if self._fold and event == "p2pcodistill.resume":
            self._fold.before_resuming(*arguments)
        elif event == "sys.excepthook":
            self._before_failing(arguments[2])
        if event not in _EVENTS or getattr(self._thread, "is_busy", False):
            return
        with self._busy():
            if event == "sqlite3.connect":
                self._before_connecting(arguments[0])
            elif (path := path_of(arguments[0])) and not is_bytecode(path):
                self._before(event, path, arguments)

    def may_update(self, path: Path, *, is_database: bool) -> bool:
        """Whether the script may open `path` to change a part of it. If not, the caller has to protect the file."""
        with self._busy():
            try:
                writes.before_write(self.run, path, "transact" if is_database else "update")
            except writes.GuardPermissionError:
                if not path.exists():
                    raise
                self._last_protected = real(path)
                return False
        return True

    def common_name(self, name: str) -> str:
        """The original or the snapshot's copy, if `name` is in the mirror and has the same content; otherwise `name`."""
        if (path := Path(os.path.normpath(name))).is_relative_to(self.run.mirror):
            self.audit("open", (path, None, os.O_RDONLY))
            original = "/" / path.relative_to(self.run.mirror)
            for each in (original, *([sources.copy_of(self._snapshot, original)] if self._snapshot else [])):
                if is_unchanged_copy(path, each):
                    return str(each)
        return name

    @contextlib.contextmanager
    def _busy(self) -> Iterator[None]:
        """The guard opens files, too."""
        was_busy, self._thread.is_busy = getattr(self._thread, "is_busy", False), True
        try:
            yield
        except writes.GuardPermissionError as error:
            raise error.with_traceback(None) from None  # the last lines should show the script
        finally:
            self._thread.is_busy = was_busy

    def _before_failing(self, error: BaseException) -> None:
        why = str(error) if isinstance(error, writes.GuardPermissionError) else None
        if self._last_protected and not why and _OF_READ_ONLY.search(f"{error} {error.__cause__}"):
            error.add_note(why := writes.refusal(self._last_protected))
        if self._fold and why:
            self._fold.stop("collided", why)  # a restart would train again, and fail again

    def _before_connecting(self, database: object) -> None:
        """A connection that has bypassed the wrapper in `sqlite` can only be refused."""
        path, parameters = sqlite.file_of(database)
        if path is not None:
            self._before_read(path, is_database=True)
            if not sqlite.is_read_only(parameters):
                writes.before_write(self.run, path, "transact")

    def _before(self, event: str, path: Path, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._before_open(path, arguments[2])
        elif event == "cpython.run_file":
            self._before_read(path, is_database=False)
        elif event == "os.truncate":
            writes.before_write(self.run, path, "remove")
        elif arguments[-1] not in (-1, None):
            return  # the path is relative to an open folder, as within `rmtree`
        elif event in _RENEWING:  # a hard link would let the script write later
            writes.before_write(self.run, path, "update" if event == "os.link" else "touch")
        elif event == "os.mkdir":
            writes.before_making(self.run, path)
        elif event == "os.rename":
            writes.before_move(self.run, path, target := Path(os.fsdecode(arguments[1])).absolute())
            if self._fold:
                self._fold.before_replacing(target)
        else:
            writes.before_removal(self.run, path)

    def _before_open(self, path: Path, flags: int) -> None:
        if flags & os.O_EXCL:
            writes.before_making(self.run, path)
        elif flags & os.O_TRUNC:
            writes.before_write(self.run, path, "replace")
            if self._fold:
                self._fold.before_replacing(path)
        else:
            if not flags & os.O_WRONLY:
                self._before_read(path, is_database=False)
            if flags & (os.O_WRONLY | os.O_RDWR):
                writes.before_write(self.run, path, "append" if flags & os.O_APPEND else "update")

    def _before_read(self, path: Path, *, is_database: bool) -> None:
        if self._sources is not None:
            self._sources.note_read(path)
        path = self.run.copied.get(path, path)
        with contextlib.suppress(OSError):  # another process has just removed it
            if self._fold:
                self._fold.before_read(path)
            if reads.is_inherited(self.run, path, is_database=is_database):
                if self._fold:
                    self._fold.inherit(path)
                reads.note_inherited(self.run, path)

    def _load(self, load: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
        loaded, file = (
            load(*given, **options),
            given[0] if given else options.get("f", options.get("filename")),
        )
        if self._fold and (path := path_of(file) or path_of(getattr(file, "name", None))):
            self._fold.after_load(path, loaded)
        return loaded

    def _resume(self, load: Callable[..., Any], /, optimizer: Any, state_dict: Any) -> Any:
        self.audit("p2pcodistill.resume", (state_dict,))
        return load(optimizer, state_dict)


@functools.cache
def wrap_natives() -> Wrapping:
    """Wrap the native readers and writers that are imported from now on. A fork server calls this without a guard."""
    return Wrapping(
        [
            *natives.WRAPPERS,
            *dataset_caches.WRAPPERS,
            *sqlite.WRAPPERS,
            Wrapper("torch.serialization", "load", Guard._load),
            Wrapper("safetensors.torch", "load_file", Guard._load),
            Wrapper("torch.optim.optimizer", "Optimizer.load_state_dict", Guard._resume),
        ]
    )
