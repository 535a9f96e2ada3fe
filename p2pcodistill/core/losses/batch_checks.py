"""Decides whether a teacher's predictions are usable on one batch, and masks them out if not. These are tensor
operations, which do not synchronise with the device.

What counts as finite depends on the loss. For distributions, only the largest logit and the others' distance below it
matter, so masked classes may be arbitrarily low. Regression outputs must not be too far from the student's.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

MAX_LOGIT = 1e12
"""A position whose largest logit is beyond this counts as not finite, because a small temperature might make it overflow."""
MAX_DISTANCE = 1e12
"""So does a batch of numbers that are further from the student's than this (by the norm), because the square might
overflow."""
STEP_MARGINS = 2.0
"""A single batch is noisy. On it, a teacher's loss may exceed the student's by so many margins."""
_MAX_LOSS = 1e6


@dataclass(frozen=True, slots=True)
class GatedPrediction:
    """One teacher's predictions for a batch, and whether they may be used on this batch (a bool tensor on the device).

    `given` makes a finite target, unless there are `tops` (the largest logit of each position): a compiled loss then
    masks invalid positions itself, and needs no copy.
    """

    given: Tensor
    is_sound: Tensor
    tops: Tensor | None = None

    @property
    def logits(self) -> Tensor:
        """Logits that make a finite target."""
        return self.given if self.tops is None else self.given.where(are_finite_maxima(self.tops).all(), 0.0)


def are_finite_classes(logits_C: Tensor) -> Tensor:
    """Whether these logits make a finite target and a finite loss; a bool scalar."""
    return are_finite_maxima(logits_C.amax(-1)).all()


def are_finite_maxima(tops: Tensor) -> Tensor:
    """The same for each position, given its largest logit. NaN fails the comparison."""
    return tops.float().abs() <= MAX_LOGIT  # in fp16, MAX_LOGIT would be infinite


def are_finite_numbers(numbers: Tensor, student_numbers: Tensor) -> Tensor:
    """The same for predictions that are compared by their squared error."""
    distance: Tensor = torch.linalg.vector_norm(numbers.float() - student_numbers.detach().float())
    return distance <= MAX_DISTANCE


def compare_losses(
    loss: Tensor, student_loss: Tensor, is_finite: Tensor, num_predictions: Tensor, margin: float
) -> tuple[Tensor, list[Tensor]]:
    """Whether a teacher with this loss is sound on a batch, and the batch's `gate_stats.GateCounts`. All tensors are
    scalars."""
    losses = torch.stack([loss, student_loss])
    has_loss, has_student_loss = (losses.abs() < torch.inf).unbind()
    # If the student's own loss is not finite, nobody can be compared with it.
    is_broken = ~is_finite | (has_student_loss & ~has_loss)
    is_measured = has_student_loss & ~is_broken
    loss, student_loss = losses.where(is_measured, 0.0).clamp_(-_MAX_LOSS, _MAX_LOSS).unbind()
    is_left_out = loss > student_loss + margin
    # A batch without any labels tells nothing about a teacher whose predictions are finite.
    has_run, num_measured = is_measured | is_broken, is_measured * num_predictions
    counts = [has_run, is_broken, is_measured, num_measured, loss, student_loss]
    return ~(is_broken | is_left_out), counts


def mask_invalid_teachers(
    weights: Sequence[float], is_sound: Sequence[Tensor]
) -> tuple[Sequence[float | Tensor], Tensor]:
    """Set the weights of unsound teachers to 0 and scale up the others to add up to 1. The second value is whether any
    weight is left; the loss has to be multiplied by it, as a lone teacher keeps its weight.

    Everything stays on the device, with weights in float32. If all teachers are sound, the weights do not change by a bit.
    """
    if len(weights) == 1:
        return weights, is_sound[0]
    soundness_N = torch.stack(list(is_sound))
    # float32 might not be able to represent a sum of tiny weights, so all are first divided by the largest.
    wide = (
        torch.float32 if soundness_N.device.type == "mps" else torch.float64
    )  # Apple's GPUs have no float64
    kept_N = torch.stack(
        [sound * weight for sound, weight in zip(soundness_N.to(wide), weights, strict=True)]
    )
    most = kept_N.amax()
    is_any = most > 0
    relative_N = kept_N / most.where(is_any, 1.0)
    shares_N = relative_N / relative_N.sum().clamp_min(1.0)
    return kept_N.where(soundness_N.all(), shares_N).float().unbind(), is_any
