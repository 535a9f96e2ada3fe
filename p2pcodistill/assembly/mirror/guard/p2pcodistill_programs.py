"""Keeps the programs that a simulated script starts, such as `mv` or a shell, from changing the user's files.

Linux's Landlock restricts a thread and all that it starts, for good. So each program is started by a thread of its own.
The script itself stays free to add files, and so do the programs of libraries, such as compilers. `sitecustomize` imports
this module from its folder, without the package.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import glob
import os
import re
import shlex
import struct
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

TRUST_VARIABLE = "P2PCODISTILL_TRUST_PROGRAMS"
CONFINED_FILE, UNCONFINED_FILE = "programs-confined", "programs-unconfined"
"""Empty files in a site's folder, which tell that its script has started a program, and how."""
_HARMLESS_CALLERS = ("ctypes.util", "platform", "uuid")
_NO_PATHS = re.compile(r"(^|\s)#.*|\(\([^()]*\)\)|^\s*\*\)", re.MULTILINE)
"""In a shell script: comments, arithmetic, and the default branch of a `case`."""
_WORD = re.compile(r"""[^\s\0"'=<>|&;()]+""")
# From linux/landlock.h and linux/prctl.h.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_VERSION = _PATH_BENEATH = 1
_WRITE_FILE, _REMOVE_DIR, _REMOVE_FILE, _MAKE_DIR, _MAKE_REG, _MAKE_SYM, _REFER, _TRUNCATE = (
    1 << bit for bit in (1, 4, 5, 7, 8, 12, 13, 14)
)
_SET_NO_NEW_PRIVS = 38
_this_thread = threading.local()


def are_trusted() -> bool:
    """Whether the user vouches for the script's programs."""
    return os.environ.get(TRUST_VARIABLE) == "yes"


def landlock_version() -> int:
    """0 if the system lacks Landlock."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            return _call("syscall", _CREATE_RULESET, None, 0, _ASK_VERSION)
    return 0


def confine(
    guarded: Callable[[], Collection[Path]],
    is_model: Callable[[Path], bool],
    caches: Callable[[], Collection[Path]],
    own: Path,
    temporary: str,
) -> None:
    """From now on, the user's programs can only read what is `guarded`, except for `caches` and the folder `own`.

    The same holds for each file in their arguments that `is_model`.
    They get the folder `temporary` if they could make no files in the usual one."""

    def restrict(paths: Collection[Path]) -> None:
        (own / CONFINED_FILE).touch()
        _restrict_thread(paths, [own, Path(temporary), *caches()])
        _this_thread.is_confined = True

    def needs_temporary(environment: Mapping[str, str], paths: Collection[Path]) -> bool:
        usual = Path(environment.get("TMPDIR") or "/tmp").resolve()
        if usual.is_relative_to(Path(temporary).resolve()):  # a simulated site's own
            return False
        return any(path.is_relative_to(usual) or usual.is_relative_to(path) for path in paths)

    def confined(start: Callable[..., Any], command_index: int) -> Callable[..., Any]:
        @functools.wraps(start)
        def start_confined(*arguments: Any, **options: Any) -> Any:
            if hasattr(_this_thread, "is_confined") or not _is_called_by_user():
                return start(*arguments, **options)
            command = next(iter(arguments[command_index:]), options.get("args", options.get("command", "")))
            paths = {*guarded(), *filter(is_model, _named_paths(command, options.get("cwd")))}
            if not landlock_version():
                _admit_unconfined(command, options.get("cwd"), paths, own)
                return start(*arguments, **options)
            if needs_temporary(os.environ, paths):
                os.putenv("TMPDIR", temporary)  # the script's own os.environ stays as it is
            if options.get("env") is not None and needs_temporary(options["env"], paths):
                options["env"] = {**options["env"], "TMPDIR": temporary}
            return _start_in_thread(functools.partial(start, *arguments, **options), lambda: restrict(paths))

        return start_confined

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.exec" and not hasattr(_this_thread, "is_confined") and _is_called_by_user():
            if landlock_version():
                restrict(guarded())
            else:
                _admit_unconfined(arguments[1], None, guarded(), own)

    for owner, name, command_index in (
        (subprocess.Popen, "__init__", 1),
        (os, "system", 0),
        (os, "posix_spawn", 1),
        (os, "posix_spawnp", 1),
    ):
        setattr(owner, name, confined(getattr(owner, name), command_index))
    sys.addaudithook(audit)


def _start_in_thread(start: functools.partial[Any], restrict: Callable[[], None]) -> Any:
    """The thread lasts as long as the program, which may have asked to die with it (PR_SET_PDEATHSIG)."""
    result: Future[Any] = Future()

    def run() -> None:
        nonlocal start
        try:
            restrict()
            answer = start()
        except Exception as error:
            result.set_exception(error)
            return
        pid = None if start.func.__name__ == "system" else answer or start.args[0].pid
        del start  # a Popen that the script drops has to close its pipes
        result.set_result(answer)
        if pid and sys.platform == "linux":
            with contextlib.suppress(ChildProcessError):
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    try:
        threading.Thread(target=run, daemon=True).start()
    except RuntimeError:
        if threading.main_thread().is_alive():
            raise
        restrict()  # Python 3.12 starts no threads while it exits
        return start()
    return result.result()


def _admit_unconfined(command: Any, cwd: Any, guarded: Collection[Path], own: Path) -> None:
    """Raise PermissionError if an argument of `command` leads to something `guarded`."""
    for path in _named_paths(command, cwd):
        if not path.is_relative_to(own.resolve()) and any(map(path.is_relative_to, guarded)):
            raise PermissionError(
                f"the script hands {path} to a program, which only Linux with Landlock can keep from changing it: "
                f"let Python do that work, or set {TRUST_VARIABLE}=yes if the programs change none of your files"
            )
    (own / UNCONFINED_FILE).touch()


def _named_paths(command: Any, cwd: Any) -> Iterator[Path]:
    if not isinstance(command, str | bytes | os.PathLike | list | tuple):
        return  # an iterator would be used up
    folder = Path(os.fsdecode(cwd or "."))
    for word in _arguments(command, folder):
        pattern = os.path.expanduser(os.path.expandvars(word))  # noqa: PTH111
        for name in glob.iglob(pattern, root_dir=folder):  # noqa: PTH207
            yield Path(os.path.realpath(folder / name))


def _arguments(command: Any, folder: Path) -> Iterator[str]:
    """Each argument, whole and in the parts that a shell or an option may make of it, and the words of shell scripts."""
    texts = [*map(os.fsdecode, command if isinstance(command, list | tuple) else [command])]
    if len(texts) == 1:
        try:
            texts = shlex.split(texts[0])
        except ValueError:
            texts = texts[0].split()
    for text in texts[1:]:
        yield from {text, *_WORD.findall(text)}
    for word in _WORD.findall(" ".join(texts)):
        if word.endswith(".sh"):
            with contextlib.suppress(OSError):
                code = (folder / word).read_text(errors="replace")
                yield from _WORD.findall(_NO_PATHS.sub("", code))


def _is_called_by_user() -> bool:
    """Whether the nearest caller outside the standard library is no installed package."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if (module := frame.f_globals.get("__name__", "")) in _HARMLESS_CALLERS:
            return False
        package = module.partition(".")[0]
        if package != __name__ and package not in sys.stdlib_module_names:
            path = Path(frame.f_code.co_filename)
            starts_ranks = package == "torch" or path.is_relative_to(Path(__file__).parents[3])
            return not starts_ranks and {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return True  # as in `pool.map(os.system, commands)`


def _restrict_thread(guarded: Collection[Path], writable: Collection[Path]) -> None:
    version = landlock_version()
    rights = (
        _WRITE_FILE
        | _REMOVE_DIR
        | _REMOVE_FILE
        | _MAKE_DIR
        | _MAKE_REG
        | _MAKE_SYM
        | _REFER * (version > 1)
        | _TRUNCATE * (version > 2)
    )
    ruleset = _call("syscall", _CREATE_RULESET, struct.pack("=Q", rights), 8, 0)
    try:
        for path in (*writable, *_all_but(guarded, Path("/"))):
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
