"""Detects whether the student has seen its training batches before, by counting how often its first examples recur."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.forward import all_tensors
from p2pcodistill.core.models.subclasses import strip_metadata

_NUM_MARKED = 64
_WINDOW_TOKENS = 16
"""Text is hashed in windows of this many tokens, because it may be split at other positions in the next epoch."""
_MIXER = 0x5851F42D4C957F2D
_BULK_NUMBERS = 1 << 13
"""Small batches are counted together, because counting each would slow down the steps of a small model."""


def tensors_in(inputs: Any) -> list[Tensor]:
    """Return the non-empty tensors among a batch's inputs that have at least one axis."""
    return [strip_metadata(tensor) for tensor in all_tensors(inputs) if tensor.ndim and tensor.numel()]


class RepeatDetector:
    """Keeps fingerprints of a site's first examples, and counts them in later batches without synchronising with a
    device."""

    def __init__(self, ranks: Ranks | None = None) -> None:
        self._ranks = ranks or Ranks()
        self._num_shared = 0
        self._marks = torch.zeros(0, dtype=torch.int64, device="cpu")
        self._counts = self._marks.clone()
        self._uncounted: list[Tensor] = []
        self.reported_passes: float | None = None
        """The number of completed epochs, if the training loop reports it. It is set on all ranks, or on none."""

    def add(self, inputs: Any) -> None:
        """Count a training batch."""
        if self.reported_passes is not None or (rows_BN := _rows_of(inputs)) is None:
            return
        if self._uncounted and not _are_alike(rows_BN, self._uncounted[0]):
            self._count()
        self._uncounted.append(rows_BN)
        if self._marks.numel() < _NUM_MARKED or len(self._uncounted) * rows_BN.numel() >= _BULK_NUMBERS:
            self._count()

    def _count(self) -> None:
        if not self._uncounted:
            return
        prints_BW = _fingerprints(torch.cat(self._uncounted))
        self._uncounted = []
        self._marks = self._marks.to(prints_BW.device, non_blocking=True)
        is_back = (prints_BW.flatten() == self._marks[:, None]).any(1)
        self._counts = self._counts.to(prints_BW.device, non_blocking=True) + is_back
        if num_missing := _NUM_MARKED - len(self._marks):
            new = prints_BW[:num_missing].amax(1)
            self._marks = torch.cat([self._marks, new])
            self._counts = torch.cat([self._counts, torch.zeros_like(new)])

    def share_marks(self) -> None:
        """Agree among the ranks on the tracked fingerprints (*marks*), since an example may recur on any rank. Each rank
        contributes some. All ranks have to call this, from early in training on."""
        ranks = self._ranks
        if ranks.world_size == 1 or self._num_shared == _NUM_MARKED:
            return
        self._count()
        self._num_shared, _ = ranks.min_max(len(self._marks))
        if not self._num_shared:
            return
        own = self._marks[: self._num_shared].cpu()
        shared = torch.zeros_like(own)
        shared[ranks.rank :: ranks.world_size] = own[ranks.rank :: ranks.world_size]
        ranks.all_reduce(shared)
        self._marks = shared.to(self._marks.device)
        self._counts = self._counts[: self._num_shared] * (own == shared).to(self._counts.device)

    def are_fresh(self) -> bool:
        """On every rank: whether batches are known to be mostly new to the student."""
        if self.reported_passes is not None:
            return self._ranks.min_max(self.reported_passes >= 1)[1] == 0
        self._count()
        self.share_marks()
        if not self._ranks.min_max(len(self._marks))[0]:
            return False
        # Each rank stores the counts of all ranks, because the state of any one rank may be the one that is saved.
        counts = self._counts.cpu().clamp_max(1)
        self._ranks.all_reduce(counts)
        self._counts = counts.to(self._counts.device)  # now, so that no later step waits for the copy
        return int(counts.count_nonzero()) < 0.6 * len(self._marks)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data."""
        self._count()
        return {"marks": self._marks.tolist(), "counts": self._counts.tolist()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self._uncounted = []
        self._num_shared = 0
        self._marks = torch.tensor(state["marks"], dtype=torch.int64, device="cpu")
        self._counts = torch.tensor(state["counts"], dtype=torch.int64, device="cpu")


def _rows_of(inputs: Any) -> Tensor | None:
    """Return a copy of the largest input tensor if it is a matrix of tokens or tabular features, and otherwise None.
    Images and similar inputs are usually augmented, so their repeats would not be recognised."""
    tensors = [each for each in tensors_in(inputs) if type(each) is Tensor and each.layout == torch.strided]
    largest = max(tensors, key=torch.numel, default=None)
    if largest is None or largest.ndim != 2 or largest.is_complex():
        return None
    if largest.is_floating_point():
        return largest.detach().to(torch.float32, copy=True)
    # Tokens may come with masks and positions.
    alike = [each for each in tensors if (each.shape, each.device) == (largest.shape, largest.device)]
    return sum((each.long() for each in alike[1:]), alike[0].to(torch.int64, copy=True))


def _are_alike(first: Tensor, second: Tensor) -> bool:
    return (first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device)


def _fingerprints(rows_BN: Tensor) -> Tensor:
    """Hash each row: once for floating-point features, and once for each window of tokens."""
    if rows_BN.is_floating_point():
        windows = rows_BN.view(torch.int32).long()[:, None]
    else:
        windows = rows_BN.unfold(1, min(_WINDOW_TOKENS, rows_BN.shape[1]), 1)
    return (windows * windows.new_full(windows.shape[-1:], _MIXER).cumprod(0)).sum(-1)
