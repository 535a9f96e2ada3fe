"""The teacher bank: one frozen, stale copy of the model for each neighbour.

The bank checks each checkpoint of a neighbour and loads it in place, buffers included. It also moves teachers between the
host, the device and the ranks. `slot` holds the data of one teacher, and `runner` computes the teachers' predictions.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import chain
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.loss import _Loss

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import START
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.barriers import try_barrier
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.transfers import RankTransfers
from p2pcodistill.core.models.changed_tensors import describe_change
from p2pcodistill.core.models.compilation import compile_parts_like
from p2pcodistill.core.models.copying import buffers_of, device_of, in_training_mode
from p2pcodistill.core.models.device_memory import HalfPrecisionBudget, has_free_memory, teacher_bytes
from p2pcodistill.core.models.forward import Forward, map_tensors
from p2pcodistill.core.models.half_precision import HalfPrecisionWeights
from p2pcodistill.core.models.local import SharedLocalTensors
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import Precision, copy_packed
from p2pcodistill.core.models.unallocated import UnallocatedCopy
from p2pcodistill.core.series.teachers import ShardedTeacher
from p2pcodistill.core.teachers.gate import MEAN, GateDecision
from p2pcodistill.core.teachers.host_checkpoint import HostCheckpoint
from p2pcodistill.core.teachers.runner import TeacherRunner
from p2pcodistill.core.teachers.slot import Teacher, TeacherArchitecture
from p2pcodistill.core.telemetry.training_events import TeacherGated, TeacherReadmitted
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError

ADVICE_ON_ROOM = "lower the size of a batch, shard the model over more GPUs, or train adapters"


class TeacherBank:
    """The teachers of one student, by name. All `ranks` create their banks at the same point.

    `precision` is how the teachers' weights are stored; `float32` means in the student's own dtypes. With `halves`, the
    bank may keep their matrices in half precision (see `should_use_half_precision`). `models` has an instance for each
    teacher whose architecture differs from the student's. With `on_host`, the checkpoints of the teachers with the
    student's architecture stay in host memory at first. `tries_means` adds one more unallocated copy of the student, in
    which averaged weights are evaluated before they are accepted.
    """

    def __init__(
        self,
        student: nn.Module | ModelPart,
        names: Collection[str],
        forward: Forward,
        *,
        precision: Precision = "float32",
        tries_means: bool = False,
        halves: bool = True,
        models: Mapping[str, ModelPart] = MappingProxyType({}),
        on_host: bool = False,
        ranks: Ranks | None = None,
    ) -> None:
        self._ranks = ranks or Ranks()
        self.owners: Mapping[str, int] = {}
        """Maps each weight of a host checkpoint that only one rank reads to that rank."""
        self._transfers: dict[int, RankTransfers] = {}
        self.student = student = ModelPart.of(student)
        self.device = device_of(student.module)
        """The device of the teachers: that of the student when the bank was created."""
        self._copy_stream = CopyStream(gpu_of(student.module))
        self._kind = TeacherArchitecture.of(student) if names else None
        may_halve = halves and bool(names) and precision == "float32" and not tries_means
        self._memory_budget = HalfPrecisionBudget(student, self._ranks, halves=may_halve)
        self.teachers: dict[str, Teacher] = {}
        for name in names:
            if on_host and name not in models:
                self.teachers[name] = replace(self._unallocated_slot(), is_on_host=True)
                continue
            part, packed = copy_packed(
                models.get(name, student), precision, self.device if name in models else None
            )
            kind = TeacherArchitecture.of(models[name]) if name in models else self._kind
            assert kind is not None, "there is a teacher"
            halved = self._memory_budget.halve(name, part) if may_halve else HalfPrecisionWeights()
            self.teachers[name] = Teacher(part, kind, packed, _halves=halved)
            compile_parts_like(models.get(name, student).module, part.module)
        self._slots = dict(self.teachers)
        if tries_means and names:
            self._slots[MEAN] = self._unallocated_slot()
        self._copy_bytes = teacher_bytes(student, "float32") if names else 0
        self._local_tensors = [
            SharedLocalTensors(student.module, slot.part.module, student.local & slot.part.local)
            for slot in self._slots.values()
            if student.local
        ]
        self.runner = TeacherRunner(
            self._slots, forward, student, self._kind, self.device, self._memory_budget
        )

    def _unallocated_slot(self) -> Teacher:
        assert self._kind is not None, "there is a teacher"
        unallocated = UnallocatedCopy(self.student)
        compile_parts_like(self.student.module, unallocated.part.module)
        return Teacher(unallocated.part, self._kind, {}, unallocated=unallocated)

    def follow_local(self) -> None:
        """Give all copies of the model the student's *local* tensors, which sites do not exchange. Call this after each
        update."""
        for teacher in self.teachers.values():
            teacher.await_arrival()
        for local_tensors in self._local_tensors:
            local_tensors.renew()

    def rest(self) -> None:
        """Cast the upcast teachers back to half precision, which frees memory. Call this before each update."""
        for teacher in self.teachers.values():
            if teacher.is_wide:
                teacher.rest()

    @property
    def versions(self) -> dict[str, Version]:
        """The version of each teacher that has a checkpoint."""
        return {
            name: teacher.version for name, teacher in self.teachers.items() if teacher.version is not None
        }

    @property
    def teaching(self) -> dict[str, Version]:
        """The `versions` of the teachers that are enabled for distillation."""
        return {name: version for name, version in self.versions.items() if self.teachers[name].teaches}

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
        """Whether the teacher `name` has the student's architecture."""
        return self.teachers[name].kind is self._kind

    @property
    def kinds(self) -> list[str]:
        """The name of one teacher of each architecture."""
        return list({id(self.teachers[name].kind): name for name in reversed(self.teachers)}.values())

    def check(self, name: str, reference: Reference) -> None:
        """Check a decoded checkpoint (`reference`) of the teacher `name` before it is loaded.

        Raises SchemaMismatchError unless its names, shapes, dtypes and tied weights match the teacher's. Raises
        MalformedError if a constant integer buffer, such as a list of indices, leaves the range that it has in this
        site's model of that architecture. Raises NoRoomError if its matrices were sent in float32, and only fit on the
        device in half precision.
        """
        kind = self.teachers[name].kind
        kind.schema.check(reference.schema)
        kind.require_indices(reference, self.student if kind is self._kind else None)
        self._memory_budget.claim(name, reference.tensors)

    def counters(self) -> list[str]:
        """The student's integer buffers that are not known to be constant indices. `check` accepts any values for them."""
        if self._kind is None:
            return []
        indices = self._kind.indices
        return [
            name
            for name, tensor in self.student.integers().items()
            if not (name in indices and torch.equal(tensor.cpu().long(), indices[name]))
        ]

    def note_counters(self, names: Iterable[str]) -> None:
        """Mark these buffers as `counters`, as they were before a restart. A resumed student begins with their counts,
        which would otherwise be taken for constant indices."""
        if self._kind is not None:
            for name in names:
                self._kind.indices.pop(name, None)

    def load(self, name: str, reference: Reference, version: Version) -> None:
        """On every rank: load a checkpoint that has passed `check` into the teacher `name`, in the teachers' precision.
        The teacher keeps its recurrent state. The caller may then overwrite `reference`, unless it is in pinned memory,
        which the bank keeps or copies in the background."""
        teacher, start = self.teachers[name], reference.tensors.get(START)
        teacher.halves.admit(reference.tensors)
        self._memory_budget.release(name)
        owners = reference.owners if isinstance(reference, ShardedTeacher) else {}
        if teacher.unallocated is not None and not (
            teacher.teaches or teacher.is_on_host or self._is_shown(teacher)
        ):
            teacher.unallocated.free()
            teacher.is_on_host = True
        spread = {each: rank for each, rank in owners.items() if self.owners.get(each) == rank}
        if not owners:
            parts = teacher.part.cut(reference.tensors, but=reference.whole_shapes)
        elif teacher.is_on_host:
            sent = {each: rank for each, rank in owners.items() if each not in spread}
            own = ((each, reference.tensors[each]) for each in spread)
            parts = chain(own, self._distribute(teacher, reference.tensors, sent, into=None))
        else:
            parts = self._distribute(teacher, reference.tensors, owners, into=teacher.part)
        if teacher.is_on_host:
            teacher.held = None  # free it before the next one is allocated
            teacher.held = HostCheckpoint(parts, spread)
            parts = iter(teacher.held.tensors.items())
        if teacher.is_allocated and not (teacher.is_on_host and spread):
            # Use the training stream for collectives, and for a model that the script may run or that may be freed.
            is_aside = not owners and teacher.unallocated is None and not teacher.is_shown
            with teacher.arriving(reference, self._copy_stream) if is_aside else contextlib.nullcontext():
                teacher.fill(parts)
        teacher.version, teacher.start = version, None if start is None else start.clone()

    def _is_shown(self, teacher: Teacher) -> bool:
        return self._ranks.min_max(teacher.is_shown)[1] > 0

    def _distribute(
        self,
        teacher: Teacher,
        tensors: Mapping[str, Tensor],
        owners: Mapping[str, int],
        *,
        into: ModelPart | None,
    ) -> Iterator[tuple[str, Tensor]]:
        if (key := id(teacher.kind)) not in self._transfers:
            like = self.student if teacher.kind is self._kind else teacher.part
            self._transfers[key] = RankTransfers(like, teacher.kind.schema.tensors, self._ranks)
        return self._transfers[key].distribute(tensors, owners, into=into)

    def gather(self, name: str, *, but: Mapping[str, int]) -> None:
        """On every rank: send the host tensors of the teacher `name` from their owning ranks to all ranks. A tensor is
        left out if `but` maps its name to its present owner."""
        teacher = self.teachers[name]
        if (held := teacher.held) is not None:
            sent = {each: rank for each, rank in held.spread.items() if but.get(each) != rank}
            parts = self._distribute(teacher, held.tensors, sent, into=None) if sent else ()
            held.tensors |= {each: tensor.to("cpu", copy=True) for each, tensor in parts}
            held.spread = {each: rank for each, rank in held.spread.items() if each not in sent}

    def bring_to_device(self, name: str) -> bool:
        """On every rank: allocate the copy `name` on the device, and load its checkpoint. Returns False on all ranks if
        any rank has no room for it."""
        slot = self._slots[name]
        if slot.unallocated is None or (slot.is_allocated and not slot.is_on_host):
            return True
        was_allocated = slot.is_allocated
        if not self._ranks.min_max(self._allocate(slot))[0]:
            if not was_allocated:
                slot.unallocated.free()
            return False
        if (held := slot.held) is not None:
            own = [(each, tensor) for each, tensor in held.tensors.items() if each not in held.spread]
            sent = self._distribute(slot, held.tensors, held.spread, into=slot.part) if held.spread else ()
            slot.fill(chain(own, sent))
        slot.held, slot.is_on_host = None, False
        return True

    def _allocate(self, slot: Teacher) -> bool:
        if (
            slot.unallocated is not None
            and not slot.is_allocated
            and has_free_memory(self.student, self._copy_bytes)
        ):
            try:
                with torch.inference_mode(False):
                    slot.unallocated.allocate()
            except torch.OutOfMemoryError, MemoryError:
                if not self.student.is_sharded:  # the shards are only replaced once all are allocated
                    slot.unallocated.free()
        return slot.is_allocated

    def borrow(self, name: str) -> None:
        """If the teacher's checkpoint is on the host, allocate a model for it until `give_back`, provided that there is
        enough memory. A single rank may call this."""
        teacher = self.teachers[name]
        if not teacher.is_allocated and self._allocate(teacher) and (held := teacher.held) is not None:
            teacher.fill(each for each in held.tensors.items() if each[0] not in held.spread)

    def give_back(self, name: str) -> None:
        """Free the model from `borrow`, unless the script has been given it or the teacher has moved to the device."""
        teacher = self.teachers[name]
        if (
            teacher.unallocated is not None
            and teacher.is_on_host
            and teacher.is_allocated
            and not teacher.is_shown
        ):
            teacher.unallocated.free()

    def models(self, names: Iterable[str]) -> dict[str, nn.Module]:
        """Return the models of these loaded teachers, for use by the script. Later checkpoints are loaded into them in
        place. A single rank may call this, unless a teacher's tensors are partitioned among the ranks. Raises ConfigError
        if not all ranks call it in that case, or if a model does not fit into memory."""
        for name in (names := [*names]):
            teacher = self.teachers[name]
            teacher.is_shown, held = True, teacher.held
            teacher.halves.keep_only(())
            if held is not None and held.spread:
                if not try_barrier(self._ranks, self.device):
                    raise ConfigError(
                        f"the weights of {named(name)} are spread over this site's ranks: ask for its model on every rank, "
                        'or set codistillation.weight = "fitted"'
                    )
                self.bring_to_device(name)
            else:
                self.borrow(name)
            if not teacher.is_allocated:
                raise ConfigError(
                    f"there is no room for the model of {named(name)} on {self.device}: {ADVICE_ON_ROOM}"
                )
        return {name: self.teachers[name].module for name in names}

    def copy_student(self, *, like: str) -> bool:
        """On every rank: fill the copy in which averaged weights are evaluated with the student's tensors, and with the
        recurrent state of the teacher `like`. Returns False if there is no room for that copy."""
        if not self.bring_to_device(MEAN):
            return False
        mean = self._slots[MEAN]
        with in_training_mode(self.student.module):
            mean.fill(self.student.state().items())
        mean.state = self.teachers[like].state
        return True

    @contextlib.contextmanager
    def opened(self, name: str) -> Iterator[dict[str, Tensor]]:
        """Yield the exchanged tensors of the teacher `name`, without further rounding. They are only valid within this
        context. They may be on the host, and those that another rank owns (see `owners`) on the meta device."""
        teacher = self._slots[name]
        if (held := teacher.held) is not None:
            yield held.tensors | {name: held.tensors[of] for name, of in teacher.kind.schema.aliases.items()}
            return
        with in_training_mode(teacher.module):
            unpacked = {tensor_name: packed.unpack() for tensor_name, packed in teacher.packed.items()}
            yield {**teacher.part.state(), **unpacked}

    @torch.no_grad()
    def copy_to_student(self, name: str) -> None:
        """Copy the weights and buffers of the teacher `name` into the student, whose criterion keeps its class weights."""
        of_criteria = buffers_of(self.student.module, _Loss)
        self.gather(name, but={})
        with self.opened(name) as kept:
            for tensor_name, target in self.student.state().items():
                if tensor_name not in of_criteria:
                    target.copy_(kept[tensor_name])

    def event_of(self, decision: GateDecision, step: int) -> TeacherGated | TeacherReadmitted:
        """Return the event that logs the gate's decision to exclude or readmit a teacher after `step` updates."""
        name, losses = decision.teacher, (decision.loss, decision.student_loss)
        version = self.versions.get(name, Version(0, 0))
        if decision.is_gated:
            return TeacherGated(step, name, *version, *losses, decision.why, decision.is_outdated)
        return TeacherReadmitted(step, name, *version, *losses)

    def state_dict(self) -> dict[str, Any]:
        """The teachers' versions and recurrent states. The weights themselves are in the node's store."""
        return {
            name: {"version": list(teacher.version), "state": teacher.state}
            for name, teacher in self.teachers.items()
            if teacher.version is not None
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the recurrent states of the sites that are still teachers. Their weights have to be loaded again."""
        self.follow_local()
        for name, teacher in self.teachers.items():
            if name in saved:
                teacher.state = map_tensors(lambda tensor: tensor.to(self.device), saved[name]["state"])
