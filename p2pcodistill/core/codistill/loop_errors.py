"""Finds the exception that is ending a script's training loop, if the script calls `finish` or `close` in a `finally` or
`except` clause, or while the interpreter exits. One that the script has handled before that call does not count."""

from __future__ import annotations

import sys
import threading
from typing import NamedTuple


class LoopError(NamedTuple):
    """A summary of an exception. The exception itself would keep the batch and the activations in its stack frames alive."""

    kind: str
    is_clean_exit: bool = False
    """Whether it is `sys.exit(0)`."""


def _active_exceptions() -> list[BaseException]:
    """The exception that is being handled, and the one with which the interpreter is exiting. `StopIteration` is no error,
    since it only signals the end of the data."""
    fatal = None if threading.main_thread().is_alive() else getattr(sys, "last_value", None)
    return [
        each for each in (sys.exception(), fatal) if each is not None and not isinstance(each, StopIteration)
    ]


class LoopErrors:
    """The exceptions since the last step. An exception in whose handler the script has trained has not ended its loop."""

    def __init__(self) -> None:
        self._known = _active_exceptions()

    def active(self) -> LoopError | None:
        """The exception in whose `except` or `finally` clause the script is now."""
        for error in _active_exceptions():
            if not any(error is each for each in self._known):
                return LoopError(type(error).__name__, isinstance(error, SystemExit) and not error.code)
        return None

    def note_step(self) -> None:
        """Record a call of `step`, which shows that the loop continues."""
        self._known = _active_exceptions()
