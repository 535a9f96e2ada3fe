"""How much each member counts: shares by size and importance, class frequencies, and what is too large to count at all."""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from p2pcodistill.strategies.global_model.contribution import Contribution, Note, rms

MAX_PROGRESS_RATIO = 10.0
"""A member whose weights move this many times as far in an interval as those of the others has diverged."""
_EXPONENTS = (-32, 8)
"""Importance is kept within these powers of two, so that no member's claim can be absurd."""


def importance_of(second_moments_N: Tensor) -> Tensor | None:
    """The root of each weight's mean squared gradient, as the exponent of a power of two; None if there is nothing to tell.

    It is not normalised: a site that has nothing left to learn, as with a single class, should count little everywhere.
    """
    if not 0 < float(second_moments_N.mean()) < math.inf:
        return None
    return (second_moments_N.log2() / 2).round().clamp(*_EXPONENTS).to(torch.int8)


def share_of(own: Contribution, others: Collection[Contribution]) -> Tensor:
    """The share of its own progress that a member adds to each weight. Where all members know the same, these add up to 1.

    `own` has the importance that was last told to the others. Whoever has told none is taken to have the same.
    """
    total = torch.ones((), device="cpu")
    for other in others:
        ratio = torch.tensor(other.note.weight / own.note.weight, device="cpu")
        if own.note.has_importance and other.note.has_importance:
            ratio = ratio * (other.importance_N.clamp(*_EXPONENTS) - own.importance_N).float().exp2()
        total = total + ratio
    return (_step_ratio([own.note, *(other.note for other in others)]) / total).clamp(max=1.0)


def _step_ratio(notes: Sequence[Note]) -> float:
    """The members' mean number of steps over that of the first. Without this factor, a large site that trains by epochs
    would count its size twice (FedNova; Wang et al. 2020)."""
    if not all(note.num_steps for note in notes):
        return 1.0
    mean_steps = sum(note.weight * note.num_steps for note in notes) / sum(note.weight for note in notes)
    return mean_steps / notes[0].num_steps


def largest_progress(contribution: Contribution) -> float:
    """How far a member has moved in one interval: as it says, or as its contribution shows if that is farther."""
    note = contribution.note
    return max(note.largest_progress, rms(contribution.amounts_N) / max(1, note.num_exchanges))


def usual_progress(others: Collection[tuple[Note, float]], *, num_exchanges: int, start_rms: float) -> float:
    """What a member's progress is compared with after `num_exchanges`; infinite if there is nothing to compare with.

    `others` are the notes of the other members, each with its `largest_progress`. Those far behind do not count, since they
    may still be warming up. Of two members, either may be the odd one, so the weights themselves set a floor.
    """
    known = [largest for note, largest in others if largest > 0 and 2 * note.num_exchanges >= num_exchanges]
    if not known:
        return math.inf
    floor = start_rms / MAX_PROGRESS_RATIO if len(known) == 1 else 0.0
    return max(statistics.median_low(known), floor)


def find_diverged(members: Mapping[str, tuple[Note, float]], *, start_rms: float) -> dict[str, str]:
    """The members whose contributions are left out, and why. Everybody who holds the same versions finds the same ones."""
    diverged = {}
    for name, (note, largest) in members.items():
        others = [known for other, known in members.items() if other != name]
        usual = usual_progress(others, num_exchanges=note.num_exchanges, start_rms=start_rms)
        if largest > MAX_PROGRESS_RATIO * usual:
            diverged[name] = (
                f"its weights moved {largest / usual:.0f} times as far as those of the other members"
            )
    return diverged


def class_rarities(class_counts: Sequence[float]) -> bytes:
    """What a site tells of its class frequencies: each is rounded to a power of the square root of two."""
    return bytes(min(255, round(-2 * math.log2(share))) for share in _frequencies(class_counts).tolist())


def label_shift(class_counts: Sequence[float], notes: Collection[Note]) -> Tensor:
    """log(the site's class frequencies) - log(those of all members whose `notes` tell theirs, the site's own included).

    A model that is trained with this added to its logits predicts for the frequencies of all (Menon et al. 2021).
    """
    told = [note for note in notes if len(note.class_rarities) == len(class_counts)]
    rarities_MK = torch.tensor([[*note.class_rarities] for note in told], dtype=torch.float64, device="cpu")
    weights_M = torch.tensor([note.weight for note in told], dtype=torch.float64, device="cpu")
    overall_K = weights_M / weights_M.sum() @ (-math.log(2) / 2 * rarities_MK).softmax(1)
    if len(told) < 2:
        return torch.zeros(len(class_counts), device="cpu")
    return (_frequencies(class_counts).log() - overall_K.log()).float()


def _frequencies(class_counts: Sequence[float]) -> Tensor:
    counts_K = torch.tensor(class_counts, dtype=torch.float64, device="cpu") + 1.0
    return counts_K / counts_K.sum()
