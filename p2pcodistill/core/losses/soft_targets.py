"""The cross-entropy with soft targets at each position, and its gradient, as pure functions of tensors.

Axes of tensors: P positions, C classes, N teachers.

A softmax is kept unnormalised, as *odds*: its probabilities times any number for each position. Given the `tops`, the
largest logit of each position, the odds are `exp(logits - top)`. Compiled, the loss then takes a single pass over the
logits, and so does the gradient. Without tops, the odds come from PyTorch's own kernel for the softmax.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

from p2pcodistill.core.losses.batch_checks import are_finite_maxima

Aggregation = Literal["mean-probabilities", "mean-logits", "mean-losses"]
Weight: TypeAlias = float | Tensor
"""A number, or a scalar tensor on the logits' device."""

_LOWEST_LOGIT = -1e30
"""A class with this logit or less has no probability next to any class above it."""


class SoftTargetSpec(NamedTuple):
    """The settings of the soft-target loss."""

    aggregation: Aggregation
    temperature: float
    minus_entropy: bool


class TeacherLogits(NamedTuple):
    """The teachers' logits and their shares of the target. With `tops_NP1`, positions that are not finite count as if all
    their logits were 0."""

    logits_NPC: Sequence[Tensor]
    weights_N: Sequence[Weight]
    tops_NP1: Sequence[Tensor] | None = None


def loss_and_negative_gradient(
    own_PC: Tensor, teachers: TeacherLogits, rule: SoftTargetSpec, counts_P1: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Without tops: the sum of the losses at the positions that count, and minus its gradient at the scaled logits."""
    target_PC, entropy_P1 = _target(teachers, rule)
    if counts_P1 is not None:
        target_PC *= counts_P1  # loss and gradient are linear in it
    scores_PC = _scores(own_PC, None, rule).log_softmax(-1)
    if entropy_P1 is None:
        loss = -torch.dot(target_PC.flatten(), scores_PC.flatten())
    else:  # by position, because a small difference of two long sums would be imprecise
        entropy_P1 = entropy_P1 if counts_P1 is None else entropy_P1 * counts_P1
        loss = -_sum(target_PC * scores_PC).add_(entropy_P1).sum()
    return loss, torch._log_softmax_backward_data(target_PC, scores_PC, -1, scores_PC.dtype)


def losses_and_totals(
    own_PC: Tensor, top_P1: Tensor, teachers: TeacherLogits, rule: SoftTargetSpec
) -> tuple[Tensor, ...]:
    """At each position: the loss, the total of the target's odds over that of the student's, and the target's total."""
    target_PC, entropy_P1 = _target(teachers, rule)
    totals_P1, scores_PC = _total(target_PC), _scores(own_PC, top_P1, rule)
    losses_P1 = -_sum(target_PC * scores_PC) / totals_P1
    if entropy_P1 is not None:
        losses_P1 -= entropy_P1
    own_P1 = _sum(scores_PC.exp_())
    return losses_P1 + own_P1.log(), totals_P1 / own_P1, totals_P1


def _pull(odds_PC: Tensor, ratios_P1: Tensor, target_PC: Tensor) -> Tensor:
    """Minus the gradient of each position's loss at the scaled logits, times the target's total. It takes the place of the
    student's odds."""
    return odds_PC.mul_(-ratios_P1).add_(target_PC)


def write_negative_gradient(
    own_PC: Tensor,
    top_P1: Tensor,
    teachers: TeacherLogits,
    rule: SoftTargetSpec,
    ratios_P1: Tensor,
    factors_P1: Tensor,
    into_PC: Tensor,
) -> tuple[Tensor, ...]:
    """The `_pull` times these factors, from odds that are computed again."""
    odds_PC = _scores(own_PC, top_P1, rule).clamp_max(0).exp()  # finite even if the logits were overwritten
    target_PC, _ = _target(teachers, rule)
    into_PC.copy_(_pull(odds_PC, ratios_P1, target_PC) * factors_P1)
    return ()


def _sum(values_PC: Tensor) -> Tensor:
    return values_PC.sum(-1, keepdim=True)


def _total(target_PC: Tensor) -> Tensor:
    """It is about 1 or more, unless all teachers are unsound and so have a weight of 0."""
    return _sum(target_PC).clamp_min_(0.5)


def _scaled(logits: Tensor, rule: SoftTargetSpec) -> Tensor:
    """Divided by the temperature. May return the `logits` themselves."""
    logits = logits.float()
    return logits if rule.temperature == 1 else logits / rule.temperature


def _scores(own_PC: Tensor, top_P1: Tensor | None, rule: SoftTargetSpec) -> Tensor:
    """The student's scaled logits, less their top if that is known.

    Masked classes may have a logit of minus infinity, which would become NaN with a probability of 0."""
    # A tensor, not a number: so the comparison also changes the dtype, in the same pass.
    lowest = own_PC.new_full((1,), _LOWEST_LOGIT, dtype=torch.float32)
    scores_PC = torch.maximum(own_PC, lowest)
    return _scaled(scores_PC if top_P1 is None else scores_PC - torch.maximum(top_P1, lowest), rule)


def _target(teachers: TeacherLogits, rule: SoftTargetSpec) -> tuple[Tensor, Tensor | None]:
    """The odds that the student should predict, and the entropy to subtract from its loss, if any."""
    logits_NPC, weights_N, tops_NP1 = teachers
    if tops_NP1 is not None:
        logits_NPC = [
            (each_PC.float() - top_P1).where(are_finite_maxima(top_P1), 0.0)
            for each_PC, top_P1 in zip(logits_NPC, tops_NP1, strict=True)
        ]
        if len(logits_NPC) == 1 and not rule.minus_entropy:
            return _scaled(logits_NPC[0], rule).exp(), None
    if rule.aggregation == "mean-logits" and len(logits_NPC) > 1:
        # Masked classes may have a logit of minus infinity, which would become NaN with a weight of 0.
        lowest_N = [_scaled(each_PC, rule).clamp_min(_LOWEST_LOGIT) for each_PC in logits_NPC]
        targets_NPC = [weighted_sum(lowest_N, weights_N).softmax(-1)]
    else:
        targets_NPC = [_scaled(each_PC, rule).softmax(-1) for each_PC in logits_NPC]
    # The cross-entropy is linear in the target, so the mean prediction also gives the mean of the losses.
    target_PC = weighted_sum(targets_NPC, weights_N)
    if not rule.minus_entropy:
        return target_PC, None
    if rule.aggregation == "mean-losses":
        return target_PC, weighted_sum([_entropy(each_PC) for each_PC in targets_NPC], weights_N)
    return target_PC, _entropy(target_PC)


def _entropy(target_PC: Tensor) -> Tensor:
    return -_sum(torch.special.xlogy(target_PC, target_PC))


def weighted_sum(tensors_N: Sequence[Tensor], weights_N: Sequence[Weight]) -> Tensor:
    """The sum with these weights, which add up to 1."""
    if len(tensors_N) == 1:
        return tensors_N[0]
    total = tensors_N[0] * weights_N[0]
    for tensor, weight in zip(tensors_N[1:], weights_N[1:], strict=True):
        total += tensor * weight
    return total
