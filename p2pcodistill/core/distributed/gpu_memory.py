"""How much of a GPU's memory the training leaves spare."""

from __future__ import annotations

import torch

_FRAGMENTED_SHARE = 0.1
"""What a step is taken to need beyond its tensors, because the free blocks of PyTorch's cache do not all fit."""
_NOTING_INTERVAL_STEPS = 7
"""Out of step with the usual intervals of logging, at which training loops reset PyTorch's peaks."""
_step_bytes: dict[torch.device, int] = {}
"""The most that an update has taken on each GPU beyond what lasts; 0 if the script had always reset the peak."""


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
    The script may also have limited that cache, with `set_per_process_memory_fraction`.
    """
    if not _is_gpu(device):
        return None
    free_bytes, total_bytes = torch.cuda.mem_get_info(device)
    kept_bytes = reserved_bytes = torch.cuda.memory_reserved(device)
    step_bytes = _step_bytes[device] if device in _step_bytes else _past_peak_bytes(device)
    peak_bytes = max(
        torch.cuda.memory_allocated(device) + step_bytes, torch.cuda.max_memory_allocated(device)
    )
    if step_bytes:
        kept_bytes = min(reserved_bytes, round((1 + _FRAGMENTED_SHARE) * peak_bytes))
    allowed_bytes = int(torch.cuda.get_per_process_memory_fraction(device) * total_bytes)
    return max(0, min(free_bytes + reserved_bytes, allowed_bytes) - max(peak_bytes, kept_bytes))
