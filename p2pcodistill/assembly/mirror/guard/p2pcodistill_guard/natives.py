"""The native readers and writers that the guard knows, and how their arguments name a file and a mode."""

from __future__ import annotations

import errno
import fnmatch
import functools
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from .files import path_of
from .wrapping import Wrapper

if TYPE_CHECKING:
    from .hooks import Guard


class _Argument(NamedTuple):
    """A parameter of a function. A method's `position` counts `self`."""

    position: int
    name: str
    default: object = None

    def of(self, given: tuple[Any, ...], options: Mapping[str, Any]) -> Any:
        return given[self.position] if len(given) > self.position else options.get(self.name, self.default)

    def path(self, given: tuple[Any, ...], options: Mapping[str, Any]) -> Path | None:
        name = self.of(given, options)
        if isinstance(name, str | os.PathLike):  # as pyarrow reads it
            name = os.path.expanduser(os.fsdecode(name).removeprefix("file://"))  # noqa: PTH111
        return path_of(name)

    def replaced(
        self, value: object, given: tuple[Any, ...], options: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        if len(given) > self.position:
            return (*given[: self.position], value, *given[self.position + 1 :]), options
        return given, options | {self.name: value}


@dataclass(frozen=True)
class _Opens:
    """The function opens its `file` with these flags of `os.open`."""

    file: _Argument
    flags: int = os.O_TRUNC

    def __call__(self, guard: Guard, function: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
        guard.audit("open", (self.file.path(given, options), None, self.flags))
        return function(*given, **options)


@dataclass(frozen=True)
class _OpensInMode:
    """The function opens its `file` with the `flags` of its `mode`. Scripts often ask for `O_RDWR` only to read. So a file
    that the run may not change is opened in the first of the `harmless` modes for which there is memory: Linux refuses a
    copy-on-write map that is larger than all of it."""

    file: _Argument
    mode: _Argument
    flags: Mapping[object, int]
    harmless: tuple[object, ...]
    is_database: bool = False

    def __call__(self, guard: Guard, function: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
        path, flags = self.file.path(given, options), self.flags.get(self.mode.of(given, options))
        if path is None or flags is None:
            return function(*given, **options)
        if flags != os.O_RDWR:
            guard.audit("open", (path, None, flags))
        elif not guard.may_update(path, is_database=self.is_database):
            for mode in self.harmless:
                given, options = self.mode.replaced(mode, given, options)
                try:
                    return function(*given, **options)
                except OSError as error:
                    if error.errno != errno.ENOMEM or mode == self.harmless[-1]:
                        raise
        return function(*given, **options)


@dataclass(frozen=True)
class _Audits:
    """The function does to its `files` what Python's audit `event` stands for."""

    event: str
    files: tuple[_Argument, ...]

    def __call__(self, guard: Guard, function: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
        guard.audit(self.event, (*(file.path(given, options) for file in self.files), None))
        return function(*given, **options)


def _write_dataset(guard: Guard, write: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
    """Only the data decide which partitions are written, so each file counts that could be replaced or deleted."""
    behaviour = options.get("existing_data_behavior", "error")
    template = options.get("basename_template") or "part-{i}.*"
    pattern = "*" if behaviour == "delete_matching" else template.replace("{i}", "*")
    if behaviour != "error" and (base := _Argument(1, "base_dir").path(given, options)):
        for folder, _, names in os.walk(base, followlinks=True):
            for name in fnmatch.filter(names, pattern):
                guard.audit("open", (Path(folder, name), None, os.O_WRONLY))
    return write(*given, **options)


def _modes(*, replacing: str = "", updating: str = "", making: str = "") -> dict[object, int]:
    kinds = {os.O_TRUNC: replacing, os.O_RDWR: updating, os.O_EXCL: making}
    return {mode: flags for flags, modes in kinds.items() for mode in modes.split()}


def _writes(position: int, name: str) -> _Opens:
    return _Opens(_Argument(position, name))


_PATH = _Argument(1, "path")
_ARROW_MODES = _modes(replacing="w wb", updating="r+ r+b rb+") | dict.fromkeys(
    ("a", "ab"), os.O_WRONLY | os.O_APPEND
)
_HDF5 = functools.partial(
    _OpensInMode,
    mode=_Argument(2, "mode"),
    flags=_modes(replacing="w", updating="a r+", making="x w-"),
    harmless=("r",),
    is_database=True,
)
_FROM_FILE = _OpensInMode(_Argument(0, "filename"), _Argument(1, "shared"), {True: os.O_RDWR}, (False,))
_BY_MODULE: dict[str, dict[str, Callable[..., Any]]] = {
    "torch": {"from_file": _FROM_FILE},
    "torch.storage": {"UntypedStorage.from_file": _FROM_FILE},
    "torch.serialization": {"save": _writes(1, "f")},
    "torch.jit._script": {"torch._C.ScriptModule.save": _writes(1, "filename")},
    "torch.jit._trace": {"torch._C.ScriptFunction.save": _writes(1, "filename")},
    "torch.export": {"save": _writes(1, "f")},
    "safetensors": {"serialize_file": _writes(1, "filename")},
    "safetensors.torch": {"load_file": _Opens(_Argument(0, "filename"), os.O_RDONLY)},
    "tokenizers": {"Tokenizer.save": _writes(1, "path")},
    "numpy._core.memmap": {
        "memmap.__new__": _OpensInMode(
            _Argument(1, "filename"), _Argument(3, "mode", "r+"), _modes(updating="r+ readwrite"), ("c", "r")
        )
    },
    "h5py._hl.files": {"File.__init__": _HDF5(_Argument(1, "name"))},
    "tables.file": {"File.__init__": _HDF5(_Argument(1, "filename"))},  # which pandas uses for HDF5
    "duckdb": {
        "connect": _OpensInMode(
            _Argument(0, "database"), _Argument(1, "read_only", False), {False: os.O_RDWR}, (True,), True
        )
    },
    "pyarrow": {
        "OSFile.__new__": _OpensInMode(_PATH, _Argument(2, "mode"), _ARROW_MODES, ("r",)),
        "memory_map": _OpensInMode(
            _Argument(0, "path"), _Argument(1, "mode"), _modes(updating="w wb r+ r+b rb+"), ("r",)
        ),
        "create_memory_map": _writes(0, "path"),
        "output_stream": _writes(0, "source"),
    },
    "pyarrow.csv": {"write_csv": _writes(1, "output_file"), "CSVWriter.__new__": _writes(1, "sink")},
    "pyarrow.dataset": {"write_dataset": _write_dataset},
    "pyarrow.feather": {"write_feather": _writes(1, "dest")},
    "pyarrow.fs": {
        "LocalFileSystem.open_output_stream": _Opens(_PATH),
        "LocalFileSystem.open_append_stream": _Opens(_PATH, os.O_WRONLY | os.O_APPEND),
        "LocalFileSystem.copy_file": _writes(2, "dest"),
        "LocalFileSystem.move": _Audits("os.rename", (_Argument(1, "src"), _Argument(2, "dest"))),
        "LocalFileSystem.delete_file": _Audits("os.remove", (_PATH,)),
        "LocalFileSystem.delete_dir": _Audits("shutil.rmtree", (_PATH,)),
        "LocalFileSystem.delete_dir_contents": _Audits("shutil.rmtree", (_PATH,)),
    },
    "pyarrow.ipc": {
        "RecordBatchFileWriter.__init__": _writes(1, "sink"),
        "RecordBatchStreamWriter.__init__": _writes(1, "sink"),
    },
    "pyarrow.orc": {"ORCWriter.__init__": _writes(1, "where")},
    "pyarrow.parquet.core": {
        "ParquetWriter.__init__": _writes(1, "where"),
        "read_table": _Opens(_Argument(0, "source"), os.O_RDONLY),
    },
}
WRAPPERS = [Wrapper(module, *each) for module, calls in _BY_MODULE.items() for each in calls.items()]
