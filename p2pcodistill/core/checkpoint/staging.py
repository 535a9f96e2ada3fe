"""Streams a checkpoint's tensors through a GPU on a side CUDA stream, so that encoding and decoding overlap with
training.

Snapshots and decoded checkpoints are in pinned host memory. They pass through the device piece by piece, so they need no
more GPU memory than one piece. Without a GPU, the same computation runs on the host, in pieces that fit the CPU's cache.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import Piece, cut_into_pieces, num_blocks
from p2pcodistill.core.checkpoint.codec.threads import CodecThreads
from p2pcodistill.core.checkpoint.slabs import HOST, SlabLayout, Spec
from p2pcodistill.core.distributed.allocation import empty_tensor
from p2pcodistill.core.distributed.devices import on_stream, record_event
from p2pcodistill.core.distributed.gpu_memory import SidePool

type Operand = Sequence[Tensor] | Tensor
"""Flat tensors with elements, which are padded to whole blocks; or a table with a row for each of these blocks."""
type Arithmetic = Callable[..., Sequence[Tensor]]
"""A pure function from the blocks of some operands to those of others."""

HOST_PIECE_BYTES = 1 << 20
"""Of the first operand. What is computed from it fits the last-level cache, and the overhead of each call is small."""
MIN_GPU_PIECE_ELEMENTS, MAX_GPU_PIECE_ELEMENTS = 1 << 20, 1 << 23
"""On a GPU, it is the number of calls that matters. Within these limits, a model has about `_NUM_PIECES`."""
_NUM_PIECES = 16
_WORK_BYTES = 24
"""The most that the usual work on a piece takes, for each element."""
MAX_STAND_IN_BYTES = 1 << 29
"""That is one turn of a billion weights in float32."""
_PRIORITY = -2
"""Of a side stream, whose short kernels must not queue behind those of training. PyTorch has 32 streams of each priority,
and hands them out again and again. Those of 0, -1 and -3 go to FSDP2 and NCCL, and so may be held by a collective."""


class CopyStream:
    """Runs the copies and kernels for the checkpoints of a model with `num_elements` on a side stream of the `gpu`.
    Without a GPU, they run on the tensors' own device and the current stream."""

    def __init__(self, gpu: torch.device | None = None, num_elements: int = 0) -> None:
        self.gpu = gpu
        self.threads = CodecThreads(num_elements, gpu)
        """For the part of the work that only the host can do."""
        self._piece_elements = min(
            max(num_elements // _NUM_PIECES, MIN_GPU_PIECE_ELEMENTS), MAX_GPU_PIECE_ELEMENTS
        )
        self._lock = threading.Lock()  # several threads share the room for one piece
        if gpu is not None:
            self.stream = torch.cuda.Stream(gpu, priority=_PRIORITY)  # type: ignore[no-untyped-call]
            self.pool = SidePool(self.stream)
            """The memory of that stream."""

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """For a thread beside training: on the common stream, each result would wait for all queued updates. The device
        is done with all tensors when the block is left."""
        if self.gpu is None:
            yield
            return
        with on_stream(self.stream):
            try:
                yield
            finally:
                record_event(self.stream).synchronize()

    def empty(self, specs: Mapping[str, Spec]) -> dict[str, Tensor]:
        """New tensors on the host, which are pinned if this stream has a GPU."""
        if self.gpu is None:
            return {name: empty_tensor(*spec) for name, spec in specs.items()}
        slabs = SlabLayout(specs)
        return slabs.tensors_in(slabs.allocate())

    def empty_like(
        self, tensors: Mapping[str, Tensor], dtypes: Mapping[str, torch.dtype] | None = None
    ) -> dict[str, Tensor]:
        """The same for these `tensors`, perhaps in other `dtypes`. Those of a device get their like there."""
        specs = {name: (each.shape, dtypes[name] if dtypes else each.dtype) for name, each in tensors.items()}
        on_host = self.empty({name: specs[name] for name, each in tensors.items() if each.is_cpu})
        return {
            name: on_host[name] if each.is_cpu else empty_tensor(*specs[name], each.device)
            for name, each in tensors.items()
        }

    def table(self, *shape: int, dtype: torch.dtype) -> Tensor:
        """A new tensor on the host, for the rows of `run`."""
        return torch.empty(shape, dtype=dtype, device=HOST, pin_memory=self.gpu is not None)

    def fits_one_piece(self, tensors: Sequence[Tensor]) -> bool:
        """Whether the host would work on these `tensors`, and all of them together are no larger than one of its pieces."""
        return (
            self.gpu is None
            and sum(each.nbytes for each in tensors) <= HOST_PIECE_BYTES
            and all(each.is_cpu for each in tensors)
        )

    def run(self, compute: Arithmetic, inputs: Sequence[Operand], outputs: Sequence[Operand]) -> None:
        """Fill the `outputs` with what `compute` makes of the `inputs`, of which the first is no table. An output may be an
        input. If training leaves the GPU no room, the host does the work."""
        lists = [each for each in inputs if not isinstance(each, Tensor)]
        sizes = [*map(torch.numel, lists[0])]
        kinds = [*zip(*([(each.dtype, each.device) for each in tensors] for tensors in lists), strict=True)]
        if not sizes:
            return

        def work(piece: Piece, device: torch.device | None) -> None:
            device = device or lists[0][piece.members.start].device
            is_queued = device == self.gpu
            results = compute(*(_load(each, piece, device, is_queued) for each in inputs))
            for result, output in zip(results, outputs, strict=True):
                _store(result, output, piece, is_queued)

        def cut(num_elements: int) -> Iterator[tuple[int, Piece]]:
            return (
                (sum(each.sizes), each) for each in cut_into_pieces(sizes, kinds, num_blocks(num_elements))
            )

        first = lists[0][0]
        self.map(
            work, cut, HOST_PIECE_BYTES // first.itemsize if first.is_cpu else MAX_GPU_PIECE_ELEMENTS // 4
        )

    def map[P, T](
        self,
        work: Callable[[P, torch.device | None], T],
        cut: Callable[[int], Iterable[tuple[int, P]]],
        host_elements: int,
        work_bytes: int = _WORK_BYTES,
    ) -> list[T]:
        """The results of `work` on each piece, which takes `work_bytes` for an element. `cut` makes pieces of at most so
        many elements, each with its size.

        `work` is given the device; without a GPU, none. It has to store nothing before it has all the memory that it needs,
        since the host repeats a piece for which the GPU has no room.
        """
        with self.entered():
            if num_elements := self._fitting_elements():
                return [
                    self._on_gpu(work, piece) for _, piece in cut(num_elements * _WORK_BYTES // work_bytes)
                ]
            device = None if self.gpu is None else HOST
            return self.threads.run(
                (size, functools.partial(work, piece, device)) for size, piece in cut(host_elements)
            )

    def _on_gpu[P, T](self, work: Callable[[P, torch.device | None], T], piece: P) -> T:
        with contextlib.suppress(torch.OutOfMemoryError), self._lock:
            return work(piece, self.gpu)
        record_event(self.stream).synchronize()
        return work(piece, HOST)

    def _fitting_elements(self) -> int:
        """Of a piece on the GPU; 0 if there is none, or no room on it."""
        if self.gpu is None:
            return 0
        num_elements = self._piece_elements
        while num_elements >= MIN_GPU_PIECE_ELEMENTS and not self.pool.claim(_WORK_BYTES * num_elements):
            num_elements //= 2
        return num_elements if num_elements >= MIN_GPU_PIECE_ELEMENTS else 0

    @contextlib.contextmanager
    def after_training(self, used: Iterable[Tensor]) -> Iterator[None]:
        """On the training thread: what is queued in this block goes to the side stream, and follows all that training has
        queued. Nobody waits for it, and the `used` tensors of the device keep their memory until it is done."""
        self.stream.wait_stream(torch.cuda.current_stream(self.gpu))
        for tensor in used:
            if tensor.is_cuda:
                tensor.record_stream(self.stream)
        with on_stream(self.stream):
            yield


class StagingBuffers:
    """Temporary buffers for flat `pinned` tensors, in free memory of the GPU of the `copy_stream`. For the training thread.

    A script may use its weights at any time, so only its own stream can copy them. A copy into such a buffer is far
    faster than one to the host, which the side stream makes afterwards. Tensors beyond `max_bytes`, or beyond the GPU's
    free memory, get no buffer, and training waits for their transfer. No other thread may use the `copy_stream`, since its
    stream waits for training.
    """

    def __init__(
        self, copy_stream: CopyStream, pinned: Sequence[Tensor], max_bytes: float = MAX_STAND_IN_BYTES
    ) -> None:
        self._side, self._training = copy_stream.stream, torch.cuda.current_stream(copy_stream.gpu)
        ends = [end for end in itertools.accumulate(each.nbytes for each in pinned) if end <= max_bytes]
        self._pinned, self._staged = pinned, list[Tensor]()
        if ends and copy_stream.pool.claim(ends[-1]):
            # As the side stream's, this memory serves nothing else before that stream is done with it.
            with contextlib.suppress(torch.OutOfMemoryError), on_stream(self._side):
                self._staged = [
                    torch.empty(len(each), dtype=each.dtype, device=copy_stream.gpu)
                    for each in pinned[: len(ends)]
                ]
        self._stand_ins = [*self._staged, *pinned[len(self._staged) :]]

    def to_write(self) -> list[Tensor]:
        """The stand-ins, for training's stream to fill before `download`."""
        if self._staged:
            self._training.wait_stream(self._side)
        return self._stand_ins

    def download(self) -> torch.cuda.Event:
        """The pinned tensors have those values once the event has happened."""
        self.release()
        self._copy(self._pinned, self._staged)
        return record_event(self._side)

    def upload(self) -> list[Tensor]:
        """The stand-ins, for training's stream to read before `release`. The bus works while it runs its queued updates."""
        self._copy(self._staged, self._pinned)
        return self.to_write()

    def release(self) -> None:
        """Training has queued all its work on the stand-ins."""
        self._side.wait_stream(self._training)

    def _copy(self, targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
        with on_stream(self._side):
            for target, source in zip(targets, sources, strict=False):
                target.copy_(source, non_blocking=True)


class DeviceToHostCopy:
    """Copies tensors with these `specs` from the GPU of the `copy_stream` into pinned memory, through `StagingBuffers` of at
    most `max_bytes`. For the training thread."""

    def __init__(
        self, copy_stream: CopyStream, specs: Mapping[str, Spec], max_bytes: float = math.inf
    ) -> None:
        slabs = SlabLayout(specs)
        pinned = slabs.allocate()
        self._stand_ins = StagingBuffers(copy_stream, pinned, max_bytes)
        self._copies, self._targets = slabs.tensors_in(pinned), slabs.tensors_in(self._stand_ins.to_write())

    def add(self, name: str, tensor: Tensor) -> Tensor:
        """The copy of `tensor`, which the script may change as soon as this returns."""
        self._targets[name].copy_(tensor, non_blocking=True)
        return self._copies[name]

    def start(self) -> torch.cuda.Event:
        """After the last `add`. The copies have their values once the event has happened."""
        return self._stand_ins.download()


def _load(operand: Operand, piece: Piece, device: torch.device, is_queued: bool) -> Tensor:
    if isinstance(operand, Tensor):
        return operand[piece.blocks].to(device, non_blocking=is_queued)
    return piece.load(operand, device, non_blocking=is_queued)


def _store(result: Tensor, operand: Operand, piece: Piece, is_queued: bool) -> None:
    if isinstance(operand, Tensor):
        operand[piece.blocks].copy_(result, non_blocking=is_queued)
    else:
        piece.store(result, operand, non_blocking=is_queued)


def run_in_line(compute: Arithmetic, inputs: Sequence[Sequence[Tensor]], outputs: Sequence[Operand]) -> None:
    """On the training thread: `CopyStream.run` for weights that are being trained, which are the first of the `inputs`. The
    tensors of each input have one dtype and device.

    The next update has to follow this work anyway. So it goes to training's own stream, in memory that is idle between two
    updates, and nobody waits for it. Outputs on the host have to be pinned if the weights are on a GPU.
    """
    sizes, first = [*map(torch.numel, inputs[0])], inputs[0][0]
    num_elements = HOST_PIECE_BYTES // first.itemsize if first.is_cpu else MAX_GPU_PIECE_ELEMENTS // 4
    for piece in cut_into_pieces(sizes, [None] * len(sizes), num_blocks(num_elements)):
        results = compute(*(_load(each, piece, first.device, first.is_cuda) for each in inputs))
        for result, output in zip(results, outputs, strict=True):
            _store(result, output, piece, first.is_cuda)
