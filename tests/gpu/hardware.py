"""The bookkeeping of a pretended GPU: where each storage lies, what is queued on which stream, and who has waited for it.

Values are computed at once, on the CPU. Only their visibility is pretended: what a stream has written counts as unfinished
until somebody waits for it, however long ago that was. The same goes for what it has read.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections import Counter
from collections.abc import Hashable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
from helpers.patience import GENEROUS_S
from torch import Tensor

HOST = torch.device("cpu")
PINNED = "pinned"
"""The key of pinned host memory, beside those of devices."""

_NOT_CALLERS = (str(Path(torch.__file__).parent), __file__, str(Path(__file__).with_name("pretended.py")))
_USED_AGAIN = "freed memory is used again while another stream may still use it (at {})"


class DeviceFault(RuntimeError):
    """On a GPU, this would be an error, or give a wrong result now and then."""


class Stream:
    """A queue of work, like `torch.cuda.Stream`. Its items are numbered."""

    def __init__(self, machine: Machine, device: Any = None, priority: int = 0) -> None:
        self._machine, self.device = machine, machine.resolve("cuda" if device is None else device)
        self.num_queued = self.num_done = 0
        self.follows: Mapping[Stream, int] = {}
        """How much of other streams is done before what is queued here from now on."""
        self.collectives: list[tuple[int, Any]] = []
        """Their numbers, and gloo's handles. Each holds up all later items until the other ranks have come."""
        self.freed: list[tuple[Work, str]] = []
        """What other streams do, and where, with memory that the next tensor of this one may get."""
        machine.streams.add(self)

    def queue(self) -> Work:
        self._machine.note_queued(self)
        self.num_queued += 1
        return Work(self, self.num_queued, self.follows)

    def next_work(self) -> Work:
        """Stands for a part of the item that will be queued next."""
        return Work(self, self.num_queued + 1, self.follows)

    def synchronize(self) -> None:
        self._machine.wait(self.queue(), "a stream is synchronised")

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event(self._machine)
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        if event.work is not None:
            self.follows = Counter(self.follows) | Counter(event.work.needs())

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(other.record_event())


class Work(NamedTuple):
    """An item in a stream."""

    stream: Stream
    number: int
    follows: Mapping[Stream, int]

    def needs(self) -> dict[Stream, int]:
        """How much of each stream is done when this is."""
        return {**self.follows, self.stream: self.number}

    def open_collectives(self) -> list[Any]:
        """Those that hold it up, because a rank has not come yet."""
        return [
            handle
            for stream, needed in self.needs().items()
            for number, handle in stream.collectives
            if number <= needed and not handle.is_completed()
        ]

    def finish(self) -> None:
        for stream, number in self.needs().items():
            stream.num_done = max(stream.num_done, number)

    def is_done_for(self, reader: Stream | None) -> bool:
        """Whether it is sure to be over before what `reader` does next. None is the host."""
        if self.number <= self.stream.num_done:
            return True
        return reader is not None and (
            reader is self.stream or self.number <= reader.follows.get(self.stream, 0)
        )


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
        if self._was_asked and not self.work.open_collectives():
            self.work.finish()
        self._was_asked = True
        return self.work.is_done_for(None)

    def wait(self, stream: Stream | None = None) -> None:
        (stream or self._machine.current_stream()).wait_event(self)

    def elapsed_time(self, end: Event) -> float:
        """A millisecond for each item in between. Both events have to be timed, and finished."""
        if not (self._is_timed and end._is_timed and end.work.is_done_for(None)):
            self._machine.fail("the time between two events is asked for, which is not known")
        return float(end.work.number - self.work.number)

    def synchronize(self) -> None:
        if self.work is not None and not self.work.is_done_for(None):
            self._machine.wait(self.work, "an event is synchronised")


class _Span(NamedTuple):
    """The bytes of an allocation from the first to the last of a tensor, and whether they are written or only read."""

    start: int
    stop: int
    is_written: bool

    @classmethod
    def of(cls, tensor: Tensor, *, is_written: bool) -> _Span:
        tensor = tensor._values() if tensor.is_sparse else tensor
        start, length = tensor.storage_offset(), tensor.numel()
        if length and not tensor.is_contiguous():
            length = 1 + sum(
                (size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True)
            )
        return cls(start * tensor.itemsize, (start + length) * tensor.itemsize, is_written)

    def races_with(self, other: _Span) -> bool:
        return (self.is_written or other.is_written) and max(self.start, other.start) < min(
            self.stop, other.stop
        )


class _Allocation:
    """Memory on a device, or pinned. It is an attribute of a storage, so views share it, and it is freed with the last.

    As with CUDA's caching allocator, memory of a device belongs to the stream on which it was made, whose next tensor may
    get it. PyTorch itself keeps pinned memory until its copies are done.
    """

    def __init__(self, machine: Machine, device: torch.device, num_bytes: int, home: Stream | None) -> None:
        self._machine, self.device, self._num_bytes, self._home = machine, device, num_bytes, home
        self._uses: dict[Stream, dict[_Span, Work]] = {}
        """Each stream's, with the latest at the end."""
        self._visits: dict[Stream, tuple[Work, str]] = {}
        """The latest use by each stream but its own, and where."""
        self.recorded: set[Stream] = set()
        """By `record_stream`: the allocator waits for these."""
        self.collective: Any = None
        """gloo's handle of one that may still use the values."""
        self._key = PINNED if device == HOST else str(device)
        machine.count(self._key, num_bytes)

    def rival_of(self, span: _Span, user: Stream | None) -> _Span | None:
        """A use that has to be over before `user` makes this one, and may not be."""
        for uses in self._uses.values():
            for other, work in reversed(uses.items()):
                if work.is_done_for(user):
                    break
                if span.races_with(other):
                    return other
        return None

    def note(self, span: _Span, work: Work) -> None:
        uses = self._uses.setdefault(work.stream, {})
        uses.pop(span, None)
        uses[span] = work
        if self._home not in (None, work.stream) and span.start < span.stop:
            self._visits[work.stream] = work, _caller()

    def __del__(self) -> None:
        self._machine.count(self._key, -self._num_bytes)
        for stream, (work, where) in self._visits.items():
            if stream not in self.recorded:
                self._machine.free(self._home, work, where)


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
        self.num_default_stream_bytes = 0
        """Of the copies between the host and a device that any thread has queued on a default stream."""
        self.num_launches: Counter[str] = Counter()
        """Kernels and copies, by the name of the thread that has queued them. An operator counts as one."""
        self.kernels: set[Hashable] = set()
        """Those that have been launched, and so are loaded."""
        self.intrusions: set[str] = set()
        """Where another thread has queued work or an event on a default stream, behind whatever the script has queued."""
        self.patience_s = GENEROUS_S
        """A thread that has waited so long for the other ranks is taken to wait for ever."""
        self.faults: list[str] = []
        """Each `DeviceFault` of any thread, also if it was caught."""
        self.num_bytes: Counter[str] = Counter()
        self.peak_bytes: Counter[str] = Counter()
        """By device, such as "cuda:0", and of `PINNED` memory. Tensors alone: no cache, rounding or workspace."""
        self.thread = _OfThread()
        self._owner = threading.get_ident()
        self._lock = threading.RLock()  # the garbage collector may free a tensor at any moment
        self.streams: weakref.WeakSet[Stream] = weakref.WeakSet()
        self._default_streams = [Stream(self, index) for index in range(num_gpus)]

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
            storage, home = _storage_of(tensor), self._stream_on(device) if device.type == "cuda" else None
            storage.pretended = _Allocation(self, device, storage.nbytes(), home)
            while home is not None and home.freed:
                work, where = home.freed.pop()
                if not work.is_done_for(home):
                    self.fail(_USED_AGAIN.format(where))

    def free(self, home: Stream, work: Work, where: str) -> None:
        """Memory goes back to the stream `home`, and another stream's `work` has used it."""
        if work.is_done_for(home):
            return
        if home in self._default_streams and threading.get_ident() != self._owner:
            self.faults.append(_USED_AGAIN.format(where))  # training may make a tensor at any moment
        else:
            home.freed.append((work, where))

    def record_stream(self, tensor: Tensor, stream: Stream) -> None:
        if device_of(tensor).type != "cuda":
            self.fail("record_stream is only for tensors of a GPU")
        _allocation_of(tensor).recorded.add(stream)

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

    def default_stream(self, device: Any = None) -> Stream:
        return self._default_streams[self.resolve("cuda" if device is None else device).index]

    def _stream_on(self, gpu: torch.device) -> Stream:
        return self.thread.streams.get(gpu) or self._default_streams[gpu.index]

    def wait(self, work: Work, why: str) -> None:
        for handle in work.open_collectives():
            self._await_ranks(handle)
        work.finish()
        if threading.get_ident() == self._owner:
            self.waits.append(f"{why}, at {_caller()}")

    def wait_for(self, device: torch.device, why: str) -> None:
        """Wait for all that this thread's stream on `device` has queued."""
        self.wait(self.current_stream(device).queue(), why)

    def synchronize(self, device: Any = None) -> None:
        """Wait for all streams of `device`."""
        own = self.current_stream(device)
        others = {each: each.queue().number for each in [*self.streams] if each.device == own.device}
        self.wait(Work(own, others[own], others), "a device is synchronised")

    def note_queued(self, stream: Stream) -> None:
        if threading.get_ident() != self._owner and stream in self._default_streams:
            self.intrusions.add(_caller())

    def launch(self, kernel: Hashable = None) -> None:
        """CUDA loads a `kernel` at its first launch, which has to wait until no collective is under way."""
        self.num_launches[threading.current_thread().name] += 1
        if kernel is not None and kernel not in self.kernels:
            for stream in self._default_streams:
                for handle in stream.next_work().open_collectives():
                    self._await_ranks(handle)
            self.kernels.add(kernel)

    def hold(self, tensors: list[Tensor], handle: Any) -> None:
        """A collective of these `tensors`, which gloo has begun, holds the current stream, as one of NCCL does. The host
        goes on, until it waits for that stream or computes with the values."""
        stream = self._stream_on(device_of(tensors[0]))
        self.launch()
        still_open = [each for each in stream.collectives if not each[1].is_completed()]
        stream.collectives = [*still_open, (stream.queue().number, handle)]
        for tensor in tensors:
            _allocation_of(tensor).collective = handle

    def _await_ranks(self, handle: Any) -> None:
        try:
            handle.wait(timedelta(seconds=self.patience_s))
        except RuntimeError:
            self.fail("a thread waits behind a collective to which not all ranks come")

    def read(self, tensor: Tensor, stream: Stream | None = None) -> None:
        """A tensor is read by `stream`; by default, where it lies."""
        self._use(tensor, stream, is_written=False)

    def write(self, tensor: Tensor) -> None:
        """A tensor is written where it lies."""
        self._use(tensor, None, is_written=True)

    def _use(self, tensor: Tensor, stream: Stream | None, *, is_written: bool) -> None:
        allocation = _allocation_of(tensor)
        if allocation is None:
            return
        if (handle := allocation.collective) is not None:
            self._await_ranks(handle)
            allocation.collective = None
        if stream is None and allocation.device != HOST:
            stream = self._stream_on(allocation.device)
        span = _Span.of(tensor, is_written=is_written)
        with self._lock:
            rival = allocation.rival_of(span, stream)
            if stream is not None:
                allocation.note(span, stream.queue() if is_written else stream.next_work())
        if rival is not None:
            user = "the host" if stream is None else "another stream"
            own, other = ("writes" if each.is_written else "reads" for each in (span, rival))
            self.fail(f"{user} {own} a tensor without having waited for the stream that {other} it")

    def copy(self, source: Tensor, target: Tensor, *, non_blocking: bool) -> None:
        """Values go to another device. With the host, only a dense copy from or to pinned memory is asynchronous."""
        origin, goal = device_of(source), device_of(target)
        self.launch()
        if HOST not in (origin, goal):  # PyTorch orders the current streams of both
            self.read(source)
            self.write(target)
            return
        gpu, on_host = (goal, source) if origin == HOST else (origin, target)
        stream = self.current_stream(gpu)
        self.read(source, stream)
        self._use(target, stream, is_written=True)
        self.num_default_stream_bytes += on_host.nbytes * (stream in self._default_streams)
        if not (non_blocking and is_pinned(on_host) and _is_dense(on_host)):
            self.wait_for(gpu, f"a tensor is copied from {origin} to {goal}")
            self.num_blocking_bytes += source.nbytes * (threading.get_ident() == self._owner)


def _is_dense(tensor: Tensor) -> bool:
    """Whether its elements are next to each other, in any order of the axes."""
    return tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True)).is_contiguous()


def _caller() -> str:
    """The innermost line that is neither PyTorch's nor ours."""
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_NOT_CALLERS):
        frame = frame.f_back
    return f"{'/'.join(Path(frame.f_code.co_filename).parts[-3:])}:{frame.f_lineno}"
