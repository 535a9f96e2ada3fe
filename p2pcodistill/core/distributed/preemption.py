"""SIGTERM at a rank, with which Slurm and Kubernetes take a machine back: it is noted here, and the ranks then vote
to stop (see `stopping`)."""

from __future__ import annotations

import multiprocessing.forkserver
import os
import signal
import threading
from types import FrameType

from p2pcodistill.core.diagnostics import warn

_PRELOADED = (f"{__package__}.fork_server", "torch")
"""If a worker imported torch itself, SIGTERM could end it through the threads that this starts."""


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
    preloaded = multiprocessing.forkserver._forkserver._preload_modules  # type: ignore[attr-defined]
    multiprocessing.set_forkserver_preload([*dict.fromkeys([*preloaded, *_PRELOADED])])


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


def outlast_sigterm(worker_id: int = 0) -> None:
    """The `worker_init_fn` of a `DataLoader` whose workers only obey a SIGTERM that their own rank sends.

    A scheduler signals all processes of a job, and a worker that dies raises an error in its rank before that has saved.
    Does nothing on macOS, which does not tell who has sent a signal.
    """
    rank = multiprocessing.parent_process()  # the system's parent may be a fork server
    if rank is None or not hasattr(signal, "sigwaitinfo"):
        return

    def end_with_rank() -> None:
        while signal.sigwaitinfo({signal.SIGTERM}).si_pid != rank.pid:
            pass
        os._exit(0)

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(target=end_with_rank, name="sigterm", daemon=True).start()
