"""Computes the weighted ensemble (*mixture*) of the student's and the teachers' predictions."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.distributed.shards import full_tensor, is_sharded
from p2pcodistill.core.losses.distillation import by_position
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.subclasses import strip_metadata, with_metadata_of

MixtureLoss: TypeAlias = Callable[[Mapping[str, float]], float]
"""The loss of the mixture in which these teachers have these odds against the student; the same on every rank."""
Change: TypeAlias = Callable[[OutputSpec, Tensor], Tensor]
"""Of logits with the classes on the last axis."""

MAX_KEPT_BYTES = 256 << 20
"""Of the predictions or batches that a fit keeps."""
_MAX_OPPOSITE_LOGIT = 50.0
"""A masked class must not make a validation's perplexity overflow."""


def mix(
    outputs: OutputSpec,
    own: Tensor,
    theirs: Sequence[tuple[Tensor, float]],
    *,
    temperature: float = 1.0,
    change: Change | None = None,
) -> tuple[Tensor, Tensor | bool]:
    """The student's outputs mixed with `theirs`, each at its odds, and whether any of these were not finite.

    Probabilities and numbers are averaged. Where that fails, the student's outputs stand, since a metric may raise on NaN.
    The student's logits enter at this `temperature`. A `change` of them takes the place of the mixture.
    """
    if not (theirs or change) and temperature == 1:
        return with_metadata_of(own, strip_metadata(own).clone()), False
    whole = [
        outputs.classes_last(full_tensor(strip_metadata(each)))
        for each in (own, *(each for each, _ in theirs))
    ]
    mixed = whole[0].new_empty(whole[0].shape)
    total = 1 + sum(odds for _, odds in theirs)
    shares = [odds / total for odds in (1.0, *(odds for _, odds in theirs))]
    # Tensors, because numbers would become constants of a compiled graph.
    weights = [
        mixed.new_full((), share if outputs.kind == "numbers" else math.log(share), dtype=torch.float32)
        for share in shares
    ]
    divisor = None if temperature == 1 else mixed.new_full((), temperature, dtype=torch.float32)
    into_PC, own_PC, *theirs_NPC = (each[None].flatten(0, -2) for each in (mixed, *whole))
    (is_broken_P,) = by_position(_mix_into, own_PC, theirs_NPC, weights, divisor, outputs, change, into_PC)
    mixed = mixed.movedim(-1, outputs.class_axis).contiguous()
    return _sharded_like(mixed, own) if is_sharded(own) else with_metadata_of(own, mixed), is_broken_P.any()


def _mix_into(
    own_PC: Tensor,
    theirs_NPC: Sequence[Tensor],
    weights: Sequence[Tensor],
    temperature: Tensor | None,
    outputs: OutputSpec,
    change: Change | None,
    into_PC: Tensor,
) -> tuple[Tensor]:
    """Returns at which positions that has failed."""
    mixed_PC = (
        change(outputs, own_PC) if change else _mean(outputs, [own_PC, *theirs_NPC], weights, temperature)
    )
    mixed_PC = mixed_PC.to(own_PC.dtype)
    # The quick way, for which a GPU would have to be waited for.
    if mixed_PC.is_cpu and not torch.compiler.is_compiling() and mixed_PC.sum().isfinite():
        into_PC.copy_(mixed_PC)
        return (own_PC.new_zeros(len(own_PC), dtype=torch.bool),)
    is_finite_PC = mixed_PC.isfinite()
    into_PC.copy_(mixed_PC.where(is_finite_PC, own_PC))
    return ((own_PC.isfinite() & ~is_finite_PC).any(-1),)


def _mean(
    outputs: OutputSpec, models: Sequence[Tensor], weights: Sequence[Tensor], temperature: Tensor | None
) -> Tensor:
    """The student comes first. The `weights` are the shares of numbers, and otherwise their logarithms.
    Log-probabilities stay such."""
    own, *theirs = (each.float() for each in models)
    parts = [*zip([own if temperature is None else own / temperature, *theirs], weights, strict=True)]

    def log_mean(log_probabilities: Callable[[Tensor], Tensor]) -> Tensor:
        return functools.reduce(torch.logaddexp, [log_probabilities(each) + weight for each, weight in parts])

    if outputs.are_classes:
        return log_mean(lambda logits: logits.log_softmax(-1)) + own.logsumexp(-1, keepdim=True)
    if outputs.kind == "multi-label":
        return log_mean(functional.logsigmoid) - log_mean(lambda logits: functional.logsigmoid(-logits))
    return functools.reduce(torch.add, [weight * each for each, weight in parts])


def opposite(outputs: OutputSpec, logits: Tensor) -> Tensor:
    """A change of the outputs that makes the likeliest answer the least likely. Log-probabilities stay such."""
    logits = -logits.clamp(-_MAX_OPPOSITE_LOGIT, _MAX_OPPOSITE_LOGIT)
    return logits.log_softmax(-1) if outputs.are_classes else logits


def _sharded_like(whole: Tensor, own: Any) -> Tensor:
    """`loss_parallel` only takes logits that are sharded by class."""
    from torch.distributed.tensor import DTensor, Replicate

    placements = [Replicate() if each.is_partial() else each for each in own.placements]
    return DTensor.from_local(whole, own.device_mesh).redistribute(placements=placements)
