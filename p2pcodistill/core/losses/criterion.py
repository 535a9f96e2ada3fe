"""The supervised loss by which teachers are compared with the student, and the tests of whether targets are labels."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.losses.distillation import by_position
from p2pcodistill.core.losses.head_logits import as_head_logits, chunks_of, materialize

Criterion: TypeAlias = Callable[[Tensor, Any], Tensor]
"""(logits, targets) -> the mean loss of a batch, a scalar."""

IGNORED_CLASS = -100
"""The target that torch's cross-entropy ignores."""


def cross_entropy(logits_C: Tensor, targets: Any) -> Tensor:
    """The default criterion: mean cross-entropy in float32. Targets are an integer class for each position, or a
    distribution over the classes, as from mixup.

    A target that is not one of the classes means that the position has no label; examples are -100, and 255 in many
    segmentation data sets. So does a distribution of zeros. Raises ValueError for any other kind of targets.
    """
    return label_losses(logits_C, targets).sum() / have_labels(targets, logits_C).sum()


def label_losses(logits_C: Tensor, targets: Any) -> Tensor:
    """The terms of `cross_entropy` in one row, with 0 where there is no label."""
    return _by_label(_label_losses, logits_C, targets)


def tempered_label_losses(logits_C: Tensor, targets: Any, temperatures: tuple[float, ...]) -> Tensor:
    """The `label_losses` with a column for each of the `temperatures`. `HeadLogits` are computed once for all."""
    return _by_label(_tempered_label_losses, logits_C, targets, temperatures)


def _by_label(function: Callable[..., tuple[Tensor]], logits_C: Tensor, targets: Any, *others: Any) -> Tensor:
    is_labelled_P = have_labels(targets, logits_C).flatten()
    logits_PC = logits_C.flatten(0, -2)
    if targets.is_floating_point():
        targets_P = targets.flatten(0, -2).float()
    else:
        targets_P = targets.flatten().long().where(is_labelled_P, IGNORED_CLASS)
    if (head_PC := as_head_logits(logits_PC)) is None:
        return by_position(function, logits_PC, targets_P, *others)[0]
    chunks = ((materialize(head_PC[chunk]), targets_P[chunk]) for chunk in chunks_of(head_PC))
    return torch.cat([by_position(function, *chunk, *others)[0] for chunk in chunks])


def _label_losses(logits_PC: Tensor, targets_P: Tensor) -> tuple[Tensor]:
    return (functional.cross_entropy(logits_PC.float(), targets_P, reduction="none"),)


def _tempered_label_losses(
    logits_PC: Tensor, targets_P: Tensor, temperatures: tuple[float, ...]
) -> tuple[Tensor]:
    logits_PC = logits_PC.float()
    return (torch.stack([_label_losses(logits_PC / each, targets_P)[0] for each in temperatures], 1),)


def have_labels(targets: Any, logits_C: Tensor) -> Tensor:
    """Which positions have a label, for targets as `cross_entropy` takes them. Raises ValueError for any others."""
    if isinstance(targets, Tensor) and not targets.is_complex():
        if targets.is_floating_point() and targets.shape == logits_C.shape:
            return targets.sum(-1) > 0
        if not targets.is_floating_point() and targets.shape == logits_C.shape[:-1]:
            return are_classes(targets, logits_C)
    raise ValueError(
        "the targets are neither integer classes, one for each position of the logits, nor distributions"
    )


def are_classes(targets: Tensor, logits_C: Tensor) -> Tensor:
    """Whether each of the integer `targets` is one of the classes, and not what stands for a missing label."""
    classes = targets.long()
    return (classes >= 0) & (classes < logits_C.shape[-1])
