"""Keeps the programs that a simulated script starts, such as `mv` or a shell, from changing the user's files.

Linux's Landlock restricts a thread and all that it starts, for good. So each program is started by a thread of its own.
The script itself stays free to add files, and so do the programs of libraries, such as compilers. `sitecustomize` imports
this module from its folder, without the package.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import struct
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

TRUST_VARIABLE = "P2PCODISTILL_TRUST_PROGRAMS"
UNCONFINED = (
    "the script starts other programs, which only Linux with Landlock can keep from changing your files: let Python do "
    f"their work, or set {TRUST_VARIABLE}=yes if they change none"
)
# From linux/landlock.h and linux/prctl.h.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_VERSION = _PATH_BENEATH = 1
_WRITE_FILE, _REMOVE_DIR, _REMOVE_FILE, _MAKE_REG, _REFER, _TRUNCATE = (
    1 << bit for bit in (1, 4, 5, 8, 13, 14)
)
_SET_NO_NEW_PRIVS = 38


def are_trusted() -> bool:
    """Whether the user vouches for the script's programs."""
    return os.environ.get(TRUST_VARIABLE) == "yes"


def landlock_version() -> int:
    """0 if the system lacks Landlock."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            return _call("syscall", _CREATE_RULESET, None, 0, _ASK_VERSION)
    return 0


def confine(guarded: Callable[[], Collection[Path]], own: Path) -> None:
    """From now on, the user's programs can only read what is `guarded`, except for the folder `own`."""

    def confined(start: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(start)
        def start_in_thread(*arguments: Any, **options: Any) -> Any:
            if not _is_called_by_user():
                return start(*arguments, **options)
            result: Future[Any] = Future()

            def run() -> None:
                try:
                    _restrict_thread(guarded(), own)
                    result.set_result(start(*arguments, **options))
                except Exception as error:
                    result.set_exception(error)

            threading.Thread(target=run, daemon=True).start()
            return result.result()

        return start_in_thread

    def audit(event: str, _: object) -> None:
        if event == "os.exec" and _is_called_by_user():
            _restrict_thread(guarded(), own)

    for owner, name in (
        (subprocess.Popen, "__init__"),
        (os, "system"),
        (os, "posix_spawn"),
        (os, "posix_spawnp"),
    ):
        setattr(owner, name, confined(getattr(owner, name)))
    sys.addaudithook(audit)


def _is_called_by_user() -> bool:
    """Whether the nearest caller outside the standard library is no installed package."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package != __name__ and package not in sys.stdlib_module_names:
            path = Path(frame.f_code.co_filename)
            starts_ranks = package == "torch" or path.is_relative_to(Path(__file__).parents[3])
            return not starts_ranks and {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return True  # as in `pool.map(os.system, commands)`


def _restrict_thread(guarded: Collection[Path], own: Path) -> None:
    if not (version := landlock_version()):
        raise PermissionError(UNCONFINED)
    rights = (
        _WRITE_FILE
        | _REMOVE_DIR
        | _REMOVE_FILE
        | _MAKE_REG
        | _REFER * (version > 1)
        | _TRUNCATE * (version > 2)
    )
    ruleset = _call("syscall", _CREATE_RULESET, struct.pack("=Q", rights), 8, 0)
    try:
        for path in (own, *_all_but(guarded, Path("/"))):
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                stack.callback(os.close, descriptor := os.open(path, os.O_PATH))
                allowed = rights if path.is_dir() else rights & (_WRITE_FILE | _TRUNCATE)
                _call(
                    "syscall", _ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", allowed, descriptor), 0
                )
        _call("prctl", _SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        _call("syscall", _RESTRICT_SELF, ruleset, 0)
    finally:
        os.close(ruleset)


def _all_but(guarded: Collection[Path], path: Path) -> Iterator[Path]:
    """Landlock can only allow, so this lists what lies beside the way to the `guarded` paths."""
    if path in guarded or os.path.islink(path):  # noqa: PTH114
        return
    if below := [each for each in guarded if each.is_relative_to(path)]:
        with contextlib.suppress(OSError):
            for entry in path.iterdir():
                yield from _all_but(below, entry)
    else:
        yield path


def _call(function: str, *arguments: int | bytes | None) -> int:
    words = (ctypes.c_long(each) if isinstance(each, int) else each for each in arguments)
    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*words)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
