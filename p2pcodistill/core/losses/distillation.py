"""The distillation loss psi: how far the student's prediction is from its teachers' (Anil et al. 2018, section 2).

Axes of tensors, in order:

    ...   any leading axes (batch, time); the loss is the mean over them
    C     classes, always last
    N     teachers, always first

Everything is computed in float32, regardless of autocast and of the logits' precision.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

from p2pcodistill.core.config.losses import LOSSES, DistillationLoss

Aggregation = Literal["mean-probabilities", "mean-logits", "mean-losses"]
Weight: TypeAlias = float | Tensor
"""A number, or a scalar tensor on the logits' device."""

_PART_NUMBERS = (1 << 25, 1 << 18)
"""The number of logits processed at a time: on a GPU, more could fill its memory; on a CPU, these fit into its cache."""
_GRADIENT_SCALE = 2.0**15
"""In float16, the gradient is kept this many times larger: most of it would be too small, even for a `GradScaler`."""
_LOWEST_LOGIT = -1e30
"""A class with this logit or less has no probability next to any class above it."""


def in_parts(logits_PC: Tensor, *others_P: Tensor) -> Iterable[tuple[Tensor, ...]]:
    """These tensors, some positions at a time: with a large vocabulary, a float32 copy of all logits would be too large."""
    num_positions = max(1, _PART_NUMBERS[logits_PC.is_cpu] // logits_PC.shape[-1])
    if logits_PC.shape[0] <= num_positions:
        return [(logits_PC, *others_P)]
    # Not by slices: the backward pass of each would allocate a gradient as large as all the logits.
    return zip(*(torch.split(tensor, num_positions) for tensor in (logits_PC, *others_P)), strict=True)


def distillation_loss(
    logits_C: Tensor,
    teacher_logits_NC: Sequence[Tensor],
    weights_N: Sequence[Weight],
    *,
    loss: DistillationLoss = "soft-cross-entropy",
    aggregation: Aggregation = "mean-probabilities",
    temperature: float = 1.0,
    mask: Tensor | None = None,
    num_rows: int | None = None,
) -> Tensor:
    """psi(teachers, student): a float32 scalar whose gradient flows only into `logits_C`.

    `loss` names a row of `core/config/losses.py`. If it needs no classes, a model's prediction is its logits, so
    `mean-probabilities` means `mean-logits`.

    `aggregation` is how N teachers, weighted by `weights_N` (which add up to 1), become one target:

    - `mean-probabilities`: their mean predictive distribution (Anil et al., Algorithm 1);
    - `mean-logits`: the distribution of their mean logits;
    - `mean-losses`: the mean of the losses against each (Sodhani et al. 2020, section 3).

    Logits are divided by `temperature`, and the loss is multiplied by its square, which preserves the magnitude of the
    gradient (Hinton et al. 2015, section 2).

    `mask`, of shape ..., is True (or not 0) at the positions that count, all equally. The logits at the other positions must
    be finite. If no position counts, the loss is 0. Nothing waits for the device.

    With `num_rows`, only the student's first rows are compared, and teachers and `mask` have no others. That is cheaper than
    to pass a slice, whose gradient is copied once more.

    Raises ValueError if a teacher's logits have another shape than the student's, or if logits are not a distribution per
    position because they have fewer than two axes or classes, and `loss` needs one.
    """
    row = LOSSES[loss]
    if row.needs_classes and (logits_C.ndim < 2 or logits_C.shape[-1] < 2):
        raise ValueError(
            f"logits of the shape {tuple(logits_C.shape)}: {loss} needs positions, and two or more classes on the last axis"
        )
    shape = tuple(logits_C.shape if num_rows is None else (num_rows, *logits_C.shape[1:]))
    require_shape(teacher_logits_NC, shape)
    if (compare := row.at_positions) is not None:  # autocast lowers the precision of none of these operations
        student_C = (logits_C if num_rows is None else logits_C[:num_rows]).float() / temperature
        teachers_NC = [teacher_C.detach().float() / temperature for teacher_C in teacher_logits_NC]
        if aggregation == "mean-losses":
            values = _weighted_sum([compare(student_C, teacher_C) for teacher_C in teachers_NC], weights_N)
        elif aggregation == "mean-probabilities" and row.needs_classes:
            values = compare(student_C, _mean_prediction(teachers_NC, weights_N))
        else:
            values = compare(student_C, _weighted_sum(teachers_NC, weights_N))
        return _mean(values, mask) * temperature**2
    compared = _Compared(shape, weights_N, aggregation, temperature, row.minus_entropy)
    psi: Tensor = _CrossEntropy.apply(logits_C, teacher_logits_NC, mask, compared)
    return psi


def require_shape(teachers_NC: Iterable[Any], shape: tuple[int, ...]) -> None:
    """Raise ValueError unless the logits of all teachers have the student's `shape`."""
    for theirs in (tuple(teacher_C.shape) for teacher_C in teachers_NC):
        if theirs != shape:
            raise ValueError(f"a teacher's logits have the shape {theirs}, the student's {shape}")


def _mean(values: Tensor, mask: Tensor | None) -> Tensor:
    """The mean over the positions that count."""
    if mask is None:
        return values.mean()
    return (values * mask.bool()).sum() / mask.bool().sum().clamp_min(1)


def _mean_prediction(teachers_NC: Sequence[Tensor], weights_N: Sequence[Weight]) -> Tensor:
    """The logits of the teachers' mean predictive distribution."""
    mean_C = _weighted_sum([teacher_C.softmax(-1) for teacher_C in teachers_NC], weights_N)
    return mean_C.clamp_min(torch.finfo(mean_C.dtype).tiny).log()


class _Compared(NamedTuple):
    """How a student is compared with its teachers, whose logits have this `shape`."""

    shape: tuple[int, ...]
    weights_N: Sequence[Weight]
    aggregation: Aggregation
    temperature: float
    minus_entropy: bool

    def target(self, teachers_NPC: Sequence[Tensor]) -> tuple[Tensor, Tensor | None]:
        """What the student should predict at P positions, and the entropy to subtract from its loss, if any."""
        if self.aggregation == "mean-logits":
            # Masked classes may have a logit of minus infinity, which would become NaN with a weight of 0.
            lowest_N = [self.scale(teacher_PC).clamp_min(_LOWEST_LOGIT) for teacher_PC in teachers_NPC]
            target_PC = _weighted_sum(lowest_N, self.weights_N).softmax(-1)
            return target_PC, _entropy(target_PC) if self.minus_entropy else None
        targets_NPC = [self.scale(teacher_PC).softmax(-1) for teacher_PC in teachers_NPC]
        # The cross-entropy is linear in the target, so the mean prediction also gives the mean of the losses.
        target_PC = _weighted_sum(targets_NPC, self.weights_N)
        if not self.minus_entropy:
            return target_PC, None
        if self.aggregation == "mean-losses":
            return target_PC, _weighted_sum([_entropy(other_PC) for other_PC in targets_NPC], self.weights_N)
        return target_PC, _entropy(target_PC)

    def scale(self, logits_PC: Tensor) -> Tensor:
        """The logits in float32, divided by the temperature. May return `logits_PC` themselves."""
        return logits_PC.float() if self.temperature == 1 else logits_PC.float() / self.temperature


class _CrossEntropy(torch.autograd.Function):
    """The mean cross-entropy, with the teachers as soft targets. Minus their entropy, it is the KL divergence.

    Positions are processed in parts: with a large vocabulary, the intermediate tensors would be several times as large as
    the logits. Only the gradient is kept, which costs little to compute while the predictions are at hand.
    """

    @staticmethod
    def forward(
        ctx: Any,
        logits_C: Tensor,
        teacher_logits_NC: Sequence[Tensor],
        mask: Tensor | None,
        compared: _Compared,
    ) -> Tensor:
        student_PC = logits_C[: compared.shape[0]].flatten(0, -2)
        others = [teacher_C.flatten(0, -2) for teacher_C in teacher_logits_NC]
        if mask is not None:
            others.append(mask.bool().reshape(-1, 1))
        # A tensor, not a number: so the comparison also makes the logits float32, in the same pass.
        lowest = student_PC.new_full((1,), _LOWEST_LOGIT, dtype=torch.float32)
        is_half = logits_C.dtype == torch.float16
        sums, gradients = [], []
        for own_PC, *theirs_NPC in in_parts(student_PC, *others):
            counts_P1 = None if mask is None else theirs_NPC.pop()
            target_PC, entropy_P = compared.target(theirs_NPC)
            if counts_P1 is not None:
                target_PC *= counts_P1  # loss and gradient are linear in it
            # Masked classes may have a logit of minus infinity, which would become NaN with a probability of 0.
            log_q_PC = compared.scale(torch.maximum(own_PC, lowest)).log_softmax(-1)
            if entropy_P is None:
                sums.append(torch.dot(target_PC.flatten(), log_q_PC.flatten()))
            else:  # by position, because a small difference of two long sums would be imprecise
                entropy_P = entropy_P if counts_P1 is None else entropy_P * counts_P1[:, 0]
                sums.append((target_PC * log_q_PC).sum(-1).add_(entropy_P).sum())
            if ctx.needs_input_grad[0]:
                gradient_PC = log_q_PC.exp_().mul_(target_PC.sum(-1, keepdim=True)).sub_(target_PC)
                gradients.append(
                    (gradient_PC.mul_(_GRADIENT_SCALE) if is_half else gradient_PC).to(logits_C.dtype)
                )
        num_positions = max(1, student_PC.shape[0]) if mask is None else others[-1].sum().clamp_min(1).float()
        ctx.save_for_backward(*gradients)
        ctx.shape, ctx.num_positions, ctx.temperature = logits_C.shape, num_positions, compared.temperature
        ctx.scale = _GRADIENT_SCALE if is_half else 1.0
        return sum(sums[1:], sums[0]) * (-(compared.temperature**2) / num_positions)

    @staticmethod
    def backward(ctx: Any, of_psi: Tensor) -> tuple[Tensor, None, None, None]:
        if torch.is_grad_enabled():
            raise RuntimeError(
                "the distillation loss cannot be differentiated twice: leave it out of anything differentiated with "
                "create_graph=True"
            )
        gradients = ctx.saved_tensors
        # Not a scalar, which would be rounded to the precision of the logits. Another order would round differently, and
        # runs would no longer repeat those of earlier releases to the bit.
        factor = of_psi.view(1) * ctx.temperature**2 / ctx.num_positions / (ctx.scale * ctx.temperature)
        result_C = gradients[0].new_empty(ctx.shape)
        result_PC, start = result_C.flatten(0, -2), 0
        for gradient_PC in gradients:
            end = start + gradient_PC.shape[0]
            torch.mul(gradient_PC, factor, out=result_PC[start:end])
            start = end
        result_PC[start:].zero_()
        return result_C, None, None, None


def _entropy(target_C: Tensor) -> Tensor:
    entropy: Tensor = -torch.special.xlogy(target_C, target_C).sum(-1)
    return entropy


def _weighted_sum(tensors_N: Sequence[Tensor], weights_N: Sequence[Weight]) -> Tensor:
    """The sum with these weights, which add up to 1."""
    if len(tensors_N) == 1:
        return tensors_N[0]
    total = tensors_N[0] * weights_N[0]
    for tensor, weight in zip(tensors_N[1:], weights_N[1:], strict=True):
        total += tensor * weight
    return total
