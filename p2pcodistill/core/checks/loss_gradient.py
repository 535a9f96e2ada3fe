"""Recognises a regression, multi-label or segmentation loss in a user's script by its gradient at the logits.

The gradient of a softmax adds up to 0 over the classes, and any classifier's pushes one logit of each position up. Many
other losses do so now and then, so a gradient can only rule out classification, never confirm it.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.linalg import vecdot
from torch.linalg import vector_norm as norm

from p2pcodistill.core.models.gradient_hooks import watch_gradient

Finding: TypeAlias = Literal["classes on axis 1", "no classes"]

_BALANCED, _UNBALANCED = 0.02, 0.3
"""Limits for the gradient's sums over its lengths. A softmax has 0, and independent outputs have about 1."""
_SURE = math.log(0.9)
"""Where a softmax is this sure, rounding or a penalty on the logits may outweigh its gradient."""
_LOG_SOFTMAX_TOLERANCE = 0.1
_PARALLEL = 0.99
"""A gradient with this cosine to the logits only shrinks them, and has no information on any targets."""
_LARGE_SHARE = 0.2
_MIN_SEVERAL_SHARE = 0.05


class _Pass(NamedTuple):
    """One backward pass, along one axis. Both are scalars, and NaN if it shows nothing."""

    imbalance: Tensor
    several_share: Tensor
    """Of the positions, those where several logits are clearly pushed up."""


class LossGradientCheck:
    """Inspects the gradients that backward passes send through `logits`."""

    def __init__(self, logits: Tensor) -> None:
        self._logits = logits.detach()
        self._axes = (-1, 1) if logits.ndim > 2 and logits.shape[1] > 1 else (-1,)
        self._passes: list[dict[int, _Pass]] = []
        self._ours: Tensor | None = None
        source, index, *_ = torch.autograd.graph.get_gradient_edge(logits)
        while source.name().startswith("Alias"):  # of a subclass, from which the script computes its loss
            source, index = source.next_functions[0]  # type: ignore[assignment]
        self._removals = [watch_gradient(source, index, self._measure)]  # before the balance changes it

    def set_apart(self, logits: Tensor) -> Tensor:
        """The watched logits, for terms that are not the script's, and so do not count."""
        apart = logits.view_as(logits)
        self._removals.append(apart.register_hook(self._keep_ours).remove)  # type: ignore[no-untyped-call]
        return apart

    def close(self) -> Finding | None:
        """What all passes that showed anything agree on. This waits for the device."""
        for remove in self._removals:
            remove()
        findings = {_finding(one) for one in self._passes if one[-1].imbalance.isfinite()}
        return findings.pop() if len(findings) == 1 else None

    def _keep_ours(self, gradient: Tensor | None) -> None:
        self._ours = None if gradient is None else gradient.detach()  # the balance may give it other memory

    @torch.no_grad()
    def _measure(self, whole: Tensor | None) -> None:
        ours, self._ours = self._ours, None
        if whole is None:
            return
        with torch.autocast(whole.device.type, enabled=False):
            own = (whole if ours is None else whole - ours).float()
            self._passes.append({axis: _along(axis, self._logits.float(), own, whole) for axis in self._axes})


def _along(axis: int, logits: Tensor, own: Tensor, whole: Tensor) -> _Pass:
    """`own` is the script's part of the `whole` gradient."""
    lengths, log_sums = norm(own, dim=axis), logits.logsumexp(axis)
    is_unsure = logits.amax(axis) - log_sums < _SURE
    are_log_probabilities = log_sums.abs() < _LOG_SOFTMAX_TOLERANCE
    is_penalty = vecdot(own, logits, dim=axis) > _PARALLEL * lengths * norm(logits, dim=axis)
    is_rounding = lengths <= _LARGE_SHARE * norm(whole, dim=axis)
    counts = is_unsure & ~(are_log_probabilities | is_penalty | is_rounding)
    are_most = 2 * counts.sum() > (lengths != 0).sum()
    imbalance = norm(own.sum(axis).where(counts, 0.0)) / norm(lengths.where(counts, 0.0))
    lowest, highest = own.aminmax(dim=axis, keepdim=True)
    has_several = (own < _LARGE_SHARE * lowest.minimum(-highest)).sum(axis) > 1
    return _Pass(imbalance.where(are_most, math.nan), (has_several & counts).sum() / counts.sum())


def _finding(by_axis: dict[int, _Pass]) -> Finding | None:
    if by_axis[-1].imbalance < _UNBALANCED:
        return None
    if 1 in by_axis and by_axis[1].imbalance <= _BALANCED:
        return "classes on axis 1"
    return "no classes" if by_axis[-1].several_share >= _MIN_SEVERAL_SHARE else None
