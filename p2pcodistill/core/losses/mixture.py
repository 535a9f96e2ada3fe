"""A mixture of several models' predictions."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.distributed.shards import full_tensor, is_sharded
from p2pcodistill.core.losses.distillation import in_parts
from p2pcodistill.core.losses.outputs import Outputs
from p2pcodistill.core.models.subclasses import plain, with_metadata_of

MixtureLoss: TypeAlias = Callable[[Mapping[str, float]], float]
"""The loss of the mixture in which these teachers have these odds against the student; the same on every rank."""
Change: TypeAlias = Callable[[Outputs, Tensor], Tensor]
"""Of logits with the classes on the last axis."""

SHARPNESS = 1.25
"""The factor on logits that shows whether a student is underconfident."""
MAX_KEPT_BYTES = 256 << 20
"""Of the predictions or batches that a fit keeps."""
_MAX_OPPOSITE_LOGIT = 50.0
"""A masked class must not make a validation's perplexity overflow."""


def mix(
    outputs: Outputs, own: Tensor, theirs: Sequence[tuple[Tensor, float]], *, change: Change | None = None
) -> tuple[Tensor, Tensor | bool]:
    """The student's outputs mixed with `theirs`, each at its odds, and whether any of these were not finite.

    Probabilities and numbers are averaged. Where that fails, the student's outputs stand, since a metric may raise on NaN.
    A `change` of the student's own outputs takes the place of the mixture.
    """
    if not (theirs or change):
        return with_metadata_of(own, plain(own).clone()), False
    whole = [outputs.classes_last(full_tensor(plain(each))) for each in (own, *(each for each, _ in theirs))]
    mixed = whole[0].new_empty(whole[0].shape)
    is_broken: Tensor | bool = False
    for into, own_part, *parts in in_parts(*(each[None].flatten(0, -2) for each in (mixed, *whole))):
        pairs = [(part, odds) for part, (_, odds) in zip(parts, theirs, strict=True)]
        part = (change(outputs, own_part) if change else _mean(outputs, own_part, pairs)).to(own.dtype)
        if (
            part.is_cpu and part.sum().isfinite()
        ):  # the quick way, for which a GPU would have to be waited for
            into.copy_(part)
            continue
        is_finite = part.isfinite()
        into.copy_(part.where(is_finite, own_part))
        is_broken = (own_part.isfinite() & ~is_finite).any() | is_broken
    mixed = mixed.movedim(-1, outputs.class_axis).contiguous()
    return _sharded_like(mixed, own) if is_sharded(own) else with_metadata_of(own, mixed), is_broken


def _mean(outputs: Outputs, own: Tensor, theirs: Sequence[tuple[Tensor, float]]) -> Tensor:
    total = 1 + sum(odds for _, odds in theirs)
    parts = [(each, odds / total) for each, odds in ((own, 1.0), *theirs)]

    def log_mean(log_probabilities: Callable[[Tensor], Tensor]) -> Tensor:
        terms = (log_probabilities(each.float()) + math.log(share) for each, share in parts)
        return functools.reduce(torch.logaddexp, terms)

    if outputs.are_classes:
        return log_mean(lambda logits: logits.log_softmax(-1)) + own.float().logsumexp(-1, keepdim=True)
    if outputs.kind == "multi-label":
        return log_mean(functional.logsigmoid) - log_mean(lambda logits: functional.logsigmoid(-logits))
    return functools.reduce(torch.add, (share * each.float() for each, share in parts))


def sharper(outputs: Outputs, logits: Tensor) -> Tensor:
    """A `Change` to a lower temperature. Log-probabilities stay such."""
    logits = logits.float()
    if not outputs.are_classes:
        return SHARPNESS * logits
    return (SHARPNESS * logits).log_softmax(-1) + logits.logsumexp(-1, keepdim=True)


def opposite(outputs: Outputs, logits: Tensor) -> Tensor:
    """A `Change` that makes the likeliest answer the least likely. Log-probabilities stay such."""
    logits = -logits.clamp(-_MAX_OPPOSITE_LOGIT, _MAX_OPPOSITE_LOGIT)
    return logits.log_softmax(-1) if outputs.are_classes else logits


def _sharded_like(whole: Tensor, own: Any) -> Tensor:
    """`loss_parallel` only takes logits that are sharded by class."""
    from torch.distributed.tensor import DTensor, Replicate

    placements = [Replicate() if each.is_partial() else each for each in own.placements]
    return DTensor.from_local(whole, own.device_mesh).redistribute(placements=placements)
