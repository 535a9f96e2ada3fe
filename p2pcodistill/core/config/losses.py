"""The table of distillation losses that the key `codistillation.loss` can select, with the properties of each.

To add a loss, add a row to `LOSSES`. The configuration file then accepts its name, and the gate that excludes bad
teachers, the fit of the distillation weights and the checks of a script all read its row. `core/losses/distillation.py`
adds masks, temperature and several teachers.

The node process reads this table too, and never imports PyTorch. So write a loss with tensor methods only.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, TypeAlias

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, slots=True)
class Loss:
    """One distillation loss: a function that compares a student's outputs with those of its teachers."""

    needs_classes: bool
    """Whether the outputs have to be logits of a distribution. If not, any numbers can be compared."""
    at_positions: Callable[[Tensor, Tensor], Tensor] | None = None
    """The loss at each position, from the student's and the target's logits, which have the classes last. None: the
    cross-entropy with soft targets, whose implementation saves memory."""
    minus_entropy: bool = False
    """Whether the target's entropy is subtracted from that cross-entropy."""
    linear_with: tuple[str, ...] = ("mean-losses",)
    """The aggregations for which its gradient is the mean of the gradients for each teacher alone, so that teachers can
    run round-robin."""


def _squared_error(student_C: Tensor, target_C: Tensor) -> Tensor:
    return (student_C - target_C).square().mean(-1)


_OF_PROBABILITIES = ("mean-losses", "mean-probabilities")

LOSSES: dict[str, Loss] = {
    # The paper's choice.
    "soft-cross-entropy": Loss(needs_classes=True, linear_with=_OF_PROBABILITIES),
    # KL(teachers || student) has the same gradient, and is 0 where they agree.
    "kl": Loss(needs_classes=True, minus_entropy=True, linear_with=_OF_PROBABILITIES),
    "squared-error": Loss(
        needs_classes=False, at_positions=_squared_error, linear_with=(*_OF_PROBABILITIES, "mean-logits")
    ),
}
LOSS_FOR_NUMBERS = "squared-error"
"""Replaces a loss that needs class logits, if a model has regression outputs."""

if TYPE_CHECKING:
    DistillationLoss: TypeAlias = str
else:
    DistillationLoss = Literal[tuple(LOSSES)]
