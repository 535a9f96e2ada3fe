"""Computes each member's aggregation weight (*share*) in the global model, from its data size and its per-parameter
importance. It also has the cap on shares, and the class frequencies for label shift."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model import windows
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector
from p2pcodistill.federated.global_model.windows import VectorWindow

_MIN_EXCESS = 2
"""Importance stands out from this power of two on; rounding alone makes a difference of one."""
_LOWEST_EXCESS = torch.iinfo(torch.int8).min
_CAP_BYTES = 32
"""What a cap takes for each member and weight of a window."""
_BIAS = 64
"""What `root_exponents` makes of 1."""
_EXPONENTS = (-32, 8)
"""Importance is kept within these powers of two, so that no member's claim can be absurd."""
NO_IMPORTANCE = _EXPONENTS[0]
"""The importance of a weight that has had no gradient, or whose optimizer keeps no second moments."""


def root_exponents(moments: Tensor, divisor: float | Tensor) -> Tensor:
    """round(log2(sqrt(`moments` / `divisor`))) + `_BIAS` as int8, in the time of a copy: that is the highest byte of four
    times the quotient. Zero gives 0, and what is not finite 127 or -1."""
    return (moments.float() * (4 / divisor)).view(torch.int32).bitwise_right_shift_(24).to(torch.int8)


def importance_of(exponents_N: Tensor) -> Tensor:
    """The root of each weight's mean squared gradient, as the exponent of a power of two, from its `root_exponents`.

    It is not normalised: a site that has nothing left to learn, as with a single class, should count little everywhere.
    """
    return exponents_N.sub(_BIAS).clamp_(*_EXPONENTS)


@remote
def highest_exponent(owners: VectorShards, exponents_N: Tensor, turns: Collection[int]) -> float:
    """Among the `root_exponents` of these `turns` at one rank: 0 if nothing is measured, and infinite if a moment is."""
    parts = [exponents_N[owners.turns[turn]].numpy() for turn in turns]
    lowest, highest = min(part.min(initial=0) for part in parts), max(part.max(initial=0) for part in parts)
    return math.inf if lowest < 0 or highest == torch.iinfo(torch.int8).max else float(highest)


@remote
def with_importance(
    owners: VectorShards, told_N: Tensor | ConcatenatedVector, exponents_N: Tensor, turns: Collection[int]
) -> ConcatenatedVector:
    """At one rank: the importance that has been `told_N`, with that of these `turns` taken from their `root_exponents`."""
    importance = ConcatenatedVector(told_N) if isinstance(told_N, Tensor) else told_N
    for place in (owners.turns[turn] for turn in turns):
        importance = importance.replaced(place, importance_of(exponents_N[place]))
    return importance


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


@remote
class _Claim(NamedTuple):
    """What a member's shares go by."""

    weight: float
    has_importance: bool
    importance_N: Tensor | ConcatenatedVector

    @classmethod
    def of(cls, contribution: Contribution) -> _Claim:
        return cls(
            contribution.metadata.weight, contribution.metadata.has_importance, contribution.importance_N
        )


@remote
class AggregationWeights:
    """The fraction of its pseudo-gradient that a member adds to each parameter. If all members have the same information,
    these fractions sum to 1.

    `own` has the importance that this site has last published. A member that has published none is assumed to have the
    same. Beside the members that are `present`, those that are `gone` still count for the parameters that stand out in
    their importance, such as those of their own classes. All other parameters are trained at the full rate.
    """

    def __init__(
        self,
        own: Contribution,
        present: Collection[Contribution],
        gone: Collection[Contribution],
        max_share: float | None,
        owners: VectorShards,
    ) -> None:
        self._owners = owners
        self._own, self._present, self._max_share = _Claim.of(own), [*map(_Claim.of, present)], max_share
        self._step_ratio = _step_ratio([own.metadata, *(other.metadata for other in present)], max_share)
        comparable = filter(self._compares_with, map(_Claim.of, gone))
        self._gone = [(other, _median_excess(self._own, other, owners)) for other in comparable]

    def step(
        self,
        pseudo_gradient_N: Tensor,
        fragment: slice,
        add: Callable[[VectorWindow, Tensor], None],
        *,
        factor: float,
    ) -> None:
        """`add` the share of `factor` times `pseudo_gradient_N` to the contribution, in each window of a `fragment`."""

        def take(window: VectorWindow) -> None:
            add(window, self.of(window).mul_(factor).mul_(window.load(pseudo_gradient_N)))

        num_stacked = 0 if self._max_share is None else 1 + len(self._present)
        windows.map_windows(
            self._owners.copy_stream, [fragment], take, windows.WORK_BYTES + _CAP_BYTES * num_stacked
        )

    def of(self, window: VectorWindow) -> Tensor:
        """A new tensor with those of a window."""
        ones_P = torch.ones(window.size, dtype=torch.float32, device=window.device)
        excess_of = _Excess(self._own, window)
        ratios = (
            (self._size_ratio(other), excess_of(other).float().exp2_() if self._compares_with(other) else 1.0)
            for other in self._present
        )
        if self._max_share is None:
            for size_ratio, importance_ratio in ratios:
                ones_P.add_(importance_ratio, alpha=size_ratio)
            share_P = ones_P.reciprocal_()
        else:
            masses_MP = torch.stack([ones_P, *(ones_P * size * importance for size, importance in ratios)])
            masses_MP = masses_MP.minimum(cap_of(masses_MP, self._max_share))
            share_P = masses_MP[0] / masses_MP.sum(dim=0)
        if self._step_ratio != 1:
            share_P.mul_(self._step_ratio).clamp_(max=1.0)
        return self._beside_gone(share_P, excess_of) if self._gone else share_P

    def _beside_gone(self, share_P: Tensor, excess_of: _Excess) -> Tensor:
        ratio_P = torch.zeros_like(share_P)
        for other, median in self._gone:
            excess_P = excess_of(other).float().sub_(median)
            ratio_P += self._size_ratio(other) * excess_P.exp2() * (excess_P >= _MIN_EXCESS)
        least = 0.0 if self._max_share is None else 1 - self._max_share
        return share_P * (1 / (1 + share_P * ratio_P)).clamp(min=least)

    def _compares_with(self, other: _Claim) -> bool:
        return self._own.has_importance and other.has_importance

    def _size_ratio(self, other: _Claim) -> float:
        return other.weight / self._own.weight


class _Excess:
    """By how many powers of two the importance of another member is higher than the `own`, in a `window`."""

    def __init__(self, own: _Claim, window: VectorWindow) -> None:
        self._window = window
        self._own_P = functools.cache(functools.partial(window.load, own.importance_N))

    def __call__(self, other: _Claim) -> Tensor:
        return self._window.load(other.importance_N).clamp(*_EXPONENTS).sub_(self._own_P())


def _median_excess(own: _Claim, other: _Claim, owners: VectorShards) -> int:
    counts = torch.tensor(owners.each(_count_excess, owners, own, other), device="cpu").sum(0)
    return _LOWEST_EXCESS + int((2 * counts.cumsum(0) < owners.num_weights).sum())


@remote
def _count_excess(owners: VectorShards, own: _Claim, other: _Claim) -> list[int]:
    def count(window: VectorWindow) -> Tensor:
        return _Excess(own, window)(other).int().sub_(_LOWEST_EXCESS).bincount(minlength=-2 * _LOWEST_EXCESS)

    none = torch.zeros(-2 * _LOWEST_EXCESS, dtype=torch.int64, device="cpu")
    return [
        *sum(windows.map_windows_to_host(owners.copy_stream, [slice(0, owners.size)], count), none).tolist()
    ]


def _step_ratio(metadata_of: Sequence[ContributionMetadata], max_share: float | None) -> float:
    """The members' mean number of steps over that of the first. Without this factor, a large site that trains by epochs
    would count its size twice (FedNova; Wang et al. 2020)."""
    if not all(metadata.num_steps for metadata in metadata_of):
        return 1.0
    weights = capped({str(index): metadata.weight for index, metadata in enumerate(metadata_of)}, max_share)
    steps = capped({key: weights[key] * metadata_of[int(key)].num_steps for key in weights}, max_share)
    return sum(steps.values()) / sum(weights.values()) / metadata_of[0].num_steps


def class_rarities(class_counts: Sequence[float]) -> bytes:
    """What a site publishes of its class frequencies: each is rounded to a power of the square root of two."""
    return bytes(min(255, round(-2 * math.log2(share))) for share in _frequencies(class_counts).tolist())


def label_shift(class_counts: Sequence[float], metadata_of: Collection[ContributionMetadata]) -> Tensor:
    """log(the site's class frequencies) - log(those of all members whose metadata has theirs, the site's own included).

    A model that is trained with this added to its logits predicts for the frequencies of all (Menon et al. 2021).
    """
    told = [metadata for metadata in metadata_of if len(metadata.class_rarities) == len(class_counts)]
    if len(told) < 2:
        return torch.zeros(len(class_counts), device="cpu")
    rarities_MK = torch.tensor(
        [[*metadata.class_rarities] for metadata in told], dtype=torch.float64, device="cpu"
    )
    weights_M = torch.tensor([metadata.weight for metadata in told], dtype=torch.float64, device="cpu")
    overall_K = weights_M / weights_M.sum() @ (-math.log(2) / 2 * rarities_MK).softmax(1)
    return (_frequencies(class_counts).log() - overall_K.log()).float()


def _frequencies(class_counts: Sequence[float]) -> Tensor:
    counts_K = torch.tensor(class_counts, dtype=torch.float64, device="cpu") + 1.0
    return counts_K / counts_K.sum()
