"""What the gradient of a script's own loss, which nobody shows us, proves about its outputs.

The gradient of a softmax adds up to 0 over the classes, and any classifier's pushes one logit of each position up. Many
other losses do so now and then, so a gradient can only speak against classes, never for them.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

Finding: TypeAlias = Literal["classes on axis 1", "no classes"]

_BALANCED, _UNBALANCED = 0.02, 0.3
"""Limits for the gradient's sums over its lengths. A softmax has 0, and independent outputs have about 1."""
_SURE = math.log(0.9)
"""Where a softmax is this sure, rounding or a penalty on the logits may outweigh its gradient."""
_LOG_SOFTMAX_TOLERANCE = 0.1
_LARGE_SHARE = 0.2


class _Pass(NamedTuple):
    """One backward pass, along one axis. Both are scalars, and NaN if it shows nothing."""

    imbalance: Tensor
    odd_share: Tensor
    """Of the positions, those where all logits are clearly pushed down, or several up."""


class LossGradient:
    """Watches the backward passes through `logits`."""

    def __init__(self, logits: Tensor) -> None:
        values = logits.detach().float()
        axes = (-1, 1) if logits.ndim > 2 and logits.shape[1] > 1 else (-1,)
        self._may_count = {axis: _may_count(values, axis) for axis in axes}
        self._passes: list[dict[int, _Pass]] = []
        self._ours: Tensor | None = None
        self._hooks = [logits.register_hook(self._measure)]

    def set_apart(self, logits: Tensor) -> Tensor:
        """The watched logits, for terms that are not the script's, and so do not count."""
        apart = logits.view_as(logits)
        self._hooks.append(apart.register_hook(self._keep_ours))
        return apart

    def close(self) -> Finding | None:
        """What all passes that showed anything agree on. This waits for the device."""
        for hook in self._hooks:
            hook.remove()
        findings = {_finding(one) for one in self._passes if one[-1].imbalance.isfinite()}
        return findings.pop() if len(findings) == 1 else None

    def _keep_ours(self, gradient: Tensor | None) -> None:
        self._ours = gradient

    @torch.no_grad()
    def _measure(self, whole: Tensor | None) -> None:
        ours, self._ours = self._ours, None
        if whole is not None:
            own = (whole if ours is None else whole - ours).float()
            self._passes.append({axis: self._along(axis, own, whole) for axis in self._may_count})

    def _along(self, axis: int, own: Tensor, whole: Tensor) -> _Pass:
        lengths = torch.linalg.vector_norm(own, dim=axis)
        # Far below our own term, what is left of the script's is rounding.
        is_clear = lengths > _LARGE_SHARE * torch.linalg.vector_norm(whole, dim=axis)
        counts = self._may_count[axis] & is_clear
        lowest, highest = own.aminmax(dim=axis, keepdim=True)
        are_all_down = (lowest > _LARGE_SHARE * highest).squeeze(axis)
        is_odd = are_all_down | ((own < _LARGE_SHARE * lowest.minimum(-highest)).sum(axis) > 1)
        sums, counted = (torch.linalg.vector_norm(one.where(counts, 0.0)) for one in (own.sum(axis), lengths))
        are_most = 2 * counts.sum() > (lengths != 0).sum()
        return _Pass((sums / counted).where(are_most, math.nan), (is_odd & counts).sum() / counts.sum())


def _may_count(logits: Tensor, axis: int) -> Tensor:
    """The positions whose gradient would add up to 0 if they were classes. That of log-probabilities does not."""
    log_sums = logits.logsumexp(axis)
    return (logits.amax(axis) - log_sums < _SURE) & (log_sums.abs() > _LOG_SOFTMAX_TOLERANCE)


def _finding(by_axis: dict[int, _Pass]) -> Finding | None:
    if by_axis[-1].imbalance < _UNBALANCED:
        return None
    if 1 in by_axis and by_axis[1].imbalance <= _BALANCED:
        return "classes on axis 1"
    return "no classes" if by_axis[-1].odd_share >= _LARGE_SHARE else None
