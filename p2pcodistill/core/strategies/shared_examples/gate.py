"""Evaluates a neighbour's table of predictions on the public examples as a whole, before it is used for distillation.

A table can be evaluated as soon as it arrives, since it has all of its sender's predictions. It passes if its log odds
correlate with the labels or, if too few examples have one, with the student's own predictions. That holds for sites with
different class frequencies, although their probabilities differ, and for different architectures. It does not hold for
inverted or corrupted predictions.

Tables are evaluated again whenever the student's own table is recomputed. Until the student has one, no table is used.

Axes of tensors: N shared examples, C classes.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.losses.criterion import IGNORED_CLASS, are_classes
from p2pcodistill.core.strategies.shared_examples.predictions import SharedPredictions
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import GateDecision

MIN_CORRELATION = 0.05
"""The minimum correlation with the student's predictions. Sites with the same classes reach 0.25 or more after burn-in,
and sites with mostly different classes 0.06 to 0.2."""
MIN_LABEL_CORRELATION = 0.1
"""The minimum correlation with the labels. Even sites with mostly different classes reach 0.15 or more, so this threshold
can be higher, which rejects more of the broken models that correlate by chance."""
CHANCE_DEVIATIONS = 2.0
"""With few examples, the correlation also has to be this many standard deviations above 0, its expected value by
chance."""
MIN_LABELS = 50
"""With fewer labels, or with labels of only one class, the student's predictions are the better reference."""


class PredictionGate:
    """Evaluates the tables in `bank`. Their loss on the labelled examples may exceed the student's by at most `margin`. A
    margin of 0 means no limit."""

    def __init__(self, own: SharedPredictions, bank: TeacherBank, margin: float) -> None:
        self._own, self._bank, self._margin = own, bank, margin
        labels = own.examples.labels
        if labels is None:
            labels = torch.full((own.examples.num_examples,), IGNORED_CLASS, device="cpu")
        self._labelled = are_classes(labels, own.table.logits_NC).nonzero().flatten()
        self._labels = labels[self._labelled]
        self._decisions: dict[str, GateDecision] = {}

    def admits(self, teacher: str) -> bool:
        """Whether this teacher's table may be used for distillation."""
        decision = self._decisions.get(teacher)
        return decision is not None and not decision.is_gated

    def decide(self, teacher: str) -> GateDecision | None:
        """Evaluate the teacher's current table. Returns the decision if that gates or readmits the teacher, and otherwise
        None."""
        if not self._own.is_renewed:
            return None
        own_NC = self._own.table.logits_NC.cpu().double()
        with self._bank.opened(teacher) as tensors:
            [theirs] = tensors.values()
            theirs_NC = theirs.cpu().double()
        decision = self._compare(teacher, theirs_NC, own_NC)
        before = self._decisions.get(teacher)
        self._decisions[teacher] = decision
        was_gated = before is not None and before.is_gated
        return None if decision.is_gated == was_gated else decision

    def _compare(self, teacher: str, theirs_NC: Tensor, own_NC: Tensor) -> GateDecision:
        loss = student_loss = None
        what, least, reference_NC, compared_NC = "this site's", MIN_CORRELATION, own_NC, theirs_NC
        if len(self._labels):
            labelled_NC = theirs_NC[self._labelled]
            loss = float(functional.cross_entropy(labelled_NC, self._labels))
            student_loss = float(functional.cross_entropy(own_NC[self._labelled], self._labels))
            if len(self._labels) >= MIN_LABELS and self._labels.min() < self._labels.max():
                what, least, compared_NC = "the labels", MIN_LABEL_CORRELATION, labelled_NC
                reference_NC = functional.one_hot(self._labels, theirs_NC.shape[1]).double()
        correlation = correlate(compared_NC, reference_NC)
        num_free = compared_NC.shape[0] * (compared_NC.shape[1] - 1)
        needed = max(least, CHANCE_DEVIATIONS * num_free**-0.5)
        why = ""
        if not correlation >= needed:
            why = (
                f"its predictions on the shared examples do not go with {what} (correlation {correlation:.2f}, {needed:.2f} "
                "or more is needed)"
            )
        elif loss is not None and student_loss is not None and 0 < self._margin < loss - student_loss:
            why = f"its loss on labelled shared examples is {loss:.3f}, the student's {student_loss:.3f}"
        return GateDecision(teacher, bool(why), loss, student_loss, why)


def correlate(theirs_NC: Tensor, reference_NC: Tensor) -> float:
    """Return the correlation between two tables of log odds, independently of the class priors. It is 0 if either table
    has the same prediction for all examples.

    Each row of `theirs` is normalised, so that a few very confident predictions cannot hide that the others are wrong.
    """
    theirs_NC = theirs_NC - theirs_NC.mean(1, keepdim=True)
    theirs_NC = functional.normalize(theirs_NC - theirs_NC.median(0).values)
    reference_NC = reference_NC - reference_NC.mean(1, keepdim=True)
    theirs_NC, reference_NC = theirs_NC - theirs_NC.mean(0), reference_NC - reference_NC.mean(0)
    norm = float(theirs_NC.norm() * reference_NC.norm())
    return float((theirs_NC * reference_NC).sum()) / norm if norm else 0.0
