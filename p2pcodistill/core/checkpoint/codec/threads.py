"""The threads that encode or decode the pieces of one compressed checkpoint (*frame*) in parallel.

A frame is cut into *jobs* in a way that depends on its tensors alone, and their results are used in order. So the bytes are
the same whatever the number of threads. Jobs spend their time in PyTorch, NumPy, Blosc2 and Pcodec, which release the GIL.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator

import torch

from p2pcodistill.core.checkpoint.cores import usable_cores
from p2pcodistill.core.distributed.devices import on_stream, thread_initializer

MAX_THREADS = 8
"""Between two calls of a library, a job holds the GIL, which training needs too."""
ELEMENTS_PER_THREAD = 40_000_000
"""Each thread needs up to 30 MB, which should be little beside the model. One is done with this many within a second."""
_BATCH_ELEMENTS = 1 << 21  # smaller jobs are handed out together
_ROUND_S = 0.05  # many time slices of a scheduler
_MIN_CORE_SHARE = 0.75
_CALM_ROUNDS = 5

type Job[T] = tuple[int, Callable[[], T]]
"""The number of elements that a call works on, and the call. No two jobs may write to the same memory."""


def choose_num_threads(num_elements: int) -> int:
    """The most threads for a rank that works on this many elements of a model, counting the one that asks."""
    if num_elements <= ELEMENTS_PER_THREAD:
        return 1
    num_cores = usable_cores(int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
    return min(math.ceil(num_elements / ELEMENTS_PER_THREAD), MAX_THREADS, num_cores)


class ConcurrencyLimit:
    """Adapts the number of active threads. If each gets less than most of a core, training or another rank is competing
    for the cores, and some threads pause. After a while without contention, one more resumes."""

    def __init__(self, max_threads: int) -> None:
        self.num_threads = self._max_threads = max_threads
        self._busy_s = self._elapsed_s = 0.0
        self._num_calm_rounds = 0

    def note(self, busy_s: float, elapsed_s: float) -> None:
        """Take the processor time of a thread's job, and the time that has passed meanwhile."""
        self._busy_s += busy_s
        self._elapsed_s += elapsed_s
        if self._elapsed_s < _ROUND_S * self.num_threads:
            return
        share = self._busy_s / self._elapsed_s
        self._busy_s = self._elapsed_s = 0.0
        self._num_calm_rounds += 1
        if share < _MIN_CORE_SHARE:
            self.num_threads, self._num_calm_rounds = max(1, int(share * self.num_threads)), 0
        elif self._num_calm_rounds >= _CALM_ROUNDS:
            self.num_threads, self._num_calm_rounds = min(self.num_threads + 1, self._max_threads), 0


class CodecThreads:
    """Runs jobs on the calling thread and on helper threads, which last for one call. `num_elements` are those of a whole
    frame, or of all fragments that a rank owns. Helpers use the caller's CUDA stream on the `gpu`."""

    def __init__(self, num_elements: int = 0, gpu: torch.device | None = None) -> None:
        self._num_threads, self._gpu = choose_num_threads(num_elements), gpu
        self._pace = ConcurrencyLimit(self._num_threads)

    def run[T](self, jobs: Iterable[Job[T]]) -> list[T]:
        """Their results; see `in_order`."""
        with self.in_order(jobs) as results:
            return [*results]

    @contextlib.contextmanager
    def in_order[T](self, jobs: Iterable[Job[T]]) -> Iterator[Iterator[T]]:
        """The results of `jobs`, while the next few are being worked on. The error of the first job that fails is raised in
        its turn. When the block is left, no job is running any more."""
        if self._num_threads == 1:
            yield (call() for _, call in jobs)
            return
        work = _Work(_batches(jobs), self._pace)
        like_caller = (
            thread_initializer(),
            None if self._gpu is None else torch.cuda.current_stream(self._gpu),
            torch.is_inference_mode_enabled(),
            torch.is_grad_enabled(),
        )
        helpers = []
        try:
            # At the interpreter's exit, or at a limit on threads, the caller makes do with those that have started.
            with contextlib.suppress(RuntimeError):
                for _ in range(min(self._num_threads, work.num_batches) - 1):
                    helper = threading.Thread(
                        target=_help, args=(work.help, *like_caller), name="p2pcodistill-codec", daemon=True
                    )
                    helper.start()
                    helpers.append(helper)
            with _without_openmp():
                yield work.results()
        finally:
            work.stop()
            for helper in helpers:
                helper.join()
            work.done.clear()  # errors that have not been raised would hold on to the tensors, in a cycle


def _batches[T](jobs: Iterable[Job[T]]) -> list[list[Callable[[], T]]]:
    """Each large job ends a batch, and so do many small ones together."""
    batches: list[list[Callable[[], T]]] = []
    size = _BATCH_ELEMENTS
    for num_elements, call in jobs:
        if size >= _BATCH_ELEMENTS:
            batches.append([])
            size = 0
        batches[-1].append(call)
        size += num_elements
    return batches


def _help(
    work: Callable[[], None],
    initialize: Callable[[], None],
    stream: torch.cuda.Stream | None,
    is_inference: bool,
    has_grad: bool,
) -> None:
    initialize()
    with (
        contextlib.nullcontext() if stream is None else on_stream(stream),
        torch.inference_mode(is_inference),
        torch.set_grad_enabled(has_grad),
        _without_openmp(),
    ):
        work()


@contextlib.contextmanager
def _without_openmp() -> Iterator[None]:
    """Keep PyTorch from spreading each operation of this thread over as many more threads as training has.

    `torch.set_num_threads` would also set that for threads that start later, whereas OpenMP's own call only concerns its
    caller.
    """
    before = torch.get_num_threads()  # the first call in a thread sets the number
    try:
        limit = ctypes.CDLL(torch._C.__file__).omp_set_num_threads if before > 1 else None
    except OSError, AttributeError:  # a build without OpenMP
        limit = None
    if limit is None:
        yield
        return
    limit(1)
    try:
        yield
    finally:
        limit(before)


class _Work[T]:
    """Batches of calls, which threads take in order. Few results wait, as each may be megabytes."""

    def __init__(self, batches: list[list[Callable[[], T]]], pace: ConcurrencyLimit) -> None:
        self.num_batches = len(batches)
        self._batches, self._pace = batches, pace
        self._changed = threading.Condition()
        self.done: dict[int, list[T] | BaseException] = {}
        self._num_taken = self._num_used = self._num_helping = 0

    def results(self) -> Iterator[T]:
        """On the caller's thread, which takes a batch itself whenever the next result is not there yet."""
        for index in range(self.num_batches):
            while (taken := self._take_unless_done(index)) is not None:
                self._do(taken)
            if isinstance(outcome := self.done.pop(index), BaseException):
                try:
                    raise outcome
                finally:
                    del outcome  # in a cycle with its traceback, it would hold on to the tensors
            yield from outcome
            del outcome
            with self._changed:
                self._num_used += 1
                self._changed.notify_all()

    def help(self) -> None:
        """On a helper's thread: take batches until there are none left."""
        while True:
            with self._changed:
                self._changed.wait_for(self._may_help)
                if self._num_taken >= self.num_batches:
                    return
                taken = self._take()
                self._num_helping += 1
            self._do(taken)
            with self._changed:
                self._num_helping -= 1

    def stop(self) -> None:
        """Hand out no more batches."""
        with self._changed:
            self._num_taken = self.num_batches
            self._changed.notify_all()

    def _may_help(self) -> bool:
        has_turn = self._num_helping + 1 < self._pace.num_threads
        return self._num_taken >= self.num_batches or (has_turn and self._has_room())

    def _has_room(self) -> bool:
        max_ahead = math.ceil(1.5 * self._pace.num_threads)
        return self._num_taken < min(self.num_batches, self._num_used + max_ahead)

    def _take_unless_done(self, index: int) -> int | None:
        with self._changed:
            self._changed.wait_for(lambda: index in self.done or self._has_room())
            return None if index in self.done else self._take()

    def _take(self) -> int:
        self._num_taken += 1
        return self._num_taken - 1

    def _do(self, index: int) -> None:
        busy_s, start_s = time.thread_time(), time.perf_counter()
        try:
            self.done[index] = [call() for call in self._batches[index]]
        except BaseException as error:  # also the panic of an extension: the caller is waiting
            self.done[index] = error
        with self._changed:
            self._pace.note(time.thread_time() - busy_s, time.perf_counter() - start_s)
            self._changed.notify_all()
