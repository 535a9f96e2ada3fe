"""Temperature scaling (Guo et al. 2017): finds the temperature with the student's lowest validation loss, at which it
then enters ensembles with its teachers.

Any teacher softens an overconfident student, even one that is worse than guessing, and so lowers its validation loss. To
get a distillation weight, a teacher has to add something that a temperature cannot.

Axes of tensors: P positions, T the `TEMPERATURES`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.criterion import tempered_label_losses
from p2pcodistill.core.losses.outputs import OutputSpec

SHARP = 0.8
"""A student that validates better at this temperature is underconfident."""
SOFT = tuple(1.5**power for power in range(1, 8))
"""The candidate temperatures. They are close enough that a teacher gains little from merely softening the student
further."""
TEMPERATURES = (1.0, SHARP, *SOFT)
_ROUNDING = 1e-5


def best_temperature(
    loss_at: Callable[[float], float], candidates: Sequence[float], own_loss: float
) -> tuple[float, float]:
    """Try the ascending `candidates` until the student's loss stops falling, starting from its `own_loss` at temperature
    1. Returns the best temperature and its loss."""
    best, lowest = 1.0, own_loss
    for temperature in candidates:
        if not (loss := loss_at(temperature)) < lowest - _ROUNDING * abs(lowest):
            break
        best, lowest = temperature, loss
    return best, lowest


def tempered_losses(outputs: OutputSpec, logits: Tensor, labels: Tensor) -> Tensor:
    """The default losses, of the shape (P, T). Those of a multi-label batch are summed into one position."""
    if outputs.are_classes:
        return tempered_label_losses(outputs.classes_last(logits), labels, TEMPERATURES)
    means_T = torch.stack([outputs.label_loss(logits.float() / each, labels) for each in TEMPERATURES])
    return means_T[None] * (~labels.isnan()).sum()


class TemperatureSearch:
    """Finds the best temperature by the default loss, so that the site's validation only has to confirm a single one."""

    def __init__(self) -> None:
        self._sums_T: Tensor | None = None

    def add(self, losses_PT: Tensor) -> None:
        """Add a batch's `tempered_losses`, if they are finite. This does not synchronise with the device."""
        sums_T = losses_PT.sum(0)
        sums_T = sums_T.where(sums_T.isfinite().all(), 0.0)
        self._sums_T = sums_T if self._sums_T is None else self._sums_T + sums_T.to(self._sums_T.device)

    def candidates(self, ranks: Ranks) -> Sequence[float]:
        """Return the candidates for `best_temperature`: the best temperature above 1, if any, or all of `SOFT` if no rank
        has seen labels. All ranks have to call this."""
        sums = [0.0] * len(TEMPERATURES) if self._sums_T is None else self._sums_T.tolist()
        sums_T = torch.tensor(sums, dtype=torch.float64, device="cpu")
        ranks.all_reduce(sums_T)
        losses = dict(zip(TEMPERATURES, sums_T.tolist(), strict=True))
        if not any(losses.values()):
            return SOFT
        best, _ = best_temperature(losses.__getitem__, SOFT, losses[1.0])
        return [best] if best > 1 else []
