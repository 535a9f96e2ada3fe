"""Handles the SIGTERM with which Slurm and Kubernetes preempt a rank. The signal is recorded here, and the ranks then
vote to stop (see `stopping`)."""

from __future__ import annotations

import os
import signal
import threading
from types import FrameType

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.loader_workers import protect_earlier_workers, protect_workers


class _Listener:
    """The handler of SIGTERM. An ignored signal would be inherited by children, which could then not be ended."""

    is_signalled = False
    has_any_been_signalled = False
    """Spares each step of training the look at the handler."""

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.is_signalled = _Listener.has_any_been_signalled = True


def _disregard(number: int, frame: FrameType | None) -> None:
    """The handler after a stop. The scheduler and torchrun both send the signal, and the script may still be saving."""


def _listener() -> _Listener | None:
    handler = signal.getsignal(signal.SIGTERM)
    return handler if isinstance(handler, _Listener) else None


def listen() -> None:
    """From now on, SIGTERM asks for a stop instead of ending this process. A handler of the script's own stays in force."""
    is_free = signal.getsignal(signal.SIGTERM) in (signal.SIG_DFL, signal.SIG_IGN, _disregard)
    if is_free and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, _Listener())
    if not protect_earlier_workers():
        warn(
            "SIGTERM would end the workers of a loader, and this rank before it has saved, since they were started before "
            "p2pcodistill was imported: import it at the top of the script"
        )
    protect_workers()


def stop_listening() -> None:
    """Let SIGTERM end this process again, unless the process is already on its way out because of that signal."""
    if (listener := _listener()) is not None and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, _disregard if listener.is_signalled else signal.SIG_DFL)


def is_signalled() -> bool:
    """Whether this rank has got SIGTERM while it listened, or has agreed to stop with a rank that has."""
    return (
        _Listener.has_any_been_signalled and (listener := _listener()) is not None and listener.is_signalled
    )


def note_signal() -> None:
    """Another rank has got SIGTERM."""
    if (listener := _listener()) is not None:
        listener(signal.SIGTERM, None)


def end_if_signalled() -> None:
    """Let a SIGTERM that was noted have its usual effect."""
    if is_signalled():
        warn(
            "SIGTERM ends this rank without a checkpoint: save and leave the loop when codistiller.stop_requested"
        )
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)


def _stop_listening_in_child() -> None:
    if _listener() is not None or signal.getsignal(signal.SIGTERM) is _disregard:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


os.register_at_fork(after_in_child=_stop_listening_in_child)
