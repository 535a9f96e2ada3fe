"""Keeps a simulated script, and the Python processes that it starts, from changing the user's files.

Before the script writes to a link in its mirror, that link becomes a file of its own. If it would reach the original
in another way, it gets a PermissionError. Only the standard library is imported, because the script has yet to begin.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import importlib
import json
import os
import shutil
import struct
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

GUARD_VARIABLE = "P2PCODISTILL_GUARD"
"""The arguments of `Guard`, and a `temporary` folder for programs, as JSON."""
MODEL_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".pth.tar", ".h5", ".onnx")
MAX_COPIED_BYTES = 64 << 20
INHERITED_FILE = "inherited"
"""Beside the mirror: the path of a file that the script has read, although an earlier run has changed it."""
_CACHES = {".cache", "__pycache__"}
_RENEWING = ("os.utime", "os.chmod", "os.chown", "os.link")
"""These change a file's status, after which it would pass for a new one where birth times are not kept."""
_AT_FDCWD, _STATX_BTIME = -100, 0x800
_STATX = struct.Struct("=I76xqI164x")
"""`stx_mask` and `stx_btime`, from linux/stat.h."""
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


class Guard:
    """Guards what is older than the Unix time `since_s`: below `roots`, behind the links in `mirror`, and all models.

    It also notes if the script reads what `has_changed` since the earlier `launches` began."""

    def __init__(
        self, mirror: str, roots: Sequence[str], since_s: float, launches: Sequence[Sequence[float]] = ()
    ) -> None:
        self._mirror = Path(mirror).resolve()
        self._roots = roots
        self._since_s, self._launches = since_s, launches
        self._copied: dict[Path, Path] = {}
        self._copying: Path | None = None

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """For `sys.addaudithook`."""
        if event == "open":
            if not arguments[2] & (os.O_WRONLY | os.O_TRUNC):
                self._before_read(arguments[0], is_database=False)
            if arguments[2] & (os.O_WRONLY | os.O_RDWR) and not arguments[2] & os.O_EXCL:
                self._before_write(arguments[0], truncates=bool(arguments[2] & os.O_TRUNC))
        elif event == "sqlite3.connect":  # which opens its file for writing, even to read it
            self._before_read(arguments[0], is_database=True)
            with contextlib.suppress(PermissionError):
                self._before_write(arguments[0], truncates=False)
        elif event == "os.truncate" or (event in _RENEWING and arguments[-1] in (-1, None)):
            self._before_write(arguments[0], truncates=False)
        elif event in ("os.remove", "os.rename", "shutil.rmtree") and arguments[-1] in (-1, None):
            for name in arguments[: 2 if event == "os.rename" else 1]:
                self._before_removal(Path(os.fsdecode(name)).absolute())

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """For `sys.meta_path`: wrap each of `_NATIVE_WRITERS` when its module is imported."""
        if name not in _NATIVE_WRITERS or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        loader: Any = spec.loader
        execute, (dotted, keyword) = loader.exec_module, _NATIVE_WRITERS[name]

        def execute_and_wrap(module: ModuleType) -> None:
            execute(module)
            *owners, function = dotted.split(".")
            try:
                write = getattr(owner := functools.reduce(getattr, owners, module), function)
            except AttributeError:  # in another release
                return

            @functools.wraps(write)
            def guarded(*arguments: Any, **options: Any) -> Any:
                self._before_write(
                    arguments[1] if len(arguments) > 1 else options.get(keyword), truncates=True
                )
                return write(*arguments, **options)

            with contextlib.suppress(TypeError):  # a native class may be immutable
                setattr(owner, function, guarded)

        loader.exec_module = execute_and_wrap
        return spec

    def originals(self) -> set[Path]:
        """The roots, and where the links in their mirrors lead."""
        roots = {Path(root) for root in self._roots}
        mirrors = [each for root in roots if self._is_own(each := self._mirror.joinpath(*root.parts[1:]))]
        targets = {
            Path(os.path.realpath(path)) for each in mirrors for path in each.rglob("*") if path.is_symlink()
        }
        return roots | {path for path in targets if roots.isdisjoint(path.parents)}

    def caches(self) -> list[Path]:
        """The folders of caches among the roots and directly in them. The first root, the working folder, is no cache."""
        project = Path(self._roots[0])
        paths = (Path(root, name) for root in self._roots for name in ("", *_CACHES))
        return [
            path
            for path in filter(os.path.isdir, paths)
            if _CACHES.intersection(Path(os.path.relpath(path, project)).parts)
        ]

    def _before_read(self, name: object, *, is_database: bool) -> None:
        """Outside the project, libraries keep files of their own. So only databases count there, and what the script's
        own code opens."""
        if (
            not self._launches
            or not isinstance(name, str | bytes | os.PathLike)
            or str(name) == str(self._copying)
        ):
            return
        path = Path(os.fsdecode(name)).absolute()
        path = self._copied.get(path, path)
        if path.suffix in (".py", ".lock") or not has_changed(path, self._launches) or self._is_own(path):
            return
        original = path.resolve()
        with contextlib.suppress(OSError):  # another process has just removed it
            if original.parts[1] in ("proc", "sys") or not path.is_file() or birth_s(path) > self._since_s:
                return
            note, is_model = self._mirror.parent / INHERITED_FILE, path.name.endswith(MODEL_SUFFIXES)
            counts = is_database or self._is_of_project(path) or _is_called_by_script()
            if counts and (is_model or not note.exists()):
                note.write_bytes(bytes(original))

    def _is_of_project(self, path: Path) -> bool:
        roots = (str(self._mirror), *self._roots)
        return any(each.is_relative_to(root) for each in (path, path.resolve()) for root in roots)

    def _before_write(self, name: object, *, truncates: bool) -> None:
        if not isinstance(name, str | bytes | os.PathLike):
            return
        path = Path(os.fsdecode(name)).absolute()
        if not self._is_guarded(path):
            return
        original = path.resolve()
        if not self._is_own(path.parent) or (not truncates and original.stat().st_size > MAX_COPIED_BYTES):
            raise PermissionError(refusal(original))
        staged = path.with_name(f".copy-{os.getpid()}")  # other ranks may open the file meanwhile
        self._copying = original  # to append to a log is not to read it
        shutil.copyfile(os.devnull if truncates else original, staged)
        self._copying, self._copied[path] = None, path if truncates else original
        staged.replace(path)

    def _before_removal(self, path: Path) -> None:
        if not (self._is_own(path.parent) or path.is_symlink()):
            for file in filter(self._is_guarded, path.rglob("*") if path.is_dir() else [path]):
                raise PermissionError(refusal(file.resolve()))

    def _is_own(self, path: Path) -> bool:
        """All runs of a study charge the site's one privacy ledger."""
        return path.parent.suffix == ".ledgers" or path.resolve().is_relative_to(self._mirror.parent)

    def _is_guarded(self, path: Path) -> bool:
        try:
            if not path.is_file() or self._is_own(path) or birth_s(path) > self._since_s:
                return False
        except OSError:  # another process has just removed it
            return False
        if path.name.endswith(MODEL_SUFFIXES):
            return True
        if path.suffix == ".lock" or _CACHES.intersection(path.parts):
            return False
        return self._is_of_project(path)


def _is_called_by_script() -> bool:
    """Whether the nearest caller outside this module and the standard library is no installed library."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if frame.f_globals is not globals() and package not in sys.stdlib_module_names:
            return package != "p2pcodistill" and "-packages/" not in frame.f_code.co_filename
        frame = frame.f_back
    return False


def has_changed(path: Path, launches: Sequence[Sequence[float]]) -> bool:
    """Whether `path` has changed during these `launches` of a script, or after the last. What changes between two
    launches is the user's correction, and so is code that changes afterwards. Caches never count."""
    if not launches or _CACHES.intersection(path.parts):
        return False
    try:
        status = path.stat()
    except OSError:
        return False
    if status.st_mtime > launches[-1][1] < status.st_ctime and path.suffix != ".py":
        return True
    # A file that is moved or unpacked keeps an old mtime.
    return any(begin <= at_s <= end for begin, end in launches for at_s in (status.st_mtime, status.st_ctime))


def birth_s(path: Path) -> float:
    """When the file was made, or, if the file system does not tell, when its status last changed."""
    statx, answer = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX.size)
    if statx is not None and statx(_AT_FDCWD, bytes(path), 0, _STATX_BTIME, answer) == 0:
        mask, seconds, nanoseconds = _STATX.unpack(answer.raw)
        if mask & _STATX_BTIME and seconds:
            return float(seconds + nanoseconds / 1e9)
    status = path.stat()
    return getattr(status, "st_birthtime", status.st_ctime)


def refusal(original: Path) -> str:
    """Why the script was stopped."""
    return (
        f"{original} would be changed, and a comparison or a study leaves your files as they are: let the script save in "
        "p2pcodistill.site().folder, which is {folder} in its arguments under simulate, and open its data for reading "
        "only"
    )


def _install() -> None:
    if GUARD_VARIABLE in os.environ:
        told = json.loads(os.environ[GUARD_VARIABLE])
        temporary = told.pop("temporary")
        guard = Guard(**told)
        sys.addaudithook(guard.audit)
        sys.meta_path.insert(0, guard)
        programs = importlib.import_module("p2pcodistill_programs")
        if not programs.are_trusted():
            programs.confine(
                functools.cache(guard.originals), guard.caches, Path(told["mirror"]).parent, temporary
            )
    others = [entry for entry in sys.path if Path(entry) != Path(__file__).parent]
    if (hidden := PathFinder.find_spec(__name__, others)) is not None and hidden.loader is not None:
        hidden.loader.exec_module(module_from_spec(hidden))


if __name__ == "sitecustomize":
    _install()
