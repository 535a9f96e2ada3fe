"""The teacher bank: one frozen, stale copy of the model for each neighbour.

Each slot is a copy of the student's module. A neighbour's checkpoint is loaded into it in place, including buffers, and it
runs in eval mode without gradients: a teacher that updated its batch statistics, or kept its own, would not be the model
that was saved. Its weights may take fewer bytes than the student's (see `precision` and `halving`), and it is compiled
like the student (`compilation`).

At a site that may only average, checkpoints stay on the host (`held`), and a slot is `hollow` until it has to run.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import chain
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.loss import _Loss

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import START, Schema
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.barriers import try_barrier
from p2pcodistill.core.distributed.devices import gpu_of, record_event
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.distributed.transfers import RankTransfers
from p2pcodistill.core.models.changed_tensors import describe_change
from p2pcodistill.core.models.compilation import CompiledCalls, allow_more_graphs, compile_parts_like
from p2pcodistill.core.models.copying import buffers_of, device_of, in_training_mode, same_random_numbers
from p2pcodistill.core.models.device_memory import HalfPrecisionBudget, has_free_memory, teacher_bytes
from p2pcodistill.core.models.forward import Forward, State, map_tensors, own_containers
from p2pcodistill.core.models.half_precision import Autocast, HalfPrecisionWeights, autocast_of
from p2pcodistill.core.models.local import SharedLocalTensors
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import PackedTensor, Precision, copy_packed, load_packed
from p2pcodistill.core.models.unallocated import UnallocatedCopy
from p2pcodistill.core.series.teachers import ShardedTeacher
from p2pcodistill.core.teachers.gate import MEAN, GateDecision
from p2pcodistill.core.teachers.host_checkpoint import HostCheckpoint
from p2pcodistill.core.telemetry.training_events import TeacherGated, TeacherReadmitted
from p2pcodistill.errors import ConfigError, MalformedError

ADVICE_ON_ROOM = "lower the size of a batch, shard the model over more GPUs, or train adapters"
_PACKING_COPIES = 6
"""Packing a tensor takes up to so many times its size in fp16."""


@dataclass(frozen=True)
class TeacherArchitecture:
    """What the models of teachers have in common that share a definition: that of the student, or one of their own."""

    schema: Schema
    indices: dict[str, Tensor]
    """Integer buffers that hold lists of indices, for example: the forward pass would fail with others, on a GPU for good.
    Counters are not among them, because they begin at zero."""

    @classmethod
    def of(cls, part: ModelPart) -> TeacherArchitecture:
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
    hollow: UnallocatedCopy | None = field(default=None, repr=False)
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
        assert self.is_allocated, "the weights of a hollow copy may be the student's"
        load_packed(self.part, self.packed, tensors)

    @contextlib.contextmanager
    def arriving(self, reference: Reference, lane: CopyStream) -> Iterator[None]:
        """The context to `fill` it from this `reference` on a side stream, if it has a GPU with room. Training only waits
        for that when it needs the teacher, or after its next update."""
        largest_bytes = max((each.nbytes for each in reference.tensors.values()), default=0)
        num_bytes = largest_bytes * (_PACKING_COPIES if self.packed else 1)
        if lane.gpu is None or not lane.pool.claim(num_bytes):
            yield
            return
        packed = (tensor for each in self.packed.values() for tensor in each.tensors)
        with lane.after_training(chain(self.part.state().values(), packed)):
            try:
                yield
            finally:
                self.arrival = lane.gpu, record_event(lane.stream)

    def await_arrival(self) -> None:
        """Let the current stream wait for the checkpoint. The host goes on."""
        if self.arrival is not None:
            (gpu, event), self.arrival = self.arrival, None
            torch.cuda.current_stream(gpu).wait_event(event)

    @property
    def is_allocated(self) -> bool:
        """Whether the model has weights of its own."""
        return self.hollow is None or self.hollow.is_allocated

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


class TeacherBank:
    """The teachers of one student, by name.

    `precision` is how teachers' weights are stored; `float32` means in the student's own dtypes. Those in `models` have a
    definition of their own, of which this is an instance. The others begin `on_host` if that is set. With `tries_means`,
    there is one more hollow copy of the student, for a mean of weights on trial. If `halves`, they are halved (see
    `should_use_half_precision`). All `ranks` create their banks at the same point.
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
        self._forward, self._ranks = forward, ranks or Ranks()
        self.owners: Mapping[str, int] = {}
        """The weights of a checkpoint on the host that only one rank reads, and that rank."""
        self._transfers: dict[int, RankTransfers] = {}
        self.carries_state = False
        """Whether any model has returned a state in its `dry_run`."""
        self.student = student = ModelPart.of(student)
        self.device = device_of(student.module)
        """The device of the teachers: that of the student when the bank was created."""
        self._lane = CopyStream(gpu_of(student.module))
        self._kind = TeacherArchitecture.of(student) if names else None
        self._compiled = CompiledCalls()
        self._autocasts: dict[int, Autocast] = {}
        """By the id of a kind: under which its halves have been tried."""
        may_halve = halves and bool(names) and precision == "float32" and not tries_means
        self._room = HalfPrecisionBudget(student, self._ranks, halves=may_halve)
        self.teachers: dict[str, Teacher] = {}
        for name in names:
            if on_host and name not in models:
                self.teachers[name] = replace(self._hollow_slot(), is_on_host=True)
                continue
            part, packed = copy_packed(
                models.get(name, student), precision, self.device if name in models else None
            )
            kind = TeacherArchitecture.of(models[name]) if name in models else self._kind
            assert kind is not None, "there is a teacher"
            halved = self._room.halve(name, part) if may_halve else HalfPrecisionWeights()
            self.teachers[name] = Teacher(part, kind, packed, _halves=halved)
            compile_parts_like(models.get(name, student).module, part.module)
        self._slots = dict(self.teachers)
        if tries_means and names:
            self._slots[MEAN] = self._hollow_slot()
        self._copy_bytes = teacher_bytes(student, "float32") if names else 0
        self._lent = [
            SharedLocalTensors(student.module, slot.part.module, student.local & slot.part.local)
            for slot in self._slots.values()
            if student.local
        ]

    def _hollow_slot(self) -> Teacher:
        assert self._kind is not None, "there is a teacher"
        hollow = UnallocatedCopy(self.student)
        compile_parts_like(self.student.module, hollow.part.module)
        return Teacher(hollow.part, self._kind, {}, hollow=hollow)

    def follow_local(self) -> None:
        """After each update: give all copies the student's local tensors."""
        for teacher in self.teachers.values():
            teacher.await_arrival()
        for lent in self._lent:
            lent.renew()

    def rest(self) -> None:
        """Before each update: give back the memory of teachers that have been widened."""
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
        """The `versions` of those that may teach."""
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
        """Whether the student could have the weights of the teacher `name`."""
        return self.teachers[name].kind is self._kind

    @property
    def kinds(self) -> list[str]:
        """One teacher for each definition."""
        return list({id(self.teachers[name].kind): name for name in reversed(self.teachers)}.values())

    def check(self, name: str, reference: Reference) -> None:
        """Raise SchemaMismatchError unless names, shapes, dtypes and ties match those of the teacher `name`. Raise
        MalformedError for integers beyond those that the student, or a model of the teacher's own kind, has always had.
        Raise NoRoomError for matrices that have travelled too wide to be halved, if the teachers only fit halved."""
        kind = self.teachers[name].kind
        kind.schema.check(reference.schema)
        self._require_indices(kind, reference)
        self._room.claim(name, reference.tensors)

    def _require_indices(self, kind: TeacherArchitecture, reference: Reference) -> None:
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

    def load(self, name: str, reference: Reference, version: Version) -> None:
        """On every rank: load a checked reference into the teacher `name`, in the teachers' precision. Its carried state
        stays. The reference may then change, unless it is in pinned memory: that is kept, or copied in the background."""
        teacher, start = self.teachers[name], reference.tensors.get(START)
        teacher.halves.admit(reference.tensors)
        self._room.release(name)
        owners = reference.owners if isinstance(reference, ShardedTeacher) else {}
        if teacher.hollow is not None and not (
            teacher.teaches or teacher.is_on_host or self._is_shown(teacher)
        ):
            teacher.hollow.free()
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
            teacher.held = None  # its memory serves the next one
            teacher.held = HostCheckpoint(parts, spread)
            parts = iter(teacher.held.tensors.items())
        if teacher.is_allocated and not (teacher.is_on_host and spread):
            # Collectives belong on training's stream, and so does a model that the script may run or that may be freed.
            is_aside = not owners and teacher.hollow is None and not teacher.is_shown
            with teacher.arriving(reference, self._lane) if is_aside else contextlib.nullcontext():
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
        """On every rank: let all have the tensors of the teacher `name`, `but` for those that have these owners."""
        teacher = self.teachers[name]
        if (held := teacher.held) is not None:
            sent = {each: rank for each, rank in held.spread.items() if but.get(each) != rank}
            parts = self._distribute(teacher, held.tensors, sent, into=None) if sent else ()
            held.tensors |= {each: tensor.to("cpu", copy=True) for each, tensor in parts}
            held.spread = {each: rank for each, rank in held.spread.items() if each not in sent}

    def bring_to_device(self, name: str) -> bool:
        """On every rank: let the copy with this name run. Returns False, on all ranks, if it does not fit on any."""
        slot = self._slots[name]
        if slot.hollow is None or (slot.is_allocated and not slot.is_on_host):
            return True
        was_allocated = slot.is_allocated
        if not self._ranks.min_max(self._allocate(slot))[0]:
            if not was_allocated:
                slot.hollow.free()
            return False
        if (held := slot.held) is not None:
            own = [(each, tensor) for each, tensor in held.tensors.items() if each not in held.spread]
            sent = self._distribute(slot, held.tensors, held.spread, into=slot.part) if held.spread else ()
            slot.fill(chain(own, sent))
        slot.held, slot.is_on_host = None, False
        return True

    def _allocate(self, slot: Teacher) -> bool:
        if (
            slot.hollow is not None
            and not slot.is_allocated
            and has_free_memory(self.student, self._copy_bytes)
        ):
            try:
                with torch.inference_mode(False):
                    slot.hollow.allocate()
            except torch.OutOfMemoryError, MemoryError:
                if not self.student.is_sharded:  # shards are only replaced once all have been made
                    slot.hollow.free()
        return slot.is_allocated

    def borrow(self, name: str) -> None:
        """On any rank: give a teacher on the host a model with weights of its own, if that fits, until `give_back`."""
        teacher = self.teachers[name]
        if not teacher.is_allocated and self._allocate(teacher) and (held := teacher.held) is not None:
            teacher.fill(each for each in held.tensors.items() if each[0] not in held.spread)

    def give_back(self, name: str) -> None:
        """Free that model, unless it has been put to other use."""
        teacher = self.teachers[name]
        if (
            teacher.hollow is not None
            and teacher.is_on_host
            and teacher.is_allocated
            and not teacher.is_shown
        ):
            teacher.hollow.free()

    def models(self, names: Iterable[str]) -> dict[str, nn.Module]:
        """For the script, on any rank: the models of these loaded teachers, which follow their checkpoints from now on.
        Raises ConfigError if one does not fit, or if its tensors are spread and the other ranks do not ask, too."""
        for name in (names := [*names]):
            teacher = self.teachers[name]
            teacher.is_shown, held = True, teacher.held
            teacher.halves.keep_only(())
            if held is not None and held.spread:
                if not try_barrier(self._ranks, self.device):
                    raise ConfigError(
                        f"the weights of {name} are spread over this site's ranks: ask for its model on every rank, or set "
                        'codistillation.weight = "fitted"'
                    )
                self.bring_to_device(name)
            else:
                self.borrow(name)
            if not teacher.is_allocated:
                raise ConfigError(
                    f"there is no room for the model of {name} on {self.device}: {ADVICE_ON_ROOM}"
                )
        return {name: self.teachers[name].module for name in names}

    def copy_student(self, *, like: str) -> bool:
        """On every rank: give the model for trials the student's tensors, and the state that the teacher `like` carries.
        Returns False if there is no room for that model."""
        if not self.bring_to_device(MEAN):
            return False
        mean = self._slots[MEAN]
        with in_training_mode(self.student.module):
            mean.fill(self.student.state().items())
        mean.state = self.teachers[like].state
        return True

    @contextlib.contextmanager
    def opened(self, name: str) -> Iterator[dict[str, Tensor]]:
        """The tensors of the teacher `name` that travel, as exactly as they are stored here; only valid within this
        context. They may be on the host, and those of other `owners` on the meta device."""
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

    def prepare(self, inputs: Any, name: str) -> Tensor:
        """The first `dry_run` for the kind of this teacher, on a training batch and without gradients. It shows which
        matrices can stay halved, and compiles what the student has compiled. Raises TeachersTooLargeError if the others do
        not fit."""
        teacher, student = self.teachers[name], self.student.module
        alike = [each for each in self._slots.values() if each.kind is teacher.kind]
        allow_more_graphs()
        state: State = None

        def run() -> Tensor:
            nonlocal state
            with same_random_numbers(self.device):
                logits, state = self._from_no_state(teacher, teacher.part.module, inputs)
            return logits

        def go_on() -> None:
            """Some matrices are only used on a state. The batch need not be able to follow itself."""
            if state is not None:
                with same_random_numbers(self.device), contextlib.suppress(Exception):
                    self._forward(teacher.part.module, own_containers(inputs), state)

        logits, halved = teacher.halves.try_out(run, go_on)
        self._autocasts[id(teacher.kind)] = autocast_of(self.device)
        self._room.keep_only([each.halves for each in alike], halved)
        teacher.rest()
        is_compiled = self._compiled.follow(student)
        for each in (
            alike if teacher.kind is self._kind else ()
        ):  # the script may have compiled blocks since `join`
            is_compiled |= compile_parts_like(student, each.part.module)
        if is_compiled and teacher.is_allocated:
            del logits
            return teacher.halves.run(lambda: self._compiled.run(teacher.part.module, run))
        return run() if logits is None else logits

    def dry_run(self, inputs: Any, name: str, *, follows: bool = True) -> Tensor:
        """The logits of a teacher, whatever its weights are, starting without a state. Its own carried state stays.
        `follows` is for `UnallocatedCopy.runnable`."""
        teacher = self.teachers[name]
        module = self._runnable(teacher)
        return teacher.halves.run(lambda: self._from_no_state(teacher, module, inputs, follows=follows))[0]

    def _from_no_state(
        self, teacher: Teacher, module: nn.Module, inputs: Any, *, follows: bool = True
    ) -> tuple[Tensor, State]:
        with contextlib.nullcontext() if teacher.hollow is None else teacher.hollow.runnable(follows=follows):
            logits, state = self._forward(module, own_containers(inputs), None)
        self.carries_state |= state is not None
        return full_tensor(logits), state

    def _runnable(self, teacher: Teacher) -> nn.Module:
        """Its model for the script's `forward`, under the present autocast."""
        key = id(teacher.kind)
        is_as_tried = key in self._autocasts and self._autocasts[key] == autocast_of(self.device)
        return teacher.rest() if is_as_tried else teacher.module

    def predict(self, inputs: Any, names: Collection[str]) -> dict[str, Tensor]:
        """The logits of the copies with these names, which must have their weights. Advances their carried states.

        The carried states of the others are dropped, as they would not fit the next batch.
        """
        logits = {}
        for name, teacher in self._slots.items():
            if name in names:
                logits[name] = self._advance(teacher, inputs)
            else:
                teacher.state = None
        return logits

    @torch.no_grad()
    def _advance(self, teacher: Teacher, inputs: Any) -> Tensor:
        module = self._runnable(teacher)

        def run() -> tuple[Tensor, State]:
            return self._forward(module, own_containers(inputs), teacher.state)

        logits, teacher.state = teacher.halves.run(lambda: self._compiled.run(module, run))
        return full_tensor(logits)

    def event_of(self, verdict: GateDecision, step: int) -> TeacherGated | TeacherReadmitted:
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
