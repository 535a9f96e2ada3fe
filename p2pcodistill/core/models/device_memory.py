"""Whether copies of a model fit on its device, as far as that can be told beforehand."""

from __future__ import annotations

import torch

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import Precision
from p2pcodistill.errors import ConfigError

_MATRIX_BYTES = {"float32": 8, "float16": 2, "bfloat16": 2, "int8": 1}
"""The most that a teacher keeps for a number of a matrix; `float32` keeps the student's own dtype."""
_FRAGMENTED_SHARE = 0.1
"""What a step is taken to need beyond its tensors, because the free blocks of PyTorch's cache do not all fit."""
_NOTING_INTERVAL_STEPS = 7
"""Out of step with the usual intervals of logging, at which training loops reset PyTorch's peaks."""
_step_bytes: dict[torch.device, int] = {}
"""The most that an update has taken on each GPU beyond what lasts; 0 if the script had always reset the peak."""


def teacher_bytes(part: ModelPart, precision: Precision) -> int:
    """What one teacher takes on this rank. Tied weights count once."""
    tensors = {tensor.data_ptr(): tensor for tensor in part.state(keep_vars=True).values()}.values()
    return sum(
        each.numel() * min(each.itemsize, _MATRIX_BYTES[precision]) if each.ndim > 1 else each.nbytes
        for each in tensors
    )


def note_update(device: torch.device, step: int) -> None:
    """Right after an update, before anything else takes memory: remember what it has needed."""
    if (step <= 2 or step % _NOTING_INTERVAL_STEPS == 0) and _is_gpu(device):
        _step_bytes[device] = max(_step_bytes.get(device, 0), _past_peak_bytes(device))


def _past_peak_bytes(device: torch.device) -> int:
    """How far the peak is above the present; 0 if no pass seems to have run since it was reset."""
    peak_bytes, held_bytes = torch.cuda.max_memory_allocated(device), torch.cuda.memory_allocated(device)
    return peak_bytes - held_bytes if peak_bytes > 1.01 * held_bytes else 0


def _is_gpu(device: torch.device) -> bool:
    return device.type == "cuda" and torch.cuda.is_available()


def spare_bytes(device: torch.device) -> int | None:
    """What is left of a GPU while this process needs as much there as it has so far; None for any other device.

    The driver's figure counts CUDA's context, NCCL and other processes, but also PyTorch's cache, which batches of changing
    shapes blow up far beyond what a step needs. All of that cache is only kept for the steps if their peak is not known.
    """
    if not _is_gpu(device):
        return None
    free_bytes, _ = torch.cuda.mem_get_info(device)
    kept_bytes = reserved_bytes = torch.cuda.memory_reserved(device)
    step_bytes = _step_bytes[device] if device in _step_bytes else _past_peak_bytes(device)
    peak_bytes = max(
        torch.cuda.memory_allocated(device) + step_bytes, torch.cuda.max_memory_allocated(device)
    )
    if step_bytes:
        kept_bytes = min(reserved_bytes, round((1 + _FRAGMENTED_SHARE) * peak_bytes))
    return max(0, free_bytes + reserved_bytes - max(peak_bytes, kept_bytes))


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
