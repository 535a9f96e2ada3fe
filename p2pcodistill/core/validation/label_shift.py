"""For a classifier that trains on some classes, and is validated on all.

There, a teacher that has only learnt which classes are frequent at its own site would earn a high weight, and keep the
student from learning anything else. So the site's frequencies are taken out of the logits (Menon et al. 2021).

Axes of tensors: B rows of a batch, C classes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.losses.criterion import are_classes

_MAX_RARITY = 10.0


class LabelShift:
    """Counts the classes in this rank's training batches, without waiting for the device."""

    def __init__(self) -> None:
        self.counts_C = torch.zeros(0, dtype=torch.int64, device="cpu")

    def add(self, logits: Tensor, targets: Any) -> None:
        """Count a batch, if it has one of more than two classes for each row."""
        if type(logits) is Tensor and logits.ndim == 2 and logits.shape[1] > 2 and _are_indices(targets):
            if len(self.counts_C) != logits.shape[1]:
                self.counts_C = targets.new_zeros(logits.shape[1])
            is_given_B = are_classes(targets, logits).long()
            self.counts_C = self.counts_C.to(targets.device).index_add(0, targets * is_given_B, is_given_B)

    def correction(self, validation_targets: Iterable[Any]) -> Tensor | None:
        """What to add to all logits; None unless the site's frequencies predict these targets worse than equal ones."""
        counts_C = self.counts_C.cpu() + 1.0
        shift_C = -(counts_C / counts_C.mean()).clamp_min(1 / _MAX_RARITY).log()
        classes = (each.cpu() for each in validation_targets if _are_indices(each))
        return (
            shift_C if sum(shift_C[each[are_classes(each, shift_C)]].sum() for each in classes) > 0 else None
        )


def _are_indices(targets: Any) -> bool:
    return type(targets) is Tensor and targets.ndim == 1 and targets.dtype == torch.int64
