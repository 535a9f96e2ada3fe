"""How much each member counts: shares by size and importance, the cap on them, and class frequencies."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from p2pcodistill.strategies.global_model.contribution import Contribution, Note

_MIN_EXCESS = 2
"""Importance stands out from this power of two on; rounding alone makes a difference of one."""
_PIECE = 1 << 16
"""Under a cap, all members are compared for this many weights at a time."""
_EXPONENTS = (-32, 8)
"""Importance is kept within these powers of two, so that no member's claim can be absurd."""


def importance_of(second_moments_N: Tensor) -> Tensor | None:
    """The root of each weight's mean squared gradient, as the exponent of a power of two; None if there is nothing to tell.

    It is not normalised: a site that has nothing left to learn, as with a single class, should count little everywhere.
    """
    if not 0 < float(second_moments_N.mean()) < math.inf:
        return None
    return (second_moments_N.log2() / 2).round().clamp(*_EXPONENTS).to(torch.int8)


def cap_of(masses_M: Tensor, max_share: float) -> Tensor:
    """The most that one member may count, so that none has more than `max_share` of what then remains of all. The first axis
    has the members. Too few of them for that count equally."""
    num_members = len(masses_M)
    share = max(max_share, 1 / num_members)
    # With the k largest held to it, the cap is that share of k times itself and the rest.
    rests_M = masses_M.sort(dim=0).values.cumsum(dim=0).flip(0)
    caps = [rests_M[k] * (share / (1 - k * share)) for k in range(num_members) if k * share < 1 - 1e-9]
    return torch.stack(caps).amin(dim=0)


def capped(masses: Mapping[str, float], max_share: float | None) -> dict[str, float]:
    """What counts of these `masses` under the run's cap, if it has one."""
    if max_share is None or not masses:
        return dict(masses)
    cap = float(cap_of(torch.tensor([*masses.values()], dtype=torch.float64, device="cpu"), max_share))
    return {name: min(mass, cap) for name, mass in masses.items()}


def share_of(own: Contribution, others: Collection[Contribution], max_share: float | None = None) -> Tensor:
    """The share of its own progress that a member adds to each weight. Where all members know the same, these add up to 1.

    `own` has the importance that was last told to the others. Whoever has told none is taken to have the same.
    """
    if max_share is None:
        share_N = 1 / sum((_ratio(own, other, slice(None)) for other in others), torch.ones((), device="cpu"))
    else:
        pieces = [slice(at, at + _PIECE) for at in range(0, max(1, len(own.importance_N)), _PIECE)]
        share_N = torch.cat([_capped_share(own, others, piece, max_share) for piece in pieces])
    return (_step_ratio([own.note, *(other.note for other in others)], max_share) * share_N).clamp(max=1.0)


def sparing(
    share_N: Tensor, own: Contribution, gone: Collection[Contribution], max_share: float | None
) -> Tensor:
    """`share_N`, with the members that are `gone` still counting for the weights that stand out in their importance, such as
    those of their own classes. All other weights are learnt at full pace."""
    ratio_N = torch.zeros((), device="cpu")
    for other in gone:
        if own.note.has_importance and other.note.has_importance and len(own.importance_N):
            excess_N = other.importance_N.clamp(*_EXPONENTS) - own.importance_N
            excess_N = (excess_N - excess_N.median()).float()
            ratio_N = ratio_N + other.note.weight / own.note.weight * excess_N.exp2() * (
                excess_N >= _MIN_EXCESS
            )
    return share_N * (1 / (1 + share_N * ratio_N)).clamp(min=0.0 if max_share is None else 1 - max_share)


def _ratio(own: Contribution, other: Contribution, piece: slice) -> Tensor:
    """How many times as much as `own` the `other` counts."""
    ratio = torch.tensor(other.note.weight / own.note.weight, device="cpu")
    if not (own.note.has_importance and other.note.has_importance):
        return ratio
    return ratio * (other.importance_N[piece].clamp(*_EXPONENTS) - own.importance_N[piece]).float().exp2()


def _capped_share(
    own: Contribution, others: Collection[Contribution], piece: slice, max_share: float
) -> Tensor:
    ones_P = torch.ones(len(own.importance_N[piece]), device="cpu")
    masses_MP = torch.stack([ones_P, *(ones_P * _ratio(own, other, piece) for other in others)])
    masses_MP = masses_MP.minimum(cap_of(masses_MP, max_share))
    return masses_MP[0] / masses_MP.sum(dim=0)


def _step_ratio(notes: Sequence[Note], max_share: float | None) -> float:
    """The members' mean number of steps over that of the first. Without this factor, a large site that trains by epochs
    would count its size twice (FedNova; Wang et al. 2020)."""
    if not all(note.num_steps for note in notes):
        return 1.0
    weights = capped({str(index): note.weight for index, note in enumerate(notes)}, max_share)
    steps = capped({key: weights[key] * notes[int(key)].num_steps for key in weights}, max_share)
    return sum(steps.values()) / sum(weights.values()) / notes[0].num_steps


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
