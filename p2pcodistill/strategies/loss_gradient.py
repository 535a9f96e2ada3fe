"""Whether a script's own loss, which nobody shows us, reads its logits as those of a softmax.

Such a loss stays the same if all logits of a position are shifted alike, so its gradient adds up to 0 over the classes.
That holds whatever the batch holds, and not for sigmoids or squared errors.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

SOFTMAX_IMBALANCE = 0.02
"""Up to this, a loss is that of a softmax, with rounding or a small penalty on the logits."""
OTHER_IMBALANCE = 0.3
"""From this on, it is none. Independent outputs have about 1. Margins on one class, as in ArcFace, lie in between."""
LOG_SOFTMAX_TOLERANCE = 0.01
_SURE = math.log(0.999)


class LossGradient:
    """Watches the backward passes through `logits`, for a softmax over one of the `axes`."""

    def __init__(self, logits: Tensor, axes: Sequence[int]) -> None:
        self._ours: Tensor | None = None
        self._found: dict[int, list[Tensor]] = {axis: [] for axis in axes}
        self._is_unsure: dict[int, Tensor] = {}
        """Where a model is sure of a class, the gradient of a softmax is all rounding."""
        values = logits.detach().float()
        for axis, found in self._found.items():
            log_sums = values.logsumexp(axis)
            self._is_unsure[axis] = values.amax(axis) - log_sums < _SURE
            is_log_softmax = log_sums.abs().amax() < LOG_SOFTMAX_TOLERANCE
            found.append(torch.where(is_log_softmax, 0.0, math.nan))
        self._hooks = [logits.register_hook(self._measure)]

    def set_apart(self, logits: Tensor) -> Tensor:
        """The watched logits, for terms that are not the script's, and so do not count."""
        apart = logits.view_as(logits)
        self._hooks.append(apart.register_hook(self._keep_ours))
        return apart

    def _keep_ours(self, gradient: Tensor | None) -> None:
        self._ours = gradient

    @torch.no_grad()
    def _measure(self, gradient: Tensor | None) -> None:
        ours, self._ours = self._ours, None
        if gradient is None:
            return
        own = (gradient if ours is None else gradient - ours).float()
        for axis, found in self._found.items():
            sums, lengths = (
                one.where(self._is_unsure[axis], 0.0)
                for one in (own.sum(axis), torch.linalg.vector_norm(own, dim=axis))
            )
            found.append(torch.linalg.vector_norm(sums) / torch.linalg.vector_norm(lengths))

    def close(self) -> dict[int, float]:
        """The imbalance over each axis: the gradient's sums over its lengths, in the pass that had the least.

        It is NaN if the script's loss was not made from these logits, or has overflowed. This waits for the device.
        """
        for hook in self._hooks:
            hook.remove()
        return {
            axis: min(filter(math.isfinite, map(float, found)), default=math.nan)
            for axis, found in self._found.items()
        }
