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
"""Packing a tensor takes up to so many times its size in fp16."""


@dataclass(frozen=True)
class TeacherArchitecture:
    """What all teachers with the same model definition share. That is the student's definition, or one of their own."""

    schema: Schema
    indices: dict[str, Tensor]
    """Integer buffers that hold lists of indices, for example: the forward pass would fail with others, on a GPU for good.
    Counters are not among them, because they begin at zero."""

    @classmethod
    def of(cls, part: ModelPart) -> TeacherArchitecture:
        """The architecture of the model that `part` belongs to."""
        indices = {
            name: tensor.to("cpu", torch.int64, copy=True)  # most unsigned ones cannot be compared
            for name, tensor in part.integers().items()
            if len(torch.unique(tensor)) > 1
        }
        return cls(part.schema(), indices)

    def require_indices(self, reference: Reference, student: ModelPart | None) -> None:
        """Raise MalformedError if a buffer of `reference` is outside the range of its `indices`. Pass the `student` if it
        has this architecture: a buffer that its training has changed is a counter, and may have any value."""
        state = student.integers() if self.indices and student is not None else self.indices
        for name, before in self.indices.items():
            theirs = reference.tensors.get(name, before).long()  # tied ones travel once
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
    """Whether the student may average its weights with these."""
    teaches: bool = True
    """False while it is neither run nor fitted; the same on every rank."""
    unallocated: UnallocatedCopy | None = field(default=None, repr=False)
    """If the part only has memory while it is needed."""
    is_on_host: bool = False
    """Whether its checkpoints are `held` there; the same on every rank. A rank may have a model of them as well."""
    held: HostCheckpoint | None = field(default=None, repr=False)
    is_shown: bool = False
    """Whether the script has been given the model, which then has to stay."""
    _halves: HalfPrecisionWeights = field(default_factory=HalfPrecisionWeights, repr=False)
    arrival: tuple[torch.device, torch.cuda.Event] | None = field(default=None, repr=False)
    """Ends the copying of its checkpoint to a GPU, which goes on beside training."""

    @property
    def part(self) -> ModelPart:
        """What is queued for it from now on finds its checkpoint there."""
        self.await_arrival()
        return self._part

    @property
    def halves(self) -> HalfPrecisionWeights:
        """The matrices that rest in two bytes. The `part` has them as they are at present, and the `module` widened."""
        self.await_arrival()
        return self._halves

    @property
    def is_wide(self) -> bool:
        """Whether they are widened at present."""
        return self._halves.is_wide

    def fill(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        """Copy these `tensors` into its model."""
        assert self.is_allocated, "the weights of an unallocated copy may be the student's"
        load_packed(self.part, self.packed, tensors)

    @contextlib.contextmanager
    def arriving(self, reference: Reference, copy_stream: CopyStream) -> Iterator[None]:
        """The context to `fill` it from this `reference` on a side stream, if it has a GPU with room. Training only waits
        for that when it needs the teacher, or after its next update."""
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
        """Let the current stream wait for the checkpoint. The host goes on."""
        if self.arrival is not None:
            (gpu, event), self.arrival = self.arrival, None
            torch.cuda.current_stream(gpu).wait_event(event)

    @property
    def is_allocated(self) -> bool:
        """Whether the model has weights of its own."""
        return self.unallocated is None or self.unallocated.is_allocated

    @property
    def module(self) -> nn.Module:
        """The model, in eval mode and in the student's dtypes. It stays so until the end of the step."""
        module = self.part.module
        self.halves.widen()
        return module

    def rest(self) -> nn.Module:
        """The model with its `halves` at rest."""
        module = self.part.module
        self.halves.narrow()
        return module
