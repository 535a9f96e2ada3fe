"""Measures how much GPU memory training leaves free, and how much of that a side CUDA stream may allocate."""

from __future__ import annotations

import torch

from p2pcodistill.core.distributed.devices import on_stream

_FRAGMENTED_SHARE = 0.1
"""What a step is taken to need beyond its tensors, because the free blocks of PyTorch's cache do not all fit."""
_NOTING_INTERVAL_STEPS = 7
"""Out of step with the usual intervals of logging, at which training loops reset PyTorch's peaks."""
_SIDE_SHARE = 0.5
"""A side stream takes at most so much of what is left."""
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
    kept_bytes = reserved_bytes = torch.cuda.memory_reserved(device)
    step_bytes = _step_bytes[device] if device in _step_bytes else _past_peak_bytes(device)
    peak_bytes = max(
        torch.cuda.memory_allocated(device) + step_bytes, torch.cuda.max_memory_allocated(device)
    )
    if step_bytes:
        kept_bytes = min(reserved_bytes, round((1 + _FRAGMENTED_SHARE) * peak_bytes))
    return max(0, _unreserved_bytes(device) + reserved_bytes - max(peak_bytes, kept_bytes))


def _unreserved_bytes(device: torch.device) -> int:
    """By how much PyTorch's cache can grow."""
    free_bytes, total_bytes = torch.cuda.mem_get_info(device)
    allowed_bytes = int(torch.cuda.get_per_process_memory_fraction(device) * total_bytes)
    return min(free_bytes, allowed_bytes - torch.cuda.memory_reserved(device))


class SidePool:
    """The part of PyTorch's caching allocator that belongs to a side `stream`.

    A stream cannot use the idle blocks of another. If the driver has no memory left for it, PyTorch empties the whole
    cache, and synchronises the device to do so. That stalls training, and deadlocks a rank whose collective waits for the
    side stream. So the stream only allocates what the driver still has free. Training reclaims that memory by emptying
    the cache if it needs to.
    """

    def __init__(self, stream: torch.cuda.Stream) -> None:
        self._stream = stream
        self._num_bytes = self._num_frees = 0

    def claim(self, num_bytes: int) -> bool:
        """Whether the stream has so many bytes from now on."""
        device = self._stream.device
        if not _is_gpu(device):
            return True
        if (
            num_frees := torch.cuda.memory_stats_as_nested_dict(device).get("num_device_free", 0)
        ) != self._num_frees:
            self._num_bytes, self._num_frees = 0, num_frees
        if num_bytes <= self._num_bytes:
            return True
        if num_bytes > _SIDE_SHARE * min(spare_bytes(device) or 0, _unreserved_bytes(device)):
            return False
        try:
            with on_stream(self._stream):
                torch.empty(num_bytes, dtype=torch.uint8, device=device)  # it stays in the cache
        except torch.OutOfMemoryError:  # another process was faster
            return False
        self._num_bytes = num_bytes
        return True
