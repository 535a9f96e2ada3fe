"""Saves the script's logits for the backward pass without a copy, unless its loop turns out to overwrite them in place.

A fused loss kernel may write its gradient over them, which autograd does not detect. Nothing here synchronises with the
device, so the few batches until the overwrite is detected get no distillation gradient.
"""

from __future__ import annotations

import torch
from torch import Tensor

from p2pcodistill.core.distributed.devices import has_arrived, record_event


class _Loop:
    """What has been seen of this process's training loop."""

    def __init__(self) -> None:
        self._overwrites = False
        self._arriving: tuple[Tensor, torch.cuda.Event] | None = None

    @property
    def overwrites(self) -> bool:
        if self._arriving is not None and has_arrived(self._arriving[1]):
            self._overwrites, self._arriving = self._overwrites or bool(self._arriving[0]), None
        return self._overwrites

    def note(self, has_overwritten: Tensor) -> None:
        if not has_overwritten.is_cuda:
            self._overwrites |= bool(has_overwritten)
        elif self._arriving is None:
            on_host = has_overwritten.to("cpu", non_blocking=True)
            self._arriving = on_host, record_event(torch.cuda.current_stream(has_overwritten.device))


_loop = _Loop()


class InPlaceWriteDetector:
    """Detects whether the logits of one batch have been overwritten. It does not keep their memory alive."""

    def __init__(self, logits_PC: Tensor) -> None:
        self._sample = _sample_of(logits_PC).clone()
        self._counter, self._num_writes = logits_PC.detach(), logits_PC._version
        self._counter.data = logits_PC.new_empty(0)

    def is_intact(self, kept_PC: Tensor) -> Tensor:
        """A bool scalar."""
        has_changed = ((_sample_of(kept_PC) != self._sample) & ~self._sample.isnan()).any()
        has_changed |= self._counter._version != self._num_writes
        _loop.note(has_changed)
        return ~has_changed


def save_logits(logits_PC: Tensor) -> tuple[Tensor, InPlaceWriteDetector]:
    """What to save for the backward pass. It counts no writes, for which autograd would end the training."""
    logits_PC = logits_PC.clone() if _loop.overwrites else logits_PC
    return logits_PC.data, InPlaceWriteDetector(logits_PC)


def _sample_of(logits_PC: Tensor) -> Tensor:
    """The first and the last class."""
    return logits_PC[:, :: logits_PC.shape[1] - 1]
