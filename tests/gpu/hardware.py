"""The bookkeeping of a pretended GPU: where each storage lies, what is queued on which stream, and who has waited for it.

Values are computed at once, on the CPU. Only their visibility is pretended: what a stream has written counts as unfinished
until somebody waits for it, however long ago that was.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor

HOST = torch.device("cpu")
PINNED = "pinned"
"""The key of pinned host memory, beside those of devices."""

_NOT_CALLERS = (str(Path(torch.__file__).parent), __file__, str(Path(__file__).with_name("pretended.py")))


class DeviceFault(RuntimeError):
    """On a GPU, this would be an error, or give a wrong result now and then."""


class Stream:
    """A queue of work, like `torch.cuda.Stream`. Its items are numbered."""

    def __init__(self, machine: Machine, device: Any = None) -> None:
        self._machine, self.device = machine, machine.resolve("cuda" if device is None else device)
        self.num_queued = self.num_done = 0
        self.follows: Counter[Stream] = Counter()
        """How much of other streams is done before what is queued here from now on."""

    def queue(self) -> Work:
        self.num_queued += 1
        return Work(self, self.num_queued)

    def synchronize(self) -> None:
        self._machine.wait(self.queue(), "a stream is synchronised")

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event(self._machine)
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        if event.work is not None:
            self.follows |= Counter({event.work.stream: event.work.number})

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(other.record_event())


class Work(NamedTuple):
    """An item in a stream."""

    stream: Stream
    number: int

    def finish(self) -> None:
        self.stream.num_done = max(self.stream.num_done, self.number)

    def is_done_for(self, reader: Stream | None) -> bool:
        """Whether it is sure to be over before what `reader` does next. None is the host."""
        if self.number <= self.stream.num_done:
            return True
        return reader is not None and (reader is self.stream or self.number <= reader.follows[self.stream])


class Event:
    """Like `torch.cuda.Event`. The device lags: the first `query` finds it unfinished, and the second finished."""

    def __init__(self, machine: Machine, *, enable_timing: bool = False, **_: Any) -> None:
        self._machine, self._is_timed = machine, enable_timing
        self.work: Work | None = None
        self._was_asked = False

    def record(self, stream: Stream | None = None) -> None:
        self.work, self._was_asked = (stream or self._machine.current_stream()).queue(), False

    def query(self) -> bool:
        if self.work is None:
            return True
        if self._was_asked:
            self.work.finish()
        self._was_asked = True
        return self.work.is_done_for(None)

    def elapsed_time(self, end: Event) -> float:
        """A millisecond for each item in between. Both events have to be timed, and finished."""
        if not (self._is_timed and end._is_timed and end.work.is_done_for(None)):
            self._machine.fail("the time between two events is asked for, which is not known")
        return float(end.work.number - self.work.number)

    def synchronize(self) -> None:
        if self.work is not None and not self.work.is_done_for(None):
            self._machine.wait(self.work, "an event is synchronised")


class _Allocation:
    """Memory on a device, or pinned. It is an attribute of a storage, so views share it, and it is freed with the last."""

    def __init__(self, machine: Machine, device: torch.device, num_bytes: int) -> None:
        self._machine, self.device, self._num_bytes = machine, device, num_bytes
        self.written: Work | None = None
        self.read: Work | None = None
        """Of pinned memory: its last copy to a device."""
        self._key = PINNED if device == HOST else str(device)
        machine.count(self._key, num_bytes)

    def __del__(self) -> None:
        self._machine.count(self._key, -self._num_bytes)


def _storage_of(tensor: Tensor) -> Any:
    return (tensor._values() if tensor.is_sparse else tensor).untyped_storage()


def _allocation_of(tensor: Tensor) -> _Allocation | None:
    return _storage_of(tensor).__dict__.get("pretended")


def device_of(tensor: Tensor) -> torch.device:
    """Where a tensor is pretended to be."""
    allocation = _allocation_of(tensor)
    if allocation is None:
        return HOST if tensor.is_cpu else tensor.device
    return allocation.device


def is_pinned(tensor: Tensor) -> bool:
    allocation = _allocation_of(tensor)
    return allocation is not None and allocation.device == HOST


def shares_memory(tensor: Tensor, others: list[Tensor]) -> bool:
    storage = _storage_of(tensor)
    return any(storage is _storage_of(other) for other in others)


class _OfThread(threading.local):
    def __init__(self) -> None:
        self.index = 0
        self.streams: dict[torch.device, Stream] = {}


class Machine:
    """A machine with `num_gpus` pretended GPUs."""

    def __init__(self, num_gpus: int) -> None:
        self.num_gpus = num_gpus
        self.waits: list[str] = []
        """Why and where the thread that made this machine has waited for a device. Tests may clear it."""
        self.num_blocking_bytes = 0
        """Of the copies between the host and a device for which that thread has waited."""
        self.faults: list[str] = []
        """Each `DeviceFault` of any thread, also if it was caught."""
        self.num_bytes: Counter[str] = Counter()
        self.peak_bytes: Counter[str] = Counter()
        """By device, such as "cuda:0", and of `PINNED` memory. Tensors alone: no cache, rounding or workspace."""
        self.thread = _OfThread()
        self._owner = threading.get_ident()
        self._lock = threading.RLock()  # the garbage collector may free a tensor at any moment
        self._streams = [Stream(self, index) for index in range(num_gpus)]

    def resolve(self, device: Any) -> torch.device:
        """The device that an argument names, with an index if it is a GPU."""
        device = torch.device("cuda", device) if isinstance(device, int) else torch.device(device)
        if device.type != "cuda":
            return HOST if device.type == "cpu" else device
        index = self.thread.index if device.index is None else device.index
        if index >= self.num_gpus:
            self.fail(f"there is no cuda:{index}")
        return torch.device("cuda", index)

    def fail(self, why: str) -> NoReturn:
        self.faults.append(f"{why}, at {_caller()}")
        raise DeviceFault(self.faults[-1])

    # --- memory ------------------------------------------------------------------------------------------------------

    def place(self, tensor: Tensor, device: torch.device, *, pinned: bool = False) -> None:
        """Put a tensor that has just been made on `device`."""
        if (device.type == "cuda" or pinned) and not tensor.is_meta and _allocation_of(tensor) is None:
            storage = _storage_of(tensor)
            storage.pretended = _Allocation(self, device, storage.nbytes())

    def count(self, key: str, num_bytes: int) -> None:
        with self._lock:
            self.num_bytes[key] += num_bytes
            self.peak_bytes[key] = max(self.peak_bytes[key], self.num_bytes[key])

    def reset_peaks(self) -> None:
        with self._lock:
            self.peak_bytes = Counter(dict(self.num_bytes))

    # --- order -------------------------------------------------------------------------------------------------------

    def current_stream(self, device: Any = None) -> Stream:
        return self._stream_on(self.resolve("cuda" if device is None else device))

    def _stream_on(self, gpu: torch.device) -> Stream:
        return self.thread.streams.get(gpu) or self._streams[gpu.index]

    def wait(self, work: Work, why: str) -> None:
        work.finish()
        if threading.get_ident() == self._owner:
            self.waits.append(f"{why}, at {_caller()}")

    def wait_for(self, device: torch.device, why: str) -> None:
        """Wait for all that this thread's stream on `device` has queued."""
        self.wait(self.current_stream(device).queue(), why)

    def read(self, tensor: Tensor, stream: Stream | None = None) -> None:
        """A tensor is read by `stream`; by default, where it lies."""
        allocation = _allocation_of(tensor)
        if allocation is None or allocation.written is None:
            return
        if stream is None and allocation.device != HOST:
            stream = self._stream_on(allocation.device)
        if not allocation.written.is_done_for(stream):
            reader = "the host" if stream is None else "another stream"
            self.fail(f"{reader} reads a tensor without having waited for the stream that writes it")

    def write(self, tensor: Tensor) -> None:
        """A tensor is written where it lies."""
        allocation = _allocation_of(tensor)
        if allocation is None:
            return
        if allocation.device != HOST:
            allocation.written = self._stream_on(allocation.device).queue()
        elif any(work and not work.is_done_for(None) for work in (allocation.read, allocation.written)):
            self.fail("the host changes pinned memory without having waited for its copy")

    def copy(self, source: Tensor, target: Tensor, *, non_blocking: bool) -> None:
        """Values go to another device. With the host, only a dense copy from or to pinned memory is asynchronous."""
        origin, goal = device_of(source), device_of(target)
        if HOST not in (origin, goal):  # PyTorch orders the current streams of both
            self.read(source)
            self.write(target)
            return
        gpu, on_host = (goal, source) if origin == HOST else (origin, target)
        stream = self.current_stream(gpu)
        self.read(source, stream)
        if goal != HOST:
            self.write(target)
        allocation = _allocation_of(on_host)
        if not (non_blocking and allocation is not None and _is_dense(on_host)):
            self.wait_for(gpu, f"a tensor is copied from {origin} to {goal}")
            self.num_blocking_bytes += source.nbytes * (threading.get_ident() == self._owner)
        elif goal == HOST:
            allocation.written = stream.queue()
        else:
            allocation.read = stream.queue()


def _is_dense(tensor: Tensor) -> bool:
    """Whether its elements are next to each other, in any order of the axes."""
    return tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True)).is_contiguous()


def _caller() -> str:
    """The innermost line that is neither PyTorch's nor ours."""
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_NOT_CALLERS):
        frame = frame.f_back
    return f"{'/'.join(Path(frame.f_code.co_filename).parts[-3:])}:{frame.f_lineno}"
