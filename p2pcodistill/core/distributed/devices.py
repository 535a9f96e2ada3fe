"""Per-thread CUDA state: the device and stream that a background thread has to set, and whether a CUDA graph is being
captured, during which hooks must not read tensors."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

import torch
from torch import nn

_waits_for_events = threading.Event()


def gpu_of(model: nn.Module) -> torch.device | None:
    """The first that has weights of `model`. It need not be the current one: a script may never call `set_device`."""
    return next((weight.device for weight in model.parameters() if weight.is_cuda), None)


def on_gpu_of(model: nn.Module) -> contextlib.AbstractContextManager[object]:
    """Make that the current device for a while, and so that of the threads which are made meanwhile."""
    return contextlib.nullcontext() if (gpu := gpu_of(model)) is None else torch.cuda.device(gpu)


@contextlib.contextmanager
def on_stream(stream: torch.cuda.Stream) -> Iterator[None]:
    """`torch.cuda.stream` alone ends by setting a stream of the current device, which makes a context there."""
    with torch.cuda.device(stream.device), torch.cuda.stream(stream):
        yield


def record_event(stream: torch.cuda.Stream) -> torch.cuda.Event:
    """The end of what `stream` has been given so far. A thread that waits for it leaves its core to training."""
    event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    event.record(stream)
    return event


def has_arrived(event: torch.cuda.Event) -> bool:
    """Whether the device has reached `event`. Use this wherever the answer can change a result: see `waiting_for_events`."""
    if _waits_for_events.is_set():
        event.synchronize()
        return True
    return event.query()  # type: ignore[no-untyped-call,no-any-return]


def wait_for_events() -> None:
    """From now on, `has_arrived` waits. A simulation has to repeat its results, however busy its GPU is."""
    _waits_for_events.set()


@contextlib.contextmanager
def waiting_for_events() -> Iterator[None]:
    """`wait_for_events`, in this context only."""
    wait_for_events()
    try:
        yield
    finally:
        _waits_for_events.clear()


def thread_initializer() -> Callable[[], None]:
    """Call this where a thread is made, and the result on that thread.

    CUDA's current device is a setting of each thread. Left at GPU 0, it would cost every rank a context there. And
    denormals are kept even if the script flushes them, since all sites must compute the same bits.
    """
    gpu = torch.cuda.current_device() if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]

    def initialize() -> None:
        torch.set_flush_denormal(False)
        if gpu:
            torch.cuda.set_device(gpu)

    return initialize


def is_capturing() -> bool:
    """Whether this thread's operations go into a graph, of the compiler or of CUDA. Nothing may then go to the host."""
    if torch.compiler.is_compiling():
        return True
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]
