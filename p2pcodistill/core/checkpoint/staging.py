"""The way of a checkpoint's tensors through a GPU, beside training.

Snapshots and references lie in pinned memory. For any work on them, they pass through the device piece by piece, on a side
stream, so they need no room there beyond one piece. Without a GPU, the same work is done where they lie, in pieces that fit
the processor's cache.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import Piece, cut_into_pieces, num_blocks
from p2pcodistill.core.checkpoint.codec.threads import Threads
from p2pcodistill.core.checkpoint.slabs import HOST, Slabs, Spec, empty_tensor
from p2pcodistill.core.distributed.devices import mark, on_stream
from p2pcodistill.core.distributed.gpu_memory import SidePool

type Operand = Sequence[Tensor] | Tensor
"""Flat tensors with elements, which are padded to whole blocks; or a table with a row for each of these blocks."""
type Arithmetic = Callable[..., Sequence[Tensor]]
"""A pure function from the blocks of some operands to those of others."""

HOST_PIECE_BYTES = 1 << 20
"""Of the first operand. What is computed from it fits the last-level cache, and the overhead of each call is small."""
MIN_GPU_PIECE_ELEMENTS, MAX_GPU_PIECE_ELEMENTS = 1 << 20, 1 << 24
"""On a GPU, it is the number of calls that matters. Within these limits, a model has about `_NUM_PIECES`."""
_NUM_PIECES = 16
_WORK_BYTES = 24
"""The most that the work on a piece takes, for each element."""


class Lane:
    """Where the work on the frames of a model with `num_elements` is done: on a side stream of the `gpu`. Without one, it is
    done where the tensors are, on the current stream."""

    def __init__(self, gpu: torch.device | None = None, num_elements: int = 0) -> None:
        self.gpu = gpu
        self.threads = Threads(num_elements, gpu)
        """For the part of the work that only the host can do."""
        self._piece_elements = min(
            max(num_elements // _NUM_PIECES, MIN_GPU_PIECE_ELEMENTS), MAX_GPU_PIECE_ELEMENTS
        )

    @functools.cached_property
    def stream(self) -> torch.cuda.Stream:
        """With priority, its short kernels do not queue behind those of training."""
        return torch.cuda.Stream(self.gpu, priority=-1)  # type: ignore[no-untyped-call]

    @functools.cached_property
    def pool(self) -> SidePool:
        """The memory of that stream."""
        return SidePool(self.stream)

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
                mark(self.stream).synchronize()

    def empty(self, specs: Mapping[str, Spec]) -> dict[str, Tensor]:
        """New tensors on the host, which are pinned if this lane has a GPU."""
        if self.gpu is None:
            return {name: empty_tensor(*spec) for name, spec in specs.items()}
        slabs = Slabs(specs)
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

        def cut(num_elements: int) -> Iterator[Piece]:
            return cut_into_pieces(sizes, kinds, num_blocks(num_elements))

        with self.entered():
            if num_elements := self._fitting_elements():
                for piece in cut(num_elements):
                    try:
                        work(piece, self.gpu)
                    except torch.OutOfMemoryError:  # nothing has been stored yet
                        mark(self.stream).synchronize()
                        work(piece, HOST)
                return
            first = lists[0][0]
            pieces = cut(HOST_PIECE_BYTES // first.itemsize if first.is_cpu else MAX_GPU_PIECE_ELEMENTS // 4)
            device = None if self.gpu is None else HOST
            self.threads.run((sum(piece.sizes), functools.partial(work, piece, device)) for piece in pieces)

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


class Download:
    """On the training thread: pinned copies of tensors with these `specs`, which lie on the GPU of the `lane`.

    A script may write to its weights at any time, and not only in an optimizer's step. So its own stream copies them into
    spare memory of the device, which is far faster than the bus, and the side stream takes them from there. Without such
    memory, the updates that follow wait for the bus.
    """

    def __init__(self, lane: Lane, specs: Mapping[str, Spec]) -> None:
        assert lane.gpu is not None
        self._side, self._training = lane.stream, torch.cuda.current_stream(lane.gpu)
        slabs = Slabs(specs)
        self._pinned, self._staged = slabs.allocate(), list[Tensor]()
        if lane.pool.claim(sum(slabs.sizes_bytes)):
            # As the side stream's, this memory serves nothing else before that stream is done with it.
            with contextlib.suppress(torch.OutOfMemoryError), on_stream(self._side):
                self._staged = slabs.allocate(lane.gpu)
            self._training.wait_stream(self._side)
        self._copies = slabs.tensors_in(self._pinned)
        self._targets = slabs.tensors_in(self._staged) if self._staged else self._copies

    def add(self, name: str, tensor: Tensor) -> Tensor:
        """The copy of `tensor`, which the script may change as soon as this returns."""
        self._targets[name].copy_(tensor, non_blocking=True)
        return self._copies[name]

    def start(self) -> torch.cuda.Event:
        """After the last `add`. The copies have their values once the event has happened."""
        self._side.wait_stream(self._training)
        with on_stream(self._side):
            for pinned, staged in zip(self._pinned, self._staged, strict=False):
                pinned.copy_(staged, non_blocking=True)
        return mark(self._side)


def _load(operand: Operand, piece: Piece, device: torch.device, is_queued: bool) -> Tensor:
    if isinstance(operand, Tensor):
        return operand[piece.blocks].to(device, non_blocking=is_queued)
    return piece.load(operand, device, non_blocking=is_queued)


def _store(result: Tensor, operand: Operand, piece: Piece, is_queued: bool) -> None:
    if isinstance(operand, Tensor):
        operand[piece.blocks].copy_(result, non_blocking=is_queued)
    else:
        piece.store(result, operand, non_blocking=is_queued)
