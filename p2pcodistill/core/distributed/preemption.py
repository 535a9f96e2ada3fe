"""SIGTERM at a rank, with which Slurm and Kubernetes take a machine back: the ranks agree on a step and stop there, as if
their node had asked them to."""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

import torch
import torch.distributed as dist

from p2pcodistill.core.distributed.consensus import SLOW_STEP_S

DISREGARD_S = 10.0
"""A script that still makes steps this long after the agreed stop is ended by the signal, as it would be without `join`."""

_logger = logging.getLogger("p2pcodistill")


class _Listener:
    """The handler of SIGTERM. An ignored signal would be inherited by children, which could then not be ended."""

    is_signalled = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.is_signalled = True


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


def stop_listening() -> None:
    """Let SIGTERM end this process again, unless the process is already on its way out because of that signal."""
    if (listener := _listener()) is not None and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, _disregard if listener.is_signalled else signal.SIG_DFL)


def is_signalled() -> bool:
    """Whether this rank has got SIGTERM while it listened, or has agreed to stop with a rank that has."""
    return (listener := _listener()) is not None and listener.is_signalled


def _stop_listening_in_child() -> None:
    if _listener() is not None or signal.getsignal(signal.SIGTERM) is _disregard:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


os.register_at_fork(after_in_child=_stop_listening_in_child)


def outlast_sigterm(worker_id: int = 0) -> None:
    """The `worker_init_fn` of a `DataLoader` whose workers only obey a SIGTERM that their own rank sends.

    A scheduler signals all processes of a job, and a worker that dies raises an error in its rank before that has saved.
    Does nothing on macOS, which does not tell who has sent a signal.
    """
    if not hasattr(signal, "sigwaitinfo"):
        return
    rank_pid = os.getppid()

    def end_with_rank() -> None:
        while signal.sigwaitinfo({signal.SIGTERM}).si_pid != rank_pid:
            pass
        os._exit(0)

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(target=end_with_rank, name="sigterm", daemon=True).start()


class StopVote:
    """Finds the step after which all ranks of the gloo `group` stop, if any of them is signalled; None is a single rank.

    Quick steps are followed by a vote every `interval_steps`, which is concluded a step later, so that no rank waits for
    it. Slow steps are each followed by a whole vote: a scheduler allows some 30 s. Then rank 0 also votes for a stop that
    its node `has_asked` for.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None,
        interval_steps: int,
        clock: Callable[[], float],
        has_asked: Callable[[], bool],
    ) -> None:
        self._group, self._interval_steps, self._clock = group, interval_steps, clock
        self._has_asked = has_asked
        # Kept, so that gloo's threads never hold the last reference to a tensor (see `Agreement`).
        self._ballot = torch.zeros(3, dtype=torch.int32, device="cpu")
        self._work: dist.Work | None = None
        self._is_slow = self._has_voted = False
        self._num_steps, self._voted_s = 0, clock()
        self._agreed_s: float | None = None

    def is_carried(self, step: int) -> bool:
        """On every rank, after each update: whether the ranks agree, at this `step`, to stop."""
        if self._agreed_s is not None:
            self._end_if_disregarded(self._agreed_s)
            return False
        is_carried = is_signalled() if self._group is None else self._vote(self._group, step)
        if is_carried:
            self._agreed_s = self._clock()
        return is_carried

    def _vote(self, group: dist.ProcessGroup, step: int) -> bool:
        self._num_steps += 1
        if self._conclude():
            return True
        if self._has_voted and not self._is_slow and step % self._interval_steps:
            return False
        now_s = self._clock()
        is_slow = now_s - self._voted_s > SLOW_STEP_S * self._num_steps
        self._num_steps, self._voted_s, self._has_voted = 0, now_s, True
        for index, vote in enumerate((is_signalled(), is_slow and self._has_asked(), is_slow)):
            self._ballot[index] = vote
        self._work = dist.all_reduce(self._ballot, dist.ReduceOp.MAX, group, async_op=True)
        return self._is_slow and self._conclude()

    def _conclude(self) -> bool:
        if self._work is None:
            return False
        self._work.wait()
        self._work = None
        is_any_signalled, is_asked, self._is_slow = map(bool, self._ballot.tolist())
        if is_any_signalled and (listener := _listener()) is not None:
            listener.is_signalled = True
        return is_any_signalled or is_asked

    def _end_if_disregarded(self, agreed_s: float) -> None:
        if is_signalled() and self._clock() - agreed_s > DISREGARD_S:
            _logger.warning(
                "SIGTERM ends this rank without a checkpoint: save and leave the loop when codistiller.stop_requested"
            )
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
