"""One teacher: a frozen copy of the model, with the version and the location of the checkpoint in it.

Its weights may be stored in fewer bytes than the student's (`models.precision`, `models.half_precision`). At a site that
may only average, the checkpoint stays in host memory (`host_checkpoint`), and the copy gets no memory for weights until
it has to run (`models.unallocated`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.devices import record_event
from p2pcodistill.core.models.forward import State
from p2pcodistill.core.models.half_precision import HalfPrecisionWeights
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import PackedTensor, load_packed
from p2pcodistill.core.models.unallocated import UnallocatedCopy
from p2pcodistill.core.teachers.host_checkpoint import HostCheckpoint
from p2pcodistill.errors import MalformedError

_PACKING_COPIES = 6
"""Packing a tensor needs temporary memory of up to this many times its size in fp16."""


@dataclass(frozen=True)
class TeacherArchitecture:
    """The data shared by all teachers with the same architecture, which may be the student's or another one."""

    schema: Schema
    indices: dict[str, Tensor]
    """The constant integer buffers, such as lists of indices. Values outside their range could make the forward pass
    fail, and on a GPU irrecoverably. Counters are not included, because they start at zero."""

    @classmethod
    def of(cls, part: ModelPart) -> TeacherArchitecture:
        """The architecture of the model that `part` belongs to."""
        indices = {
            name: tensor.to("cpu", torch.int64, copy=True)  # most unsigned dtypes do not support comparisons
            for name, tensor in part.integers().items()
            if len(torch.unique(tensor)) > 1
        }
        return cls(part.schema(), indices)

    def require_indices(self, reference: Reference, student: ModelPart | None) -> None:
        """Raise MalformedError if a buffer of `reference` is outside the range of its `indices`. Pass the `student` if it
        has this architecture: a buffer that its training has changed is a counter, and may have any value."""
        state = student.integers() if self.indices and student is not None else self.indices
        for name, before in self.indices.items():
            theirs = reference.tensors.get(name, before).long()  # tied buffers are only sent once
            if theirs.is_meta:
                continue  # the rank that owns it checks it
            is_within = before.min() <= theirs.min() and theirs.max() <= before.max()
            if not is_within and torch.equal(state[name].cpu().long(), before):
                raise MalformedError(
                    f"the buffer {name!r} has values that it cannot have, judging by this site's: if it holds something "
                    "about a site's own data, such as counts, register it with persistent=False at all sites"
                )


@dataclass(slots=True)
class Teacher:
    """One slot of the teacher bank: a frozen model, into whose `part` a neighbour's checkpoints are loaded.

    `version` is None until a checkpoint has been loaded. `start` is that checkpoint's fingerprint of the neighbour's
    initial weights, if it has one. `state` is the recurrent state that the model carries from batch to batch.
    """

    _part: ModelPart
    kind: TeacherArchitecture = field(repr=False)
    packed: Mapping[str, PackedTensor] = field(repr=False)
    version: Version | None = None
    start: Tensor | None = field(default=None, repr=False)
    state: State = field(default=None, repr=False)
    is_averaged: bool = False
    """Whether the student may average its weights with this teacher's."""
    teaches: bool = True
    """Whether the teacher is enabled for distillation. If not, it does not run and gets no fitted weight. It is the same
    on every rank."""
    unallocated: UnallocatedCopy | None = field(default=None, repr=False)
    """Set if the model's weights are only allocated while they are needed."""
    is_on_host: bool = False
    """Whether the teacher's checkpoints are kept in host memory (`held`). It is the same on every rank, but a single rank
    may also have loaded them into a model."""
    held: HostCheckpoint | None = field(default=None, repr=False)
    is_shown: bool = False
    """Whether the model has been handed to the script, after which it must not be freed."""
    _halves: HalfPrecisionWeights = field(default_factory=HalfPrecisionWeights, repr=False)
    arrival: tuple[torch.device, torch.cuda.Event] | None = field(default=None, repr=False)
    """The GPU, and the CUDA event that marks the end of the asynchronous copy of the checkpoint to it."""

    @property
    def part(self) -> ModelPart:
        """The exchanged part of the model. Accessing it makes the current stream wait until the checkpoint has been
        copied."""
        self.await_arrival()
        return self._part

    @property
    def halves(self) -> HalfPrecisionWeights:
        """The matrices that are stored in half precision between uses. `part` has them in their current dtype, whereas
        `module` upcasts them."""
        self.await_arrival()
        return self._halves

    @property
    def is_wide(self) -> bool:
        """Whether the half-precision matrices are currently upcast."""
        return self._halves.is_wide

    def fill(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        """Copy these `tensors` into its model."""
        assert self.is_allocated, "the weights of an unallocated copy may be the student's"
        load_packed(self.part, self.packed, tensors)

    @contextlib.contextmanager
    def arriving(self, reference: Reference, copy_stream: CopyStream) -> Iterator[None]:
        """A context in which `fill` copies this `reference` on a side stream, if the teacher is on a GPU with enough free
        memory. The training stream only waits for the copy when it needs the teacher, or after its next update."""
        largest_bytes = max((each.nbytes for each in reference.tensors.values()), default=0)
        num_bytes = largest_bytes * (_PACKING_COPIES if self.packed else 1)
        if copy_stream.gpu is None or not copy_stream.pool.claim(num_bytes):
            yield
            return
        packed = (tensor for each in self.packed.values() for tensor in each.tensors)
        with copy_stream.after_training(chain(self.part.state().values(), packed)):
            try:
                yield
            finally:
                self.arrival = copy_stream.gpu, record_event(copy_stream.stream)

    def await_arrival(self) -> None:
        """Make the current stream wait for the copy of the checkpoint, without blocking the host."""
        if self.arrival is not None:
            (gpu, event), self.arrival = self.arrival, None
            torch.cuda.current_stream(gpu).wait_event(event)

    @property
    def is_allocated(self) -> bool:
        """Whether the model has weights of its own."""
        return self.unallocated is None or self.unallocated.is_allocated

    @property
    def module(self) -> nn.Module:
        """The model, in eval mode and upcast to the student's dtypes. It stays upcast until `rest` is called."""
        module = self.part.module
        self.halves.widen()
        return module

    def rest(self) -> nn.Module:
        """Cast the `halves` back to half precision, and return the model."""
        module = self.part.module
        self.halves.narrow()
        return module
