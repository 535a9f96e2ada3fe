"""Corrects label shift for a classifier that trains on some classes, and is validated on all.

Without it, a teacher that has only learnt its own site's class frequencies would get a high distillation weight, and keep
the student from learning anything else. So this site's class frequencies are removed from the logits (logit adjustment,
Menon et al. 2021).

Axes of tensors: B examples of a batch, C classes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.losses.criterion import are_classes

_MAX_RARITY = 10.0
_BULK_BATCHES = 16
"""The targets of this many batches are counted together, because counting each would slow down a small model's steps."""


class LabelShift:
    """Counts the classes in this rank's training batches, without synchronising with the device."""

    def __init__(self) -> None:
        self._counts_C = torch.zeros(0, dtype=torch.int64, device="cpu")
        self._uncounted: list[Tensor] = []

    def add(self, logits: Tensor, targets: Any) -> None:
        """Count the targets of a batch, if it has one class index for each example, and more than two classes."""
        if type(logits) is Tensor and logits.ndim == 2 and logits.shape[1] > 2 and _are_indices(targets):
            if self._counts_C.numel() != logits.shape[1]:
                self.load(targets.new_zeros(logits.shape[1]))
            if self._uncounted and (
                len(self._uncounted) == _BULK_BATCHES or self._uncounted[0].device != targets.device
            ):
                self.counts()
            self._uncounted.append(targets.clone())

    def counts(self) -> Tensor:
        """Return the number of training examples of each class so far."""
        if self._uncounted:
            targets_B = torch.cat(self._uncounted)
            is_given_B = are_classes(targets_B, self._counts_C).long()
            self.load(self._counts_C.to(targets_B.device).index_add(0, targets_B * is_given_B, is_given_B))
        return self._counts_C

    def load(self, counts_C: Tensor) -> None:
        """Replace the counts with `counts_C`."""
        self._counts_C, self._uncounted = counts_C, []

    def correction(self, validation_targets: Iterable[Any]) -> Tensor | None:
        """Return the logit adjustment, which is added to all logits. It is None unless the site's class frequencies fit
        these validation targets worse than uniform frequencies do."""
        counts_C = self.counts().cpu() + 1.0
        shift_C = -(counts_C / counts_C.mean()).clamp_min(1 / _MAX_RARITY).log()
        classes = (each.cpu() for each in validation_targets if _are_indices(each))
        return (
            shift_C if sum(shift_C[each[are_classes(each, shift_C)]].sum() for each in classes) > 0 else None
        )


def _are_indices(targets: Any) -> bool:
    return type(targets) is Tensor and targets.ndim == 1 and targets.dtype == torch.int64
