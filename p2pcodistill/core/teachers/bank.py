"""The teacher bank: one frozen, stale copy of the model for each neighbour.

Each slot is a copy of the student's module. A neighbour's checkpoint is loaded into it in place, including buffers, and it
runs in eval mode without gradients: a teacher that updated its batch statistics, or kept its own, would not be the model
that was saved. Its weights may take fewer bytes than the student's (see `precision`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.loss import _Loss

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import START, Schema
from p2pcodistill.core.distributed.shards import full_tensor, to_local
from p2pcodistill.core.models.changed_tensors import describe_change
from p2pcodistill.core.models.copying import buffers_of, device_of, in_training_mode
from p2pcodistill.core.models.forward import Forward as Forward
from p2pcodistill.core.models.forward import State, map_tensors, own_containers
from p2pcodistill.core.models.local import LentTensors
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import PackedTensor, Precision, copy_packed
from p2pcodistill.core.teachers.gate import MEAN, Verdict
from p2pcodistill.core.telemetry.training_events import TeacherGated, TeacherReadmitted
from p2pcodistill.errors import ConfigError, MalformedError


@dataclass(frozen=True)
class Kind:
    """What the models of teachers have in common that share a definition: that of the student, or one of their own."""

    schema: Schema
    indices: dict[str, Tensor]
    """Integer buffers that hold lists of indices, for example: the forward pass would fail with others, on a GPU for good.
    Counters are not among them, because they begin at zero."""

    @classmethod
    def of(cls, part: ModelPart) -> Kind:
        """The kind of model that `part` belongs to."""
        indices = {
            name: tensor.to("cpu", torch.int64, copy=True)  # most unsigned ones cannot be compared
            for name, tensor in part.integers().items()
            if len(torch.unique(tensor)) > 1
        }
        return cls(part.schema(), indices)


@dataclass(slots=True)
class Teacher:
    """One slot of the bank: the `part` of a frozen model that a neighbour's checkpoint replaces.

    `version` is None until a checkpoint has been loaded. `start` is the tensor of that name in it, if any.
    """

    part: ModelPart
    kind: Kind = field(repr=False)
    packed: Mapping[str, PackedTensor] = field(repr=False)
    version: Version | None = None
    start: Tensor | None = field(default=None, repr=False)
    state: State = field(default=None, repr=False)
    is_averaged: bool = False
    """Whether the student may average its weights with these."""

    @property
    def module(self) -> nn.Module:
        """The model, in eval mode."""
        return self.part.module


class TeacherBank:
    """The teachers of one student, by name.

    `precision` is how teachers' weights are stored; `float32` means in the student's own dtypes. Those in `models` have a
    definition of their own, of which this is an instance. With `tries_means`, there is one more copy of the student, for a
    mean of weights on trial.
    """

    def __init__(
        self,
        student: nn.Module | ModelPart,
        names: Collection[str],
        forward: Forward,
        *,
        precision: Precision = "float32",
        tries_means: bool = False,
        models: Mapping[str, ModelPart] = MappingProxyType({}),
    ) -> None:
        self._forward = forward
        self.carries_state = False
        """Whether any model has returned a state in its `dry_run`."""
        self.student = student = ModelPart.of(student)
        self.device = device_of(student.module)
        """The device of the teachers: that of the student when the bank was created."""
        self._kind = Kind.of(student) if names else None
        self.teachers: dict[str, Teacher] = {}
        for name in names:
            part, packed = copy_packed(
                models.get(name, student), precision, self.device if name in models else None
            )
            kind = Kind.of(models[name]) if name in models else self._kind
            assert kind is not None, "there is a teacher"
            self.teachers[name] = Teacher(part, kind, packed)
        self._slots = dict(self.teachers)
        if tries_means and self._kind is not None:
            part, _ = copy_packed(student, "float32", None)
            self._slots[MEAN] = Teacher(part, self._kind, {})
        self._lent = [
            LentTensors(student.module, slot.module, student.local & slot.part.local)
            for slot in self._slots.values()
        ]

    def follow_local(self) -> None:
        """After each update: give all copies the student's local tensors."""
        for lent in self._lent:
            lent.renew()

    @property
    def versions(self) -> dict[str, Version]:
        """The version of each teacher that has a checkpoint."""
        return {
            name: teacher.version for name, teacher in self.teachers.items() if teacher.version is not None
        }

    @property
    def num_bytes(self) -> int:
        """Memory used by all copies' weights and buffers, without those that they share with the student."""
        own = {tensor.data_ptr() for tensor in _tensors_of(self.student.module)}
        plain = {
            tensor.data_ptr(): tensor.nbytes
            for teacher in self._slots.values()
            for tensor in _tensors_of(teacher.module)
            if tensor.data_ptr() not in own
        }
        packed = {
            id(packed): packed for teacher in self.teachers.values() for packed in teacher.packed.values()
        }
        return sum(plain.values()) + sum(tensor.num_bytes for tensor in packed.values())

    def check_student(self) -> None:
        """Raise ConfigError unless the student has the tensors and the device that it had when the bank was created."""
        state, device = self.student.read(), device_of(self.student.module)
        if self._kind is not None and state.schema != self._kind.schema:
            raise ConfigError(describe_change(self._kind.schema, state))
        if device != self.device:
            raise ConfigError(
                f"the model has changed from {self.device} to {device} since p2pcodistill.join: call join after moving it"
            )

    def is_like_student(self, name: str) -> bool:
        """Whether the student could have the weights of the teacher `name`."""
        return self.teachers[name].kind is self._kind

    @property
    def kinds(self) -> list[str]:
        """One teacher for each definition."""
        return list({id(self.teachers[name].kind): name for name in reversed(self.teachers)}.values())

    def check(self, name: str, reference: Reference) -> None:
        """Raise SchemaMismatchError unless names, shapes, dtypes and ties match those of the teacher `name`. Raise
        MalformedError for integers beyond those that the student, or a model of the teacher's own kind, has always had."""
        kind = self.teachers[name].kind
        kind.schema.check(reference.schema)
        state = self.student.integers() if kind.indices and kind is self._kind else kind.indices
        for name, before in kind.indices.items():
            theirs = reference.tensors.get(name, before).long()  # tied ones travel once
            if theirs.is_meta:
                continue  # the rank that owns it checks it
            is_within = before.min() <= theirs.min() and theirs.max() <= before.max()
            if not is_within and torch.equal(state[name].cpu().long(), before):
                raise MalformedError(
                    f"the buffer {name!r} has values that it cannot have, judging by this site's: if it holds something "
                    "about a site's own data, such as counts, register it with persistent=False at all sites"
                )

    def counters(self) -> list[str]:
        """The integer buffers that training changes, as far as it shows: `check` accepts any values for them."""
        if self._kind is None:
            return []
        indices = self._kind.indices
        return [
            name
            for name, tensor in self.student.integers().items()
            if not (name in indices and torch.equal(tensor.cpu().long(), indices[name]))
        ]

    def note_counters(self, names: Iterable[str]) -> None:
        """Remember what `counters` returned before a restart, whose counts this student may have begun with."""
        if self._kind is not None:
            for name in names:
                self._kind.indices.pop(name, None)

    def load(
        self,
        name: str,
        reference: Reference,
        version: Version,
        parts: Iterable[tuple[str, Tensor]] | None = None,
    ) -> None:
        """Load a checked reference into the teacher `name`, in the teachers' precision. Its carried state stays.

        The reference may then change, unless it is in pinned memory: that is copied in the background. If other
        ranks own tensors of it, `parts` has this rank's part of each.
        """
        teacher, start = self.teachers[name], reference.tensors.get(START)
        if parts is None:
            parts = teacher.part.cut(reference.tensors, but=reference.whole_shapes)
        self._fill(teacher, parts)
        teacher.version, teacher.start = version, None if start is None else start.clone()

    def copy_student(self, *, like: str) -> None:
        """Give the model for trials the student's tensors, and the state that the teacher `like` carries."""
        mean = self._slots[MEAN]
        with in_training_mode(self.student.module):
            self._fill(mean, self.student.state().items())
        mean.state = self.teachers[like].state

    def _fill(self, teacher: Teacher, tensors: Iterable[tuple[str, Tensor]]) -> None:
        with torch.no_grad(), in_training_mode(teacher.module):
            targets = teacher.part.state()
            for tensor_name, tensor in tensors:
                if tensor_name not in targets and tensor_name not in teacher.packed:
                    continue  # it only tells something about the model
                packed = teacher.packed.get(tensor_name)
                if packed is None and targets[tensor_name].shape != tensor.shape:
                    # A buffer that the forward pass has resized: `copy_` needs one of the old shape.
                    path, _, buffer_name = tensor_name.rpartition(".")
                    resized = targets[tensor_name].new_empty(tensor.shape)
                    setattr(teacher.module.get_submodule(path), buffer_name, resized)
                    targets[tensor_name] = resized
                target = targets[tensor_name] if packed is None else packed
                # Tensors are mostly fp16: they are copied to the device as they are and cast there. The next delta frame may
                # change them, unless they are pinned: only then does this not wait for the copy.
                target.copy_(tensor.to(target.device, non_blocking=tensor.is_pinned()))

    @contextlib.contextmanager
    def opened(self, name: str) -> Iterator[dict[str, Tensor]]:
        """The tensors of the teacher `name` that travel, as exactly as they are stored here; only valid within this
        context."""
        teacher = self._slots[name]
        with in_training_mode(teacher.module):
            unpacked = {tensor_name: packed.unpack() for tensor_name, packed in teacher.packed.items()}
            yield {**teacher.part.state(), **unpacked}

    @torch.no_grad()
    def copy_to_student(self, name: str) -> None:
        """Copy the weights and buffers of the teacher `name` into the student, whose criterion keeps its class weights."""
        of_criteria = buffers_of(self.student.module, _Loss)
        with self.opened(name) as kept:
            for tensor_name, target in self.student.state().items():
                if tensor_name not in of_criteria:
                    target.copy_(kept[tensor_name])

    def dry_run(self, inputs: Any, name: str) -> Tensor:
        """The logits of a teacher, whatever its weights are, starting without a state. Its own carried state stays."""
        teacher = self.teachers[name]
        logits, state = self._forward(teacher.module, own_containers(inputs), None)
        self.carries_state |= state is not None
        return full_tensor(logits)

    @torch.no_grad()
    def predict(self, inputs: Any, names: Collection[str]) -> dict[str, Tensor]:
        """The logits of the copies with these names, which must have their weights. Advances their carried states.

        The carried states of the others are dropped, as they would not fit the next batch.
        """
        logits = {}
        for name, teacher in self._slots.items():
            if name in names:
                own_inputs = own_containers(inputs)
                predicted, teacher.state = self._forward(teacher.module, own_inputs, teacher.state)
                logits[name] = full_tensor(predicted)
            else:
                teacher.state = None
        return logits

    def event_of(self, verdict: Verdict, step: int) -> TeacherGated | TeacherReadmitted:
        """What reports a verdict on the version of a teacher that is in use after `step` updates."""
        name, losses = verdict.teacher, (verdict.loss, verdict.student_loss)
        version = self.versions.get(name, Version(0, 0))
        if verdict.is_gated:
            return TeacherGated(step, name, *version, *losses, verdict.why, verdict.is_outdated)
        return TeacherReadmitted(step, name, *version, *losses)

    def forget_state(self, name: str) -> None:
        """Drop a teacher's carried state, which may be as ruined as its weights were."""
        self.teachers[name].state = None

    def state_dict(self) -> dict[str, Any]:
        """The teachers' versions and carried states. The weights themselves are in the node's store."""
        return {
            name: {"version": list(teacher.version), "state": teacher.state}
            for name, teacher in self.teachers.items()
            if teacher.version is not None
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the carried states of those that are still teachers. Their weights have to be loaded again."""
        self.follow_local()
        for name, teacher in self.teachers.items():
            if name in saved:
                teacher.state = map_tensors(lambda tensor: tensor.to(self.device), saved[name]["state"])


def _tensors_of(model: nn.Module) -> list[Tensor]:
    return [
        to_local(tensor)
        for tensor in (*model.parameters(), *model.buffers())
        if tensor.layout == torch.strided
    ]
