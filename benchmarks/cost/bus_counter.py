"""Counts what `bus_traffic` reports, on the pretended GPU. It needs the folder `tests` on the path."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from gpu import hardware, pretended
from torch import Tensor

_VALIDATION = "/core/validation/", "/core/codistill/validations.py"
"""A wait is the validation's if such code has called for it."""


class _OfThread(threading.local):
    is_left_out = False


class BusCounter:
    """While `counting`, it adds to the machine's own counts. The thread that makes it is the training thread."""

    def __init__(self, machine: hardware.Machine) -> None:
        self._machine, self._training = machine, threading.current_thread()
        self._counts: Counter[str] = Counter()
        self.host_writes: Counter[str] = Counter()
        """The numbers written on the host, by line."""
        self._lock, self._of_thread = threading.Lock(), _OfThread()

    def totals(self) -> Counter[str]:
        """All counts so far."""
        machine = self._machine
        with self._lock:
            totals = self._counts.copy()
        totals.update(
            blocking=machine.num_blocking_bytes,
            in_line=machine.num_default_stream_bytes,
            launches=machine.num_launches.total() - machine.num_launches[self._training.name],
            other_ns=time.process_time_ns(),
        )
        return totals

    def _add(self, name: str, count: int) -> None:
        with self._lock:
            self._counts[name] += count

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """Watch the machine, the calls of PyTorch, and the waits for threads."""

        def watched(owner: Any, name: str, note: Callable[..., None]) -> Any:
            original = getattr(owner, name)

            def call(*arguments: Any, **options: Any) -> Any:
                note(*arguments)
                return original(*arguments, **options)

            return mock.patch.object(owner, name, call)

        with (
            watched(self._machine, "copy", self._note_copy),
            watched(self._machine, "write", self._note_write),
            watched(self._machine, "wait", self._note_device_wait),
            watched(threading.Condition, "wait", self._note_wait),  # also of events, queues and futures
            watched(threading.Thread, "join", self._note_wait),
            mock.patch.object(
                pretended._Calls, "__torch_function__", self._timed(pretended._Calls.__torch_function__)
            ),
            mock.patch.object(hardware, "_NOT_CALLERS", (*hardware._NOT_CALLERS, __file__)),
        ):
            yield

    @contextlib.contextmanager
    def left_out(self) -> Iterator[None]:
        """This thread's processor time in the block is not part of `other_ns`."""
        is_outermost, start_ns = not self._of_thread.is_left_out, time.thread_time_ns()
        self._of_thread.is_left_out = True
        try:
            yield
        finally:
            if is_outermost:
                self._of_thread.is_left_out = False
                self._add("other_ns", start_ns - time.thread_time_ns())

    def _timed(self, handle: Callable[..., Any]) -> Callable[..., Any]:
        def timed(mode: Any, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
            name = getattr(function, "__name__", "")
            with self.left_out():
                result = handle(mode, function, types, arguments, options)
            if name in ("numpy", "__array__"):
                self._add("numpy", result.nbytes)
            return result

        return timed

    def _note_copy(self, source: Tensor, target: Tensor) -> None:
        for name, end in (("up", source), ("down", target)):
            if hardware.device_of(end) == hardware.HOST:
                self._add(name, end.nbytes)

    def _note_write(self, tensor: Tensor) -> None:
        if hardware.device_of(tensor) == hardware.HOST:
            self._add("host", tensor.numel())
            with self._lock:
                self.host_writes[hardware._caller()] += tensor.numel()

    def _note_device_wait(self, *_: Any) -> None:
        if threading.current_thread() is self._training:
            callers = (frame.f_code.co_filename for frame, _ in traceback.walk_stack(sys._getframe()))
            is_validation = any(part in caller for caller in callers for part in _VALIDATION)
            self._add("validation_waits" if is_validation else "waits", 1)

    def _note_wait(self, *_: Any) -> None:
        is_start = sys._getframe(3).f_code.co_name == "start"  # a new thread only says that it runs
        if threading.current_thread() is self._training and not is_start:
            self._add("thread_waits", 1)
