"""How a classifier with label skew learns the classes that are rare at its site, without unlearning the frequent ones.

- All classes count equally when the teachers' weights are fitted (`balanced`).
- Rows of frequent classes count less in the distillation loss (`weighted`): a teacher that has earned its weight on the
  rare classes may be wrong on most rows of a batch. Rare rows do not count more, or their noise would drown the labels.
- The fit takes the site's class frequencies out of the logits (`adjusted`; Menon et al. 2021, arXiv 2007.07314). Otherwise
  a teacher that has only learnt which classes are frequent at its own site would earn a high weight, and keep the student
  from learning anything else. For the same reason, a teacher rests until it `tells_classes_apart`.

Axes of tensors: B rows of a batch, P predictions, C classes.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from p2pcodistill.core.teachers.criterion import are_classes
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.teachers.repeats import tensors_in

if TYPE_CHECKING:
    from p2pcodistill.core.strategies.base import Batch

_MAX_RARITY = 10.0
_MIN_SKILL = 1.2
_MIN_STANDARD_ERRORS = 2.0
_ROUNDING = 1e-3


def balanced(classes_P: Tensor) -> Tensor:
    """How often each prediction has to count, so that all classes count the same. The mean is 1."""
    _, index_P, sizes = torch.unique(classes_P, return_inverse=True, return_counts=True)
    counts_P: Tensor = len(classes_P) / (len(sizes) * sizes[index_P].double())
    return counts_P


def tells_classes_apart(losses_P: Tensor, classes_P: Tensor) -> bool:
    """Whether a model with these log losses is clearly better than any constant prediction could be. True if there is
    nothing to tell apart.

    One that only knows some classes shows that by the probability that it gives the right class. Where the task is hard for
    any model, only its loss does."""
    num_classes, counts_P = len(torch.unique(classes_P)), balanced(classes_P)
    if num_classes == 1 or float((counts_P * (-losses_P).exp()).mean()) * num_classes > _MIN_SKILL:
        return True
    gains_P = counts_P * (math.log(num_classes) - losses_P)
    return bool(gains_P.mean() > _MIN_STANDARD_ERRORS * gains_P.std() / math.sqrt(len(gains_P)) + _ROUNDING)


class ClassBalance:
    """Counts the classes in this rank's training batches. The `gate` knows what the model's outputs mean."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self.counts_C = torch.zeros(0, dtype=torch.int64, device="cpu")
        self.has_label_per_row: bool | None = None
        """Whether the rows of the logits are examples, and not tokens. By default, the shapes of the inputs tell."""

    def _is_of_classifier(self, batch: Batch) -> bool:
        """Two classes are left as they are: to balance them would only spoil the predicted risks."""
        logits, inputs, targets, _ = batch
        outputs = self._gate.outputs
        if type(logits) is not Tensor or logits.ndim != 2 or logits.shape[1] <= 2:
            return False
        if not (outputs.are_classes and outputs.class_axis % 2 == 1):
            return False
        if not isinstance(targets, Tensor) or targets.numel() != len(logits):
            return False
        if self.has_label_per_row is None:
            return any(len(each) == len(logits) for each in tensors_in(inputs))
        return self.has_label_per_row

    def add(self, batch: Batch) -> None:
        """Count a training batch, if it is a classifier's."""
        if self._is_of_classifier(batch):
            classes_B, is_given_B = _classes_of(batch)
            if len(self.counts_C) != batch.logits.shape[1]:
                self.counts_C = classes_B.new_zeros(batch.logits.shape[1])
            self.counts_C = self.counts_C.to(classes_B.device).index_add(0, classes_B, is_given_B.long())

    def applies_to(self, batch: Batch) -> bool:
        """Whether this batch has the classes that have been counted, as the other methods need."""
        return self._is_of_classifier(batch) and len(self.counts_C) == batch.logits.shape[1]

    def adjusted(self, logits_BC: Tensor) -> Tensor:
        """What these logits would be if the site's classes were equally frequent. The rarest count as less rare."""
        counts_C = self.counts_C.to(logits_BC.device) + 1.0
        return logits_BC - counts_C.clamp_min(counts_C.mean() / _MAX_RARITY).log()

    def weighted(self, batch: Batch) -> Tensor:
        """The logits of a counted batch, whose rows get less of a loss's gradient if their class is frequent."""
        classes_B, is_given_B = _classes_of(batch)
        factors_B = self.counts_C.sum() / ((self.counts_C > 0).sum() * self.counts_C[classes_B])
        factors_B = factors_B.clamp_max(1).where(is_given_B, 1.0).to(batch.logits.dtype)
        logits_BC = batch.logits.view_as(batch.logits)
        if logits_BC.requires_grad:
            logits_BC.register_hook(lambda gradient: gradient * factors_B[:, None])  # type: ignore[no-untyped-call]
        return logits_BC


def _classes_of(batch: Batch) -> tuple[Tensor, Tensor]:
    """The class of each row, and whether it has one."""
    targets_B = batch.targets.flatten().to(batch.logits.device)
    is_given_B = are_classes(targets_B, batch.logits)
    return targets_B.long() * is_given_B, is_given_B
