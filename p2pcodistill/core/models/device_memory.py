"""Whether copies of a model fit on its device, as far as that can be told beforehand."""

from __future__ import annotations

from p2pcodistill.core.distributed.gpu_memory import spare_bytes
from p2pcodistill.core.models.copying import device_of
from p2pcodistill.core.models.halving import may_be_halved, saved_bytes
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import Precision
from p2pcodistill.errors import ConfigError

_MATRIX_BYTES = {"float32": 8, "float16": 2, "bfloat16": 2, "int8": 1}
"""The most that a teacher keeps for a number of a matrix; `float32` keeps the student's own dtype."""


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
    if num_teachers and (spare := spare_beside(part)) is not None:
        saved = saved_bytes(may_be_halved(part).values()) if halves else 0
        needed = num_teachers * (teacher_bytes(part, precision) - saved)
        require_room(part, needed, spare, averages=averages)


def require_room(part: ModelPart, needed_bytes: int, spare: int | None, *, averages: bool = False) -> None:
    """Raise ConfigError if teachers need more than is `spare_beside` the student."""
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


def spare_beside(part: ModelPart) -> int | None:
    """The bytes that its training leaves of its GPU; None if it has none, or several."""
    devices = {parameter.device for parameter in part.module.parameters()}
    return spare_bytes(*devices) if len(devices) == 1 else None


def has_room(part: ModelPart, num_bytes: int) -> bool:
    """Whether so many more bytes may fit beside the training of `part`, so that the next step does not lack them."""
    return (spare := spare_beside(part)) is None or num_bytes <= spare
