"""In a fork: what a fresh interpreter does before and after its script."""

from __future__ import annotations

import _io
import atexit
import builtins
import contextlib
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import runpy
import socket
import sys
import tempfile
import time
import types
import weakref
from collections.abc import Sequence
from dataclasses import dataclass, field
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

import p2pcodistill
from p2pcodistill.simulation.forking.fork import MAX_DESCRIPTORS, MAX_REQUEST_BYTES, Request
from p2pcodistill.simulation.forking.generators import UnseededGenerators

WHOLE_EXIT_VARIABLE = "P2PCODISTILL_WHOLE_EXIT"
"""With it, a fork also takes its libraries apart at its exit, as any interpreter does. That takes about a second."""


def path_without_pythonpath() -> list[str]:
    """What is on `sys.path` whatever the environment says."""
    own = _pythonpath()
    return [entry for entry in sys.path if entry not in own]


@dataclass
class Libraries:
    """What a template's imports have left for its forks."""

    variables: dict[str, str] = field(default_factory=dict)
    """Those that they have set."""
    num_threads: int | None = None
    """How many torch would have used."""
    has_own_threads: bool = False
    """Whether the script has chosen that number."""
    generators: UnseededGenerators = field(default_factory=UnseededGenerators)


class QuickExit:
    """Ends a fork without taking the template's libraries apart. Make it before their imports: the last function that is
    registered with `atexit` runs first, and theirs still have to run."""

    def __init__(self) -> None:
        self.status: int | None = None
        """The script's exit status; None leaves the exit to the interpreter."""
        self._of_template: frozenset[str] = frozenset()
        atexit.register(self._exit)

    def settle_imports(self) -> None:
        """In the template, after its imports. In a fork, this would copy 9 MB of shared pages."""
        importlib.invalidate_caches()
        self._of_template = frozenset(sys.modules) - {"__main__", "__mp_main__"}
        for finalizer in weakref.finalize._registry:  # type: ignore[attr-defined]
            finalizer.atexit = False  # all forks share its object, such as a temporary folder

    def _exit(self) -> None:
        """The script's threads and all `atexit` functions have ended. Destroy its objects, and flush open files."""
        if self.status is None or WHOLE_EXIT_VARIABLE in os.environ:
            gc.unfreeze()  # or Triton would report its frozen objects as leaks
            return
        _flush_files()  # the collector may close a file before its buffer
        sys.last_exc = sys.last_value = sys.last_traceback = None  # type: ignore[assignment]
        for name in [each for each in sys.modules if each not in self._of_template]:
            del sys.modules[name]
        gc.collect()
        _flush_files()
        os._exit(self.status)


def run(
    connection: socket.socket,
    usual_path: Sequence[str],
    libraries: Libraries,
    quick_exit: QuickExit,
) -> None:
    """Become the process that `connection` requests."""
    with connection:
        data, descriptors, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, MAX_DESCRIPTORS)
    if not data:  # the connection was only to start the imports
        os._exit(0)
    request: Request = json.loads(data)
    request["environment"] = {**libraries.variables, **request["environment"]}
    _take_surroundings(request, descriptors)
    _renew(libraries)
    try:
        _start_python(request["arguments"], usual_path)
        if request["prepare"] is not None:
            pkgutil.resolve_name(request["prepare"])()
        _run_main(request["arguments"])
    except SystemExit as error:
        if isinstance(error.code, int | None):
            quick_exit.status = error.code or 0
        raise
    except Exception as error:
        _print_uncaught(error)
        quick_exit.status = 1
        raise SystemExit(1) from None
    quick_exit.status = 0


def _take_surroundings(request: Request, descriptors: Sequence[int]) -> None:
    for number, stream in enumerate(descriptors[:3]):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(request["environment"])
    for variable, descriptor in zip(request["descriptors"], descriptors[3:], strict=True):
        os.set_inheritable(descriptor, False)
        os.environ[variable] = str(descriptor)
    os.chdir(request["folder"])


def _renew(libraries: Libraries) -> None:
    """Replace what they have taken from the template's surroundings."""
    time.tzset()
    tempfile.tempdir = None
    modules: dict[str, Any] = sys.modules
    if "multiprocessing.process" in modules:
        modules["multiprocessing.process"].ORIGINAL_DIR = str(Path.cwd())
    libraries.generators.renew()
    for name in ("lightning.fabric.utilities.rank_zero", "lightning_fabric.utilities.rank_zero"):
        if name in modules:
            modules[name].rank_zero_only.rank = modules[name]._get_rank() or 0
    if (prints := modules.get("torchmetrics.utilities.prints")) is not None:
        prints.rank_zero_only.rank = int(os.environ.get("LOCAL_RANK", "0"))
    if (torch := modules.get("torch")) is not None:
        torch.default_generator.seed()
        asked = "" if libraries.has_own_threads else os.environ.get("OMP_NUM_THREADS", "")
        wanted = int(asked) if asked.isdecimal() else libraries.num_threads
        if wanted and wanted != torch.get_num_threads():
            torch.set_num_threads(wanted)


def _start_python(arguments: Sequence[str], usual_path: Sequence[str]) -> None:
    is_module = arguments[0] == "-m"
    sys.orig_argv = [sys.executable, *arguments]
    sys.argv = ["-m", *arguments[2:]] if is_module else [*arguments]
    sys.path[:] = dict.fromkeys([*_pythonpath(), *usual_path])
    sys.modules.pop("sitecustomize", None)
    if PathFinder.find_spec("sitecustomize") is not None:
        importlib.import_module("sitecustomize")
    if not os.environ.get("PYTHONSAFEPATH"):
        sys.path.insert(0, str(Path.cwd() if is_module else Path(arguments[0]).resolve().parent))
    _forget_shadowed_modules([entry for entry in sys.path if entry not in usual_path])
    p2pcodistill._prepare_rank()


def _pythonpath() -> list[str]:
    entries = os.environ.get("PYTHONPATH", "")
    return [os.path.abspath(each) for each in entries.split(os.pathsep)] if entries else []  # noqa: PTH100


def _forget_shadowed_modules(folders: Sequence[str]) -> None:
    """A `datasets.py` beside the script has to win over the library of that name, which the template may have imported."""
    shadowed = set()
    for folder in folders:
        with contextlib.suppress(OSError):
            for name in {each.partition(".")[0] for each in os.listdir(folder)}:  # noqa: PTH208
                imported = getattr(sys.modules.get(name), "__spec__", None)
                if imported is None or not imported.has_location or name == p2pcodistill.__name__:
                    continue
                own = PathFinder.find_spec(name)
                if own and own.origin and not Path(own.origin).samefile(imported.origin):
                    shadowed.add(name)
    for name in [each for each in sys.modules if each.partition(".")[0] in shadowed] if shadowed else ():
        del sys.modules[name]


def _run_main(arguments: Sequence[str]) -> None:
    """In a `__main__` that lasts until the exit. `multiprocessing` knows it under a second name."""
    sys.modules["__main__"] = sys.modules["__mp_main__"] = main = types.ModuleType("__main__")
    variables = vars(main)
    variables["__builtins__"] = builtins
    if arguments[0] == "-m":
        runpy._run_module_as_main(arguments[1])  # type: ignore[attr-defined]
        return
    script = str(Path(arguments[0]).absolute())
    loader = SourceFileLoader("__main__", script)
    variables |= {"__file__": script, "__loader__": loader}
    exec(compile(loader.get_data(script), script, "exec", dont_inherit=True), variables)


def _print_uncaught(error: Exception) -> None:
    """As the interpreter does, and without the frames of this module."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals is globals():
        frames = frames.tb_next
    sys.last_exc = sys.last_value = error.with_traceback(frames)
    sys.last_type, sys.last_traceback = type(error), frames
    sys.audit("sys.excepthook", sys.excepthook, type(error), error, frames)
    sys.excepthook(type(error), error, frames)


def _flush_files() -> None:
    for stream in [each for each in gc.get_objects() if _io._IOBase in type(each).__mro__]:
        with contextlib.suppress(Exception):
            stream.flush()
    ctypes.CDLL(None).fflush(None)
