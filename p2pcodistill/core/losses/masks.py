"""Detects the classes that a training loop has masked in its logits, and its padding positions. Nothing here synchronises
with the device."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.core.losses.outputs import OutputSpec

MASKED_LOGIT = -1e3
"""Loops mask a class by anything from this down to minus infinity."""
_LOWEST_COPIED = -1e11
"""A position whose classes are all masked must not look like that of a ruined teacher (see `batch_checks`)."""


def are_masked(logits: Tensor) -> Tensor:
    """Which of these logits stand for an impossible class."""
    return logits <= MASKED_LOGIT


def masked_like(own: Tensor, theirs: Tensor) -> Tensor:
    """`theirs`, without the classes that are masked in the student's `own` logits."""
    masked = own.where(are_masked(own), theirs)
    return masked.clamp_min_(max(_LOWEST_COPIED, torch.finfo(masked.dtype).min))


def zero_outside(mask: Tensor | None, logits: Tensor) -> Tensor:
    """The logits, set to 0 outside of a `spread` mask, so that nothing there, not even NaN, affects a gradient."""
    return logits if mask is None else logits.masked_fill(~mask, 0.0)


def without_padding(outputs: OutputSpec, logits: Tensor, targets: Any) -> Tensor | None:
    """A `spread` mask of the targets that are not -100, or of all if there is no other; None if they do not show the
    padding."""
    if (
        not (isinstance(targets, Tensor) and targets.is_signed() and targets.ndim)
        or outputs.kind == "numbers"
    ):
        return None
    shape = outputs.positions(logits) if outputs.are_classes else logits.shape
    is_flat = targets.shape == (shape.numel(),)  # as for the cross-entropy
    if not is_flat and [size for size in targets.shape if size != 1] != [size for size in shape if size != 1]:
        return None
    is_padding = (targets == IGNORED_CLASS).to(logits.device, non_blocking=targets.is_cpu).reshape(shape)
    return outputs.spread(~is_padding | is_padding.all(), logits)
