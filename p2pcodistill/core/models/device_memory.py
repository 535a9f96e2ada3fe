"""Whether copies of a model fit on its device, as far as that can be told beforehand."""

from __future__ import annotations

from p2pcodistill.core.distributed.gpu_memory import spare_bytes
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import Precision
from p2pcodistill.errors import ConfigError

_MATRIX_BYTES = {"float32": 8, "float16": 2, "bfloat16": 2, "int8": 1}
"""The most that a teacher keeps for a number of a matrix; `float32` keeps the student's own dtype."""


def teacher_bytes(part: ModelPart, precision: Precision) -> int:
    """What one teacher takes on this rank. Tied weights count once."""
    tensors = {tensor.data_ptr(): tensor for tensor in part.state(keep_vars=True).values()}.values()
    return sum(
        each.numel() * min(each.itemsize, _MATRIX_BYTES[precision]) if each.ndim > 1 else each.nbytes
        for each in tensors
    )


def require_device_memory(
    part: ModelPart, precision: Precision, num_teachers: int, *, averages: bool = False
) -> None:
    """Raise ConfigError if so many teachers cannot fit beside the student. A site that `averages` cannot lower their
    precision. A model on several devices is not judged."""
    devices = {parameter.device for parameter in part.module.parameters()}
    if len(devices) != 1 or not num_teachers or (spare := spare_bytes(*devices)) is None:
        return
    if (needed := num_teachers * teacher_bytes(part, precision)) > spare:
        first = (
            "choose a topology with fewer neighbours"
            if averages
            else "lower codistillation.teacher_precision"
        )
        raise ConfigError(
            f"teachers need {needed / 1e9:.3g} GB on {devices.pop()}, which has {spare / 1e9:.3g} GB beside the training: "
            f"{first}, shard the model over more GPUs, or train adapters"
        )


def has_room(part: ModelPart, num_bytes: int) -> bool:
    """Whether so many more bytes may fit beside the training of `part`, so that the next step does not lack them."""
    devices = {parameter.device for parameter in part.module.parameters()}
    return len(devices) != 1 or (spare := spare_bytes(*devices)) is None or num_bytes <= spare
