"""Estimates beforehand whether copies of a model, such as teachers, fit into its device's memory."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from torch import Tensor

from p2pcodistill.core.distributed.gpu_memory import spare_bytes
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.copying import device_of
from p2pcodistill.core.models.half_precision import HalfPrecisionWeights, autocast_matrices, saved_bytes
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import Precision
from p2pcodistill.errors import ConfigError, NoRoomError

_MATRIX_BYTES = {"float32": 8, "float16": 2, "bfloat16": 2, "int8": 1}
"""The most that a teacher keeps for a number of a matrix; `float32` keeps the student's own dtype."""
_UNLIMITED_BYTES = 1 << 52


class TeachersTooLargeError(ConfigError):
    """Teachers do not fit beside the student."""


def teacher_bytes(part: ModelPart, precision: Precision) -> int:
    """What one teacher takes on this rank. Tied weights count once."""
    tensors = {tensor.data_ptr(): tensor for tensor in part.state(keep_vars=True).values()}.values()
    return sum(
        each.numel() * min(each.itemsize, _MATRIX_BYTES[precision]) if each.ndim > 1 else each.nbytes
        for each in tensors
    )


def require_device_memory(
    part: ModelPart, precision: Precision, num_teachers: int, *, averages: bool = False, halves: bool = False
) -> None:
    """Raise ConfigError if so many teachers cannot fit beside the student. A site that `averages` cannot lower their
    precision. If it `halves` what autocast may cast, that is taken to succeed. A model on several devices is not judged."""
    if num_teachers and (spare := free_memory_beside(part)) is not None:
        saved = saved_bytes(autocast_matrices(part).values()) if halves else 0
        needed = num_teachers * (teacher_bytes(part, precision) - saved)
        require_free_memory(part, needed, spare, averages=averages)


def require_free_memory(
    part: ModelPart, needed_bytes: int, spare: int | None, *, averages: bool = False
) -> None:
    """Raise ConfigError if teachers need more than is `free_memory_beside` the student."""
    if spare is not None and needed_bytes > spare:
        first = (
            "choose a topology with fewer neighbours"
            if averages
            else "lower codistillation.teacher_precision"
        )
        raise TeachersTooLargeError(
            f"teachers need {needed_bytes / 1e9:.3g} GB on {device_of(part.module)}, which has {spare / 1e9:.3g} GB beside "
            f"the training: {first}, shard the model over more GPUs, or train adapters"
        )


def free_memory_beside(part: ModelPart) -> int | None:
    """The bytes that its training leaves of its GPU; None if it has none, or several."""
    devices = {parameter.device for parameter in part.module.parameters()}
    return spare_bytes(*devices) if len(devices) == 1 else None


def has_free_memory(part: ModelPart, num_bytes: int) -> bool:
    """Whether so many more bytes may fit beside the training of `part`, so that the next step does not lack them."""
    return (spare := free_memory_beside(part)) is None or num_bytes <= spare


class HalfPrecisionBudget:
    """Keeps half-precision teachers within the GPU memory that the `student` leaves free, when some of their matrices
    have to be upcast. All `ranks` create it together, before any teacher, and reach the same decisions."""

    def __init__(self, student: ModelPart, ranks: Ranks, *, halves: bool) -> None:
        self._student, self._spare_bytes = student, _UNLIMITED_BYTES
        if halves:
            spare = free_memory_beside(student)
            self._spare_bytes = ranks.min_max(_UNLIMITED_BYTES if spare is None else spare)[0]
        self._halves: dict[str, HalfPrecisionWeights] = {}
        self._wide_bytes = 0
        self._claimed_bytes: dict[str, int] = {}
        """By teacher: what the checkpoint that has last been accepted will add once it is loaded."""

    def halve(self, name: str, part: ModelPart) -> HalfPrecisionWeights:
        """Halve the new teacher with this `part`, and count it."""
        halves = self._halves[name] = HalfPrecisionWeights(part)
        self._wide_bytes += teacher_bytes(part, "float32") + halves.saved_bytes()
        return halves

    @property
    def _needed_bytes(self) -> int:
        """By the teachers at rest."""
        return self._wide_bytes - sum(each.saved_bytes() for each in self._halves.values())

    def claim(self, name: str, tensors: Mapping[str, Tensor]) -> None:
        """For a checkpoint of this teacher, until `release`. Raises NoRoomError if its matrices are too wide to fit."""
        self.release(name)
        halves = self._halves.get(name)
        if halves is not None and (more_bytes := halves.saved_bytes(but=halves.fitting(tensors))):
            if self._needed_bytes + sum(self._claimed_bytes.values()) + more_bytes > self._spare_bytes:
                raise NoRoomError(
                    f"its matrices in float32 take {more_bytes / 1e9:.3g} GB more, for which "
                    f"{device_of(self._student.module)} has no room: let that site send them in 16 bits, or lower "
                    "codistillation.teacher_precision here"
                )
            self._claimed_bytes[name] = more_bytes

    def release(self, name: str) -> None:
        """The checkpoint has been loaded, or another has taken its place."""
        self._claimed_bytes.pop(name, None)

    def keep_only(self, teachers: Collection[HalfPrecisionWeights], names: Collection[str]) -> None:
        """Widen all other matrices of these `teachers` for good. Raises TeachersTooLargeError if they do not fit."""
        if more_bytes := sum(each.saved_bytes(but=names) for each in teachers):
            require_free_memory(self._student, self._needed_bytes + more_bytes, self._spare_bytes)
        for each in teachers:
            each.keep_only(names)
