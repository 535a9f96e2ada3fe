"""From losses to distillation weights: a teacher's weight is its odds against the student in the best mixture.

`search` tries mixtures on a loss of the site's own. `stack` needs no trials, but only serves the log loss and the squared
error. A good ensemble does not always make a good teacher, and the other functions correct for that.

Axes of tensors: P predictions with a label, M models (the student first).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor

from p2pcodistill.core.teachers.batch_checks import MAX_LOGIT
from p2pcodistill.core.teachers.class_balance import balanced, tells_classes_apart
from p2pcodistill.core.teachers.mixture import best_shares

MAX_WEIGHT = 2.0
"""Of all teachers together. With SGD, the distillation loss acts like a higher learning rate."""
MAX_AVERAGING_WEIGHT = 0.3
"""Of teachers whose weights are averaged in, too. They resemble the student, so that the labels hardly tell them apart."""
MIN_SHARE = 0.05
"""A teacher whose share of the mixture is less, divided by the number of teachers, is not worth its forward pass."""
ODDS = (0.25, 1.0, 2.0)
"""What `search` tries for each teacher, besides 0."""
_UNKNOWN_GAP = 1e6

MixtureLoss: TypeAlias = Callable[[Mapping[str, float]], float]
"""The loss of the mixture in which these teachers have these odds against the student; the same on every rank."""


class Conditions(NamedTuple):
    """What is known besides the losses."""

    tables: Sequence[Iterable[str]]
    """The groups of teachers that teach together, in the order of their next turns."""
    max_weight: float
    is_data_fresh: bool
    """Whether the student's training batches are new to it."""
    is_memorised: bool
    """Whether the losses are those of batches that the student has trained on."""
    held_out_loss: float | None


class LabelLosses(NamedTuple):
    """How one model does on each label."""

    losses_P: Tensor
    underconfidence_P: Tensor


class Labels(NamedTuple):
    """A sample of labels, and how the models do on them."""

    classes_P: Tensor
    """All 0 unless they are those of a classifier with more than two classes."""
    entropies_P: Tensor
    student: LabelLosses
    teachers: dict[str, LabelLosses]


def search(loss_of: MixtureLoss, teachers: Sequence[str], conditions: Conditions) -> dict[str, float]:
    """Forward selection: the teachers join the mixture from the best to the worst, each with the best of the `ODDS`.

    The weight is NaN for a teacher that makes the loss NaN."""
    measured: dict[frozenset[tuple[str, float]], float] = {}

    def score(odds: Mapping[str, float]) -> float:
        key = frozenset(odds.items())
        if key not in measured:
            measured[key] = loss_of(odds)
        if conditions.is_memorised:
            gap = generalisation_gap(measured[frozenset()], conditions.held_out_loss)
            return measured[key] + gap / (1 + sum(odds.values()))
        return measured[key]

    def weigh(names: list[str]) -> dict[str, float]:
        odds: dict[str, float] = {}
        for name in sorted(names, key=lambda name: score({name: 1.0})):
            odds = min(odds, *(_capped(odds | {name: each}, MAX_WEIGHT) for each in ODDS), key=score)
        shares_M = torch.tensor([1.0, *(odds.get(name, 0.0) for name in names)], device="cpu")
        shares_M /= shares_M.sum()
        if odds and conditions.is_data_fresh:
            shares_M = discount_weaker(shares_M)
        return _odds_of(names, shares_M, conditions.max_weight)

    score({})
    sound = [name for name in teachers if not math.isnan(score({name: 1.0}))]
    return dict.fromkeys(teachers, math.nan) | _in_turns(weigh, sound, conditions)


def stack(labels: Labels, conditions: Conditions, *, are_numbers: bool) -> dict[str, float]:
    """The odds in the likeliest mixture. A classifier's classes count equally (`class_balance`)."""
    resting = dict.fromkeys(labels.teachers, 0.0)
    theirs = {
        name: each
        for name, each in labels.teachers.items()
        if tells_classes_apart(each.losses_P, labels.classes_P)
    }
    if not theirs:
        return resting
    has_classes = bool(labels.classes_P.any())
    counts_P = balanced(labels.classes_P)
    best_loss = min(float(each.losses_P.mean()) for each in theirs.values())
    own_P = labels.student.losses_P
    if conditions.is_memorised and own_P.mean() < best_loss:
        # Mixed or smoothed targets add their entropy to any model's loss, and validation labels have none.
        own_P = own_P + generalisation_gap(
            float((own_P - labels.entropies_P).mean()), conditions.held_out_loss
        )
    own_loss = float(own_P.mean())
    # For numbers, this gives the log loss of normal errors that are as large as the best model's.
    unit = 2 * max(min(own_loss, best_loss), 1 / MAX_LOGIT**2) if are_numbers else 1.0

    def penalty(teacher: LabelLosses) -> float:
        if not has_classes:
            return lag_penalty(teacher, own_loss, best_loss)
        if conditions.is_memorised:
            return 0.0
        return underconfidence_penalty(teacher, labels.student, counts_P)

    def weigh(names: list[str]) -> dict[str, float]:
        losses = [theirs[name].losses_P + penalty(theirs[name]) for name in names]
        shares_M = best_shares(torch.stack([own_P, *losses], 1) / unit, counts_P)
        if conditions.is_data_fresh and not has_classes:
            shares_M = discount_weaker(shares_M)
        return _odds_of(names, shares_M, conditions.max_weight)

    return resting | _in_turns(weigh, list(theirs), conditions)


def generalisation_gap(training_loss: float, held_out_loss: float | None) -> float:
    """What is added to the student's loss on batches that it may know by heart. If that is unknown, it is so much that
    only the teachers compete."""
    if held_out_loss is None:
        return _UNKNOWN_GAP * (1 + abs(training_loss))
    return max(0.0, held_out_loss - training_loss)


def underconfidence_penalty(teacher: LabelLosses, student: LabelLosses, counts_P: Tensor) -> float:
    """Classifiers that are both underconfident have much left to learn from the labels, and slow each other down.

    That is less so the further the teacher is ahead: with label smoothing, it stays underconfident for good."""

    def mean(values_P: Tensor) -> float:
        return float((counts_P * values_P).mean().nan_to_num())

    lead = max(0.0, mean(student.losses_P - teacher.losses_P))
    return max(0.0, min(mean(teacher.underconfidence_P), mean(student.underconfidence_P)) - lead)


def lag_penalty(teacher: LabelLosses, student_loss: float, best_teacher_loss: float) -> float:
    """How far a teacher is behind both the student and the best teacher. A mixture gains from an overfitted model because
    its errors differ, but a student would learn these errors."""
    return max(0.0, float(teacher.losses_P.mean()) - max(student_loss, best_teacher_loss))


def discount_weaker(shares_M: Tensor) -> Tensor:
    """This squares the odds of a single teacher, if they are below 1. A weaker teacher helps against overfitting, but holds
    back a student whose data are new."""
    own, theirs = shares_M[:1], shares_M[1:]
    return torch.cat([own, theirs * (theirs / theirs.max() * (theirs.sum() / own).clamp_max(1))])


def _odds_of(names: Sequence[str], shares_M: Tensor, max_weight: float) -> dict[str, float]:
    theirs = shares_M[1:] * (shares_M[1:] >= MIN_SHARE / len(names))
    odds = _capped(dict(zip(names, (theirs / shares_M[0]).tolist(), strict=True)), max_weight)
    return {name: round(each, 3) for name, each in odds.items()}


def _capped(odds: Mapping[str, float], max_total: float) -> dict[str, float]:
    excess = max(1.0, sum(odds.values()) / max_total)
    return {name: each / excess for name, each in odds.items()}


def _in_turns(
    weigh: Callable[[list[str]], dict[str, float]], teachers: Sequence[str], conditions: Conditions
) -> dict[str, float]:
    """Weigh each teacher together with those beside which it teaches next."""
    weights: dict[str, float] = {}
    for table in conditions.tables:
        names = [name for name in table if name in teachers]
        if not weights.keys() >= set(names):
            weights = weigh(names) | weights
    return weights
