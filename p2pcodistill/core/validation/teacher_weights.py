"""Derives distillation weights from validation losses. A teacher's weight is its *odds*: its coefficient in the best
ensemble, divided by the student's."""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterable, Mapping

from p2pcodistill.core.losses.mixture import MixtureLoss

MAX_WEIGHT = 2.0
"""The upper bound on the sum of all teachers' weights. With SGD, the distillation loss acts like a higher learning
rate."""
MAX_AVERAGING_WEIGHT = 0.3
"""The bound for teachers that the site also averages with. They resemble the student, so the validation loss hardly
distinguishes them from it."""
MAX_UNDERCONFIDENT_WEIGHT = 0.25
"""The bound for an underconfident student, whose validation loss falls if its logits are sharpened. It still has to learn
from the labels, and soft targets slow that down, even those of a far better teacher. Also, with losses that always reward
sharper logits, such as a soft Dice loss, a marginally better teacher would otherwise get the highest weight."""
MAX_UNCERTAIN_WEIGHT, MAX_UNCERTAIN_WEIGHT_FOR_NUMBERS = 0.25, 0.5
"""The bounds for a fit on at most `_FEW_POSITIONS`, where noise often decides which model is better. A regression target
carries more information about a model than a class label."""
_FEW_POSITIONS, _ENOUGH_POSITIONS = 48, 128
"""Between these numbers of validation positions, the bound rises linearly to `MAX_WEIGHT`, as the noise of a fit falls."""
ODDS = (0.25, 1.0, 2.0)
"""The candidate odds for each teacher, besides 0."""
_TIE = 1e-5
"""A small penalty on the weights, so that the lower weight wins if two losses only differ by rounding."""
_UNKNOWN_GAP = 1e3


def select_teacher_weights(
    loss_of: MixtureLoss,
    groups: Iterable[Collection[str]],
    *,
    max_weight: float,
) -> dict[str, float]:
    """Forward selection: teachers join the mixture from the best to the worst, each with the best of the `ODDS`.

    The `groups` are the tables of the topology's schedule. A teacher gets its weight from the first group that contains
    it. That weight is NaN if the teacher makes the loss NaN."""
    measured = functools.cache(lambda pairs: loss_of(dict(pairs)))

    def score(odds: Mapping[str, float]) -> float:
        loss = measured(tuple(odds.items()))
        return loss + _TIE * abs(loss) * sum(odds.values())

    weights: dict[str, float] = {}
    for names in groups:
        if weights.keys() >= set(names):
            continue
        sound = [name for name in names if not math.isnan(score({name: 1.0}))]
        odds: dict[str, float] = {}
        for name in sorted(sound, key=lambda name: score({name: 1.0})):
            odds = min(odds, *(capped(odds | {name: each}, MAX_WEIGHT) for each in ODDS), key=score)
        odds = capped(odds, max_weight)
        weights = {
            name: round(odds.get(name, 0.0), 3) if name in sound else math.nan for name in names
        } | weights
    return weights


def max_weight_for(num_positions: float, *, are_numbers: bool) -> float:
    """Return the upper bound on the total weight for a fit on this many examples, tokens or pixels."""
    certainty = min(1.0, max(0.0, (num_positions - _FEW_POSITIONS) / (_ENOUGH_POSITIONS - _FEW_POSITIONS)))
    least = MAX_UNCERTAIN_WEIGHT_FOR_NUMBERS if are_numbers else MAX_UNCERTAIN_WEIGHT
    return least + certainty * (MAX_WEIGHT - least)


def with_generalisation_gap(
    loss_of: MixtureLoss, training_loss: float, held_out_loss: float | None
) -> MixtureLoss:
    """Correct `loss_of` for batches that the student may have memorised: add its generalisation gap, multiplied by its
    coefficient in the mixture. If the gap is unknown, a very large one is assumed, so that the loss only ranks the
    teachers."""
    gap = (
        _UNKNOWN_GAP * (1 + abs(training_loss))
        if held_out_loss is None
        else max(0.0, held_out_loss - training_loss)
    )
    return lambda odds: loss_of(odds) + gap / (1 + sum(odds.values()))


def capped(odds: Mapping[str, float], max_total: float) -> dict[str, float]:
    """The `odds`, scaled down to this total if they exceed it."""
    excess = max(1.0, sum(odds.values()) / max_total)
    return {name: each / excess for name, each in odds.items()}
