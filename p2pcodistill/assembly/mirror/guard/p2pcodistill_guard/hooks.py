"""How the guard learns what a script does: from Python's audit events, and by wrapping functions that raise none."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from . import reads, writes
from .files import is_bytecode
from .folds import Fold
from .run import Run

_RENEWING = ("os.utime", "os.chmod", "os.chown", "os.link")
"""These change a file's status, after which it would pass for a new one where birth times are not kept."""
_NAMING = ("os.mkdir", "os.remove", "os.rename", "shutil.rmtree")
_EVENTS = {"open", "sqlite3.connect", "os.truncate", *_RENEWING, *_NAMING}
_NATIVE_WRITERS = {
    "torch.serialization": ("save", "f"),
    "safetensors": ("serialize_file", "filename"),
    "torch.jit._script": ("torch._C.ScriptModule.save", "filename"),
    "torch.jit._trace": ("torch._C.ScriptFunction.save", "filename"),
    "torch.export": ("save", "f"),
    "tokenizers": ("Tokenizer.save", "path"),
    "pyarrow.parquet.core": ("ParquetWriter.__init__", "where"),
}
"""By module: a function that writes without an audit event, and the name of its second argument, the path."""
_NATIVE_READERS = {"safetensors.torch": "load_file", "pyarrow.parquet.core": "read_table"}


class Guard:
    """Watches one process of `run`."""

    def __init__(self, run: Run) -> None:
        self._run, self._thread = run, threading.local()
        self._fold = Fold(run) if run.folder.parent == run.journal.folder else None

    def install(self) -> None:
        """Watch from now on."""
        sys.addaudithook(self._audit)
        wrap_natives().guard = self

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._fold and event == "p2pcodistill.resume":
            self._fold.before_resuming(*arguments)
        elif self._fold and event == "sys.excepthook" and arguments[1] is writes.GuardPermissionError:
            self._fold.stop("collided", str(arguments[2]))  # a restart would train again, and fail again
        if event not in _EVENTS or getattr(self._thread, "is_busy", False):
            return
        self._thread.is_busy = True  # the guard opens files, too
        try:
            if (path := _path_of(arguments[0])) and not is_bytecode(path):
                self._before(event, path, arguments)
        except writes.GuardPermissionError as error:
            raise error.with_traceback(None) from None  # the last lines should show the script
        finally:
            self._thread.is_busy = False

    def _before(self, event: str, path: Path, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._before_open(path, arguments[2])
        elif event == "sqlite3.connect":  # which opens its file for writing, even to read it
            self._before_read(path, is_database=True)
            with contextlib.suppress(PermissionError):
                writes.before_write(self._run, path, "update")
        elif event == "os.truncate":
            writes.before_write(self._run, path, "remove")
        elif arguments[-1] not in (-1, None):
            return  # the path is relative to an open folder, as within `rmtree`
        elif event in _RENEWING:
            writes.before_write(self._run, path, "update")
        elif event == "os.mkdir":
            writes.before_making(self._run, path)
        elif event == "os.rename":
            writes.before_move(self._run, path, target := Path(os.fsdecode(arguments[1])).absolute())
            if self._fold:
                self._fold.before_replacing(target)
        else:
            writes.before_removal(self._run, path)

    def _before_open(self, path: Path, flags: int) -> None:
        if flags & os.O_EXCL:
            writes.before_making(self._run, path)
        elif flags & os.O_TRUNC:
            writes.before_write(self._run, path, "replace")
            if self._fold:
                self._fold.before_replacing(path)
        else:
            if not flags & os.O_WRONLY:
                self._before_read(path, is_database=False)
            if flags & (os.O_WRONLY | os.O_RDWR):
                writes.before_write(self._run, path, "append" if flags & os.O_APPEND else "update")

    def _before_read(self, path: Path, *, is_database: bool) -> None:
        path = self._run.copied.get(path, path)
        with contextlib.suppress(OSError):  # another process has just removed it
            if self._fold:
                self._fold.before_read(path)
            if reads.is_inherited(self._run, path, is_database=is_database):
                if self._fold:
                    self._fold.inherit(path)
                reads.note_inherited(self._run, path)

    def _write_natively(
        self, write: Callable[..., Any], /, *given: Any, _keyword: str, **options: Any
    ) -> Any:
        self._audit("open", (given[1] if len(given) > 1 else options.get(_keyword), "w", os.O_TRUNC))
        return write(*given, **options)

    def _read_natively(self, read: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
        self._audit("open", (next(iter(given or options.values()), None), "r", os.O_RDONLY))
        return read(*given, **options)

    def _load(self, load: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
        loaded, file = (
            load(*given, **options),
            given[0] if given else options.get("f", options.get("filename")),
        )
        if self._fold and (path := _path_of(file) or _path_of(getattr(file, "name", None))):
            self._fold.after_load(path, loaded)
        return loaded

    def _resume(self, load: Callable[..., Any], /, optimizer: Any, state_dict: Any) -> Any:
        self._audit("p2pcodistill.resume", (state_dict,))
        return load(optimizer, state_dict)


_WRAPPERS: list[tuple[str, str, Callable[..., Any]]] = [
    *(
        (module, function, functools.partial(Guard._write_natively, _keyword=keyword))
        for module, (function, keyword) in _NATIVE_WRITERS.items()
    ),
    *((module, function, Guard._read_natively) for module, function in _NATIVE_READERS.items()),
    ("torch.serialization", "load", Guard._load),
    ("safetensors.torch", "load_file", Guard._load),
    ("torch.optim.optimizer", "Optimizer.load_state_dict", Guard._resume),
]
"""A module, a function in it, and what is called instead, with the guard, that function and its arguments."""


@functools.cache
def wrap_natives() -> _Wrapping:
    """Wrap the native readers and writers that are imported from now on. A fork server calls this without a guard."""
    sys.meta_path.insert(0, wrapping := _Wrapping())
    return wrapping


class _Wrapping:
    guard: Guard | None = None

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """For `sys.meta_path`: wrap a module's functions when it is imported."""
        wrappers = [each[1:] for each in _WRAPPERS if each[0] == name]
        if not wrappers or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_wrap(module: ModuleType) -> None:
            execute(module)
            for dotted, wrapper in wrappers:
                # Another release may lack the function, and a native class may be immutable.
                with contextlib.suppress(AttributeError, TypeError):
                    self._wrap(module, dotted, wrapper)

        loader.exec_module = execute_and_wrap
        return spec

    def _wrap(self, module: ModuleType, dotted: str, wrapper: Callable[..., Any]) -> None:
        *owners, name = dotted.split(".")
        function = getattr(owner := functools.reduce(getattr, owners, module), name)

        @functools.wraps(function)
        def wrapped(*arguments: Any, **options: Any) -> Any:
            if self.guard is None:
                return function(*arguments, **options)
            return wrapper(self.guard, function, *arguments, **options)

        setattr(owner, name, wrapped)


def _path_of(name: object) -> Path | None:
    """None for a descriptor or a buffer."""
    return Path(os.fsdecode(name)).absolute() if isinstance(name, str | bytes | os.PathLike) else None
