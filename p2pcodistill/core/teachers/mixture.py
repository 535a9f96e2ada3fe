"""The mixture of several models' predictions that best predicts some labels, known as stacking (Smyth and Wolpert 1999).

Axes of tensors: P predictions with a label, M models (the student first), C classes.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.teachers.batch_checks import MAX_LOGIT
from p2pcodistill.core.teachers.criterion import have_labels
from p2pcodistill.core.teachers.head_logits import computed
from p2pcodistill.core.teachers.outputs import Outputs

MAX_BATCH_LABELS = 2048
"""Of a batch with more labels, only a sample is looked at."""
MAX_KEPT_BYTES = 256 << 20
"""Of the predictions or batches that a fit keeps."""
_CHUNK_LOGITS = 1 << 20
_MAX_NEWTON_STEPS = 50
_SCATTER = (2654435761, 1 << 31)
"""Knuth's multiplicative hash, which spreads a sample over a batch and leaves the random generators alone."""


class LabelSample:
    """Up to `MAX_BATCH_LABELS` of the `labels` of a batch, as `Outputs.labels` returns them. Nothing waits for a device."""

    def __init__(self, outputs: Outputs, logits: Tensor, labels: Tensor) -> None:
        self._outputs = outputs
        labels = labels.to(logits.device)
        is_given = (
            have_labels(labels, outputs.classes_last(logits)) if outputs.are_classes else ~labels.isnan()
        )
        chosen_P = torch.arange(is_given.numel(), device=labels.device)
        if len(chosen_P) > MAX_BATCH_LABELS:
            factor, modulus = _SCATTER
            chosen_P = ((chosen_P * factor % modulus + 1) * is_given.flatten()).topk(MAX_BATCH_LABELS).indices
        shape = is_given.shape
        self._places = tuple(
            chosen_P // math.prod(shape[axis + 1 :]) % size for axis, size in enumerate(shape)
        )
        self.labels_P = labels[self._places]
        self.is_given_P = is_given[self._places]
        """False where the batch had too few labels to fill the sample. Losses mean nothing there."""

    def losses(self, logits: Tensor) -> Tensor:
        """A model's loss on each label, in float32: the squared error of numbers, and otherwise the log loss."""
        if self._outputs.are_classes:
            logits_C = self._outputs.classes_last(logits)
            size = max(16, _CHUNK_LOGITS // logits_C.shape[-1])
            chunks = zip(*(torch.split(each, size) for each in (self.labels_P, *self._places)), strict=True)
            return torch.cat([_log_losses(computed(logits_C[chunk[1:]]), chunk[0]) for chunk in chunks])
        predicted_P = logits[self._places].float()
        known_P = self.labels_P.nan_to_num()
        if self._outputs.kind == "numbers":
            return (predicted_P - known_P).square()
        return functional.binary_cross_entropy_with_logits(
            predicted_P.clamp_min(-MAX_LOGIT), known_P, reduction="none"
        )

    def entropies(self) -> Tensor:
        """The least loss that any model could have on each label: 0 unless it is mixed or smoothed."""
        labels_P = self.labels_P
        if self._outputs.kind == "numbers" or not labels_P.is_floating_point():
            return torch.zeros_like(self.is_given_P, dtype=torch.float32)
        labels_PC = labels_P if self._outputs.are_classes else torch.stack([labels_P, 1 - labels_P], 1)
        return -labels_PC.xlogy(labels_PC).sum(1)

    def underconfidence(self, logits_BC: Tensor) -> Tensor:
        """The loss that a classifier expects, which is its entropy, minus its loss. If it is calibrated, the mean is 0."""
        logits_PC = logits_BC[self._places].float()
        return _log_losses(logits_PC, logits_PC.softmax(1)) - self.losses(logits_BC)


def _log_losses(logits_PC: Tensor, labels_P: Tensor) -> Tensor:
    if not labels_P.is_floating_point():
        labels_P = labels_P.long().clamp(0, logits_PC.shape[-1] - 1)
    return functional.cross_entropy(logits_PC.float().clamp_min(-MAX_LOGIT), labels_P, reduction="none")


def mix(
    outputs: Outputs, own: Tensor, theirs: Sequence[tuple[Tensor, float]]
) -> tuple[Tensor, Tensor | bool]:
    """The student's outputs mixed with `theirs`, each at its odds, and whether any of these were not finite.

    Probabilities and numbers are averaged. Where that fails, the student's outputs stand, since a metric may raise on NaN.
    """
    if not theirs:
        return own.clone(), False
    total = 1 + sum(odds for _, odds in theirs)
    parts = [(each, odds / total) for each, odds in ((own, 1.0), *theirs)]

    def log_mean(log_probabilities: Callable[[Tensor], Tensor]) -> Tensor:
        terms = (log_probabilities(each.float()) + math.log(share) for each, share in parts)
        return functools.reduce(torch.logaddexp, terms)

    if outputs.are_classes:
        axis = outputs.class_axis
        mixed = log_mean(lambda logits: logits.log_softmax(axis)) + own.float().logsumexp(axis, keepdim=True)
    elif outputs.kind == "multi-label":
        mixed = log_mean(functional.logsigmoid) - log_mean(lambda logits: functional.logsigmoid(-logits))
    else:
        mixed = functools.reduce(torch.add, (share * each.float() for each, share in parts))
    mixed = mixed.to(own.dtype)
    is_finite = mixed.isfinite()
    return mixed.where(is_finite, own), (own.isfinite() & ~is_finite).any()


def best_shares(losses_PM: Tensor, counts_P: Tensor) -> Tensor:
    """The models' shares, which add up to 1, in the likeliest mixture. The log losses are finite, float64 and on the CPU.

    A Dirichlet prior that is worth one label gives the student a half and all teachers the other half, so models that the
    labels cannot tell apart get the paper's weight. This is Newton's method: for similar models, EM is far too slow.
    """
    likelihoods_PM = (-losses_PM).softmax(1)
    prior_M = torch.full_like(losses_PM[0], 0.5 / (losses_PM.shape[1] - 1))
    prior_M[0] = 0.5
    shares_M = prior_M.clone()
    for _ in range(_MAX_NEWTON_STEPS):
        credits_PM = likelihoods_PM * shares_M / (likelihoods_PM @ shares_M)[:, None]
        # Both are by the shares' relative changes. The last term of the gradient holds their sum at 1.
        gradient_M = counts_P @ credits_PM + prior_M - (counts_P.sum() + 1) * shares_M
        hessian_MM = (credits_PM.T * counts_P) @ credits_PM + prior_M.diag()
        change_M = torch.linalg.solve(hessian_MM, gradient_M)
        shares_M *= 1 + change_M / max(1.0, -float(change_M.min()) / 0.8)
        if change_M.abs().max() < 1e-2:
            break
    return shares_M / shares_M.sum()
