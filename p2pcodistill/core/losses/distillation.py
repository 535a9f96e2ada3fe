"""The distillation loss psi: how far the student's prediction is from its teachers' (Anil et al. 2018, section 2).

Axes of tensors, in order:

    ...   any leading axes (batch, time); the loss is the mean over them
    C     classes, always last
    N     teachers, always first

Everything is computed in float32, regardless of autocast and of the logits' precision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from p2pcodistill.core.config.losses import LOSSES, DistillationLoss
from p2pcodistill.core.losses.fusion import can_fuse, fused
from p2pcodistill.core.losses.saved_logits import save_logits
from p2pcodistill.core.losses.soft_targets import Aggregation as Aggregation
from p2pcodistill.core.losses.soft_targets import (
    SoftTargetSpec,
    TeacherLogits,
    loss_and_negative_gradient,
    losses_and_totals,
    weighted_sum,
    write_negative_gradient,
)
from p2pcodistill.core.losses.soft_targets import Weight as Weight

_PART_NUMBERS = (1 << 25, 1 << 18)
"""The number of logits processed at a time: on a GPU, more could fill its memory; on a CPU, these fit into its cache."""
_GRADIENT_SCALE = 2.0**15
"""In float16, the gradient is kept this many times larger: most of it would be too small, even for a `GradScaler`."""


def in_parts(logits_PC: Tensor, *others_P: Tensor) -> Iterable[tuple[Tensor, ...]]:
    """These tensors, some positions at a time: with a large vocabulary, a float32 copy of all logits would be too large."""
    num_positions = max(1, _PART_NUMBERS[logits_PC.is_cpu] // logits_PC.shape[-1])
    if logits_PC.shape[0] <= num_positions:
        return [(logits_PC, *others_P)]
    # Not by slices: the backward pass of each would allocate a gradient as large as all the logits.
    return zip(*(torch.split(tensor, num_positions) for tensor in (logits_PC, *others_P)), strict=True)


def by_position(
    function: Callable[..., tuple[Tensor, ...]], logits_PC: Tensor, *others: Any
) -> tuple[Tensor, ...]:
    """What a `function` that suits `fusion` returns for all positions: compiled if that pays, and otherwise `in_parts`."""
    if (results := fused(function, logits_PC, *others)) is not None:
        return results
    parts = [function(*arguments) for arguments in _parts_of(logits_PC, *others)]
    return parts[0] if len(parts) == 1 else tuple(torch.cat(each) for each in zip(*parts, strict=True))


def _parts_of(logits_PC: Tensor, *others: Any) -> Iterable[tuple[Any, ...]]:
    """`in_parts` for arguments of any structure. Whatever has no axis goes with each part."""
    if logits_PC.numel() <= _PART_NUMBERS[logits_PC.is_cpu]:
        yield logits_PC, *others
        return
    leaves, structure = pytree.tree_flatten((logits_PC, *others))
    places = [place for place, leaf in enumerate(leaves) if isinstance(leaf, Tensor) and leaf.ndim]
    for tensors in in_parts(*(leaves[place] for place in places)):
        for place, tensor in zip(places, tensors, strict=True):
            leaves[place] = tensor
        yield pytree.tree_unflatten(leaves, structure)


def max_logits_of(logits_C: Tensor) -> Tensor:
    """The largest logit of each position in float32, with an axis in the place of the classes; NaN if any is."""
    logits_C = logits_C.detach()
    found = fused(_tops, logits_C.flatten(0, -2)) if logits_C.ndim > 1 and logits_C.is_contiguous() else None
    return _tops(logits_C) if found is None else found.view(*logits_C.shape[:-1], 1)


def _tops(logits_C: Tensor) -> Tensor:
    return logits_C.amax(-1, keepdim=True).float()


def is_fused(logits: object) -> bool:
    """Whether the cross-entropy with such logits is compiled, so that it can use their `max_logits_of`."""
    return can_fuse(losses_and_totals, logits)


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
    tops_N: Sequence[Tensor] | None = None,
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

    `tops_N` are `max_logits_of` the teachers' logits, for a cross-entropy that `is_fused`. These then need not be finite.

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
    if (
        distance := row.at_positions
    ) is not None:  # autocast lowers the precision of none of these operations
        student_C = (logits_C if num_rows is None else logits_C[:num_rows]).float() / temperature
        teachers_NC = [teacher_C.detach().float() / temperature for teacher_C in teacher_logits_NC]
        if aggregation == "mean-losses":
            values = weighted_sum([distance(student_C, teacher_C) for teacher_C in teachers_NC], weights_N)
        elif aggregation == "mean-probabilities" and row.needs_classes:
            values = distance(student_C, _mean_prediction(teachers_NC, weights_N))
        else:
            values = distance(student_C, weighted_sum(teachers_NC, weights_N))
        return _mean(values, mask) * temperature**2
    own_PC = logits_C.detach()[:num_rows].flatten(0, -2)
    teachers = TeacherLogits([each_C.detach().flatten(0, -2) for each_C in teacher_logits_NC], weights_N)
    rule = SoftTargetSpec(aggregation, temperature, row.minus_entropy)
    if tops_N is not None or is_fused(own_PC):
        teachers = _for_compiler(teachers, tops_N)
    counts_P1 = None if mask is None else mask.bool().reshape(-1, 1)
    psi: Tensor = _CrossEntropy.apply(logits_C, _Compared(own_PC, teachers, rule, counts_P1))
    return psi


def _for_compiler(teachers: TeacherLogits, tops_N: Sequence[Tensor] | None) -> TeacherLogits:
    """With tops, and with weights that are tensors: numbers would become constants of a graph."""
    tops_NP1 = [each.reshape(-1, 1) for each in tops_N or map(max_logits_of, teachers.logits_NPC)]
    weights_N = [
        each if isinstance(each, Tensor) else tops_NP1[0].new_full((), each) for each in teachers.weights_N
    ]
    saved: TeacherLogits = pytree.tree_map(
        _fit_to_save, TeacherLogits(teachers.logits_NPC, weights_N, tops_NP1)
    )
    return saved


def _fit_to_save(tensor: Tensor) -> Tensor:
    """Autograd saves no tensor that has been made in inference mode, as by a script's `forward`."""
    return tensor.clone() if tensor.is_inference() and torch.is_grad_enabled() else tensor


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
    mean_C = weighted_sum([teacher_C.softmax(-1) for teacher_C in teachers_NC], weights_N)
    return mean_C.clamp_min(torch.finfo(mean_C.dtype).tiny).log()


class _Compared(NamedTuple):
    """The student's logits at the positions that are compared, with whom and how, and which of the positions count."""

    own_PC: Tensor
    teachers: TeacherLogits
    rule: SoftTargetSpec
    counts_P1: Tensor | None


class _CrossEntropy(torch.autograd.Function):
    """The mean cross-entropy, with the teachers as soft targets. Minus their entropy, it is the KL divergence.

    Uncompiled, positions are processed in parts: with a large vocabulary, the intermediate tensors would be several times as
    large as the logits. Only the gradient is kept, which costs little to compute while the predictions are at hand.
    Compiled, it costs less to keep the logits, and to write the gradient once, when its factor is known.
    """

    @staticmethod
    def forward(ctx: Any, logits_C: Tensor, compared: _Compared) -> Tensor:
        own_PC, teachers, rule, counts_P1 = compared
        ctx.shape, ctx.dtype, ctx.rule = logits_C.shape, logits_C.dtype, rule
        ctx.num_positions = max(1, len(own_PC)) if counts_P1 is None else counts_P1.sum().clamp_min(1).float()
        ctx.is_fused = teachers.tops_NP1 is not None
        total = (_keeping_logits if ctx.is_fused else _keeping_gradient)(ctx, own_PC, teachers, counts_P1)
        psi: Tensor = total * (rule.temperature**2 / ctx.num_positions)
        return psi

    @staticmethod
    def backward(ctx: Any, of_psi: Tensor) -> tuple[Tensor, None]:
        if torch.is_grad_enabled():
            raise RuntimeError(
                "the distillation loss cannot be differentiated twice: leave it out of anything differentiated with "
                "create_graph=True"
            )
        # Not a scalar, which would be rounded to the precision of the logits.
        factor_11 = of_psi.view(1, 1) * (-ctx.rule.temperature / ctx.scale) / ctx.num_positions
        result_C = of_psi.new_empty(ctx.shape, dtype=ctx.dtype)
        result_PC = result_C.flatten(0, -2)
        num_written = (_from_logits if ctx.is_fused else _from_gradient)(ctx, factor_11, result_PC)
        result_PC[num_written:].zero_()
        return result_C, None


def _keeping_gradient(ctx: Any, own_PC: Tensor, teachers: TeacherLogits, counts_P1: Tensor | None) -> Tensor:
    ctx.scale = _GRADIENT_SCALE if own_PC.dtype == torch.float16 else 1.0
    losses, pulls = [], []
    for part_PC, theirs, counting_P1 in _parts_of(own_PC, teachers, counts_P1):
        loss, pull_PC = loss_and_negative_gradient(part_PC, theirs, ctx.rule, counting_P1)
        losses.append(loss)
        if ctx.needs_input_grad[0]:
            pulls.append((pull_PC if ctx.scale == 1 else pull_PC.mul_(ctx.scale)).to(own_PC.dtype))
        del pull_PC
    ctx.save_for_backward(*pulls)
    return sum(losses[1:], losses[0])


def _from_gradient(ctx: Any, factor_11: Tensor, into_PC: Tensor) -> int:
    start = 0
    for pull_PC in ctx.saved_tensors:
        torch.mul(pull_PC, factor_11, out=into_PC[start : (start := start + len(pull_PC))])
    return start


def _keeping_logits(ctx: Any, own_PC: Tensor, teachers: TeacherLogits, counts_P1: Tensor | None) -> Tensor:
    top_P1, ctx.scale = max_logits_of(own_PC), 1.0
    losses_P1, ratios_P1, totals_P1 = by_position(losses_and_totals, own_PC, top_P1, teachers, ctx.rule)
    own_PC, ctx.watch = save_logits(own_PC)
    kept, ctx.structure = pytree.tree_flatten((own_PC, top_P1, teachers, ratios_P1, totals_P1))
    ctx.save_for_backward(*kept)
    ctx.counts_P1 = counts_P1
    return (losses_P1 if counts_P1 is None else losses_P1 * counts_P1).sum()


def _from_logits(ctx: Any, factor_11: Tensor, into_PC: Tensor) -> int:
    own_PC, top_P1, teachers, ratios_P1, totals_P1 = pytree.tree_unflatten(ctx.saved_tensors, ctx.structure)
    factors_P1 = factor_11 if ctx.counts_P1 is None else factor_11 * ctx.counts_P1
    factors_P1, into_PC = factors_P1 * ctx.watch.is_intact(own_PC) / totals_P1, into_PC[: len(own_PC)]
    by_position(write_negative_gradient, own_PC, top_P1, teachers, ctx.rule, ratios_P1, factors_P1, into_PC)
    return len(own_PC)
