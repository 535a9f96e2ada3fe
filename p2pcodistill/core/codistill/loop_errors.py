"""Finds the exception that has ended a script's training loop.

An exception that is still propagating, as in a `finally`, is in `sys.exception()`. One that the script has caught and
logged leaves no trace, and the loop looks as if `break` had ended it. So the `except` clauses around the loop are watched
with `sys.monitoring`. A script without such clauses has no overhead, and any other has one callback for each source line
of its loop.
"""

from __future__ import annotations

import ast
import functools
import linecache
import sys
import sysconfig
import threading
import traceback
import warnings
from types import CodeType, FrameType
from typing import NamedTuple

_FREE_TOOL_IDS = (4, 3)
"""Python reserves the others for debuggers, coverage, profilers and optimizers."""
_LIBRARIES = (*(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), "<")
"""Their loops may use exceptions to stop early."""


class LoopError(NamedTuple):
    """A summary of an exception. The exception itself would keep the batch and the activations in its stack frames alive."""

    kind: str
    is_clean_exit: bool = False
    """Whether it is `sys.exit(0)`."""


class _Place(NamedTuple):
    """The lines of the `loops` around one line of a function, and of the `handlers` that catch what it raises."""

    loops: tuple[range, ...]
    handlers: tuple[range, ...]


def _under_way() -> list[BaseException]:
    """The exception that is being handled, and the one with which the interpreter is exiting."""
    fatal = None if threading.main_thread().is_alive() else getattr(sys, "last_value", None)
    return [each for each in (sys.exception(), fatal) if each is not None]


class LoopErrors:
    """The exceptions since the last step. An exception in whose handler the script has trained has not ended its loop."""

    def __init__(self) -> None:
        self._known = _under_way()
        self._tool_id: int | None = None
        self._is_watching = False
        self._seen: set[tuple[tuple[int, int], ...]] = set()  # the stacks from which `step` was called
        self._loops: set[tuple[CodeType, range]] = set()
        self._handlers: dict[CodeType, set[int]] = {}
        self.caught: LoopError | None = None
        """An exception that has left a loop around `step`, and that the script has caught."""

    def watch_handlers(self) -> None:
        """Look for `caught` exceptions, from the next step until `close`."""
        self._is_watching = True

    def under_way(self) -> LoopError | None:
        """The exception in whose handler or `finally` the script is now."""
        for error in _under_way():
            if not any(error is each for each in self._known):
                return LoopError(type(error).__name__, isinstance(error, SystemExit) and not error.code)
        return None

    def note_step(self) -> None:
        """The script has called `step`, so its loop goes on."""
        self._known, self.caught = _under_way(), None
        if not self._is_watching:
            return
        frames = list[FrameType]()
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            if not frame.f_code.co_filename.startswith(_LIBRARIES):
                frames.append(frame)
            frame = frame.f_back
        if (stack := tuple((id(each.f_code), each.f_lasti) for each in frames)) not in self._seen:
            self._seen.add(stack)
            self._watch([each for each in frames if not _is_ours(each)])

    def _watch(self, frames: list[FrameType]) -> None:
        if not any(frame.f_code.co_exceptiontable for frame in frames):
            return
        for frame in frames:
            code, place = frame.f_code, _place_of(frame)
            self._loops |= {(code, lines) for lines in place.loops}
            if place.handlers and (tool_id := self._claim_tool()) is not None:
                self._handlers.setdefault(code, set()).update(*place.handlers)
                sys.monitoring.set_local_events(tool_id, code, 0)  # which enables its lines again
                sys.monitoring.set_local_events(tool_id, code, sys.monitoring.events.LINE)

    def _claim_tool(self) -> int | None:
        monitoring = sys.monitoring
        free = [each for each in _FREE_TOOL_IDS if monitoring.get_tool(each) is None]
        if self._tool_id is None and free:
            monitoring.use_tool_id(free[0], "p2pcodistill")
            monitoring.register_callback(free[0], monitoring.events.LINE, self._note_line)
            self._tool_id = free[0]
        return self._tool_id

    def _note_line(self, code: CodeType, line: int) -> object:
        if line not in self._handlers.get(code, ()):
            return sys.monitoring.DISABLE
        # StopIteration is how any loop learns that its data have ended.
        if (error := sys.exception()) is not None and not isinstance(error, StopIteration):
            passed = [(frame.f_code, at) for frame, at in traceback.walk_tb(error.__traceback__)]
            for own, lines in self._loops:
                has_entered = any(each is own and at in lines for each, at in passed)
                if has_entered and not (code is own and line in lines):
                    self.caught = LoopError(type(error).__name__)
        return None

    def close(self) -> None:
        """Stop watching."""
        self._is_watching, tool_id, self._tool_id = False, self._tool_id, None
        if tool_id is not None:
            sys.monitoring.free_tool_id(tool_id)


def _is_ours(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("p2pcodistill.")


def _place_of(frame: FrameType) -> _Place:
    """Empty without the source of `frame`."""
    line, loops, handlers = frame.f_lineno, list[range](), list[range]()
    node: ast.AST | None = _parsed("".join(linecache.getlines(frame.f_code.co_filename)))
    while node is not None:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            loops, handlers = [], []
        elif isinstance(node, ast.For | ast.AsyncFor | ast.While):
            loops.append(range(node.lineno, _lines_of(node.body[-1]).stop))
        elif isinstance(node, ast.Try | ast.TryStar) and any(line in _lines_of(each) for each in node.body):
            handlers += [_lines_of(each.body[0]) for each in node.handlers]
        node = next((each for each in ast.iter_child_nodes(node) if line in _lines_of(each)), None)
    return _Place(tuple(loops), tuple(handlers))


@functools.lru_cache(maxsize=1)
def _parsed(source: str) -> ast.AST | None:
    with warnings.catch_warnings(action="ignore"):  # the script's own start has shown them
        try:
            return ast.parse(source)
        except SyntaxError, ValueError:  # it is being edited
            return None


def _lines_of(node: ast.AST) -> range:
    if isinstance(node, ast.match_case):
        return range(node.pattern.lineno, _lines_of(node.body[-1]).stop)
    return range(getattr(node, "lineno", 0), (getattr(node, "end_lineno", None) or -1) + 1)
