"""The global model as one site knows it: the start, and the sum of the contributions that it holds."""

from __future__ import annotations

import hashlib
import math
import statistics
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from p2pcodistill.checkpoint.codec.reference import raw_bytes
from p2pcodistill.strategies.global_model.contribution import Contribution
from p2pcodistill.strategies.global_model.shares import capped
from p2pcodistill.strategies.global_model.vectors import Amounts, StoredVector, pieces


class Term(NamedTuple):
    """What a member adds to the start: its `amounts`, times what a cap leaves of them."""

    amounts: Amounts
    factor: float

    def of(self, piece: slice) -> Tensor:
        """A new tensor with this piece of it, in float32."""
        values_P = self.amounts[piece].float()
        return values_P if self.factor == 1 else values_P.mul_(self.factor)


class ContributionSum:
    """Holds the contributions that count. Their sum is not kept: whoever needs it adds it up piece by piece.

    With `max_share`, a contribution that is longer than that share of all is shortened to it.
    """

    def __init__(self, start_N: Tensor | StoredVector, max_share: float | None = None) -> None:
        self._start_N, self._max_share = start_N, max_share
        self._lengths: dict[str, float] = {}
        self.counted: dict[str, Contribution] = {}
        """The contributions that are part of the global model, in the order of the members' names."""
        self.factors: dict[str, float] = {}
        """What is left of those that the cap shortens."""
        self.on_change: Callable[[Mapping[str, Term]], None] = lambda _before: None
        """Called with the earlier `terms` whenever the global model has changed."""

    def put(self, member: str, contribution: Contribution) -> bool:
        """Take a newer version of the contribution of `member`. Returns whether the global model has changed."""
        before = self.terms
        self.counted = dict(sorted((self.counted | {member: contribution}).items()))
        if member in before and before[member].amounts.equals(contribution.amounts):
            return False
        if self._max_share is not None:
            self._lengths[member] = _length(contribution.amounts)
            lengths = self._lengths
            least = statistics.median_high(lengths.values())  # so that most members are never held
            kept = {name: max(least, length) for name, length in capped(lengths, self._max_share).items()}
            self.factors = {
                name: kept[name] / lengths[name] for name in lengths if kept[name] < lengths[name]
            }
        self.on_change(before)
        return True

    @property
    def terms(self) -> dict[str, Term]:
        """Those of all members, in the order of their names."""
        return {name: Term(each.amounts, self.factors.get(name, 1.0)) for name, each in self.counted.items()}

    @property
    def weights(self) -> dict[str, float]:
        """How much each member counts by its size."""
        return capped({name: each.note.weight for name, each in self.counted.items()}, self._max_share)

    def add_up(self, piece: slice, terms: Mapping[str, Term]) -> Tensor:
        """A new tensor with this piece of the start and the `terms`. Their order is fixed, so that it has the same bits on
        every machine."""
        sum_P = torch.zeros(piece.stop - piece.start, dtype=torch.float32, device="cpu")
        for term in terms.values():
            sum_P += term.of(piece)
        return sum_P.add_(self._start_N[piece])

    def digest(self, buffers: Mapping[str, Tensor]) -> str:
        """The name of the global model: the beginning of the SHA-256 of its trained weights and its `buffers`."""
        terms = self.terms
        weights = (self.add_up(piece, terms) for piece in pieces(len(self._start_N)))
        return digest_of(weights, [buffers[name] for name in sorted(buffers)])

    def buffers(self) -> dict[str, Tensor]:
        """The buffers of the global model: the members' mean by weight, or under a cap their median. Whole numbers are those
        of the first member. Those of a member that has not finished belong to other weights, and are left out."""
        counted = [*self.counted.values()]
        trained = [each for each in counted if each.note.num_exchanges] or counted
        trained = [each for each in trained if each.note.is_final and each.note.step] or trained
        total_weight = sum(each.note.weight for each in trained)
        means = {}
        for name, first in trained[0].buffers.items() if trained else ():
            if not first.is_floating_point() or all(
                torch.equal(first, each.buffers[name]) for each in trained
            ):
                means[name] = first
            elif self._max_share is not None:
                means[name] = torch.stack([each.buffers[name] for each in trained]).median(dim=0).values
            else:
                mean = torch.zeros_like(first, dtype=torch.float64)
                for each in trained:
                    mean += each.buffers[name].double() * (each.note.weight / total_weight)
                means[name] = mean.to(first.dtype)
        return means


def _length(amounts: Amounts) -> float:
    """The Euclidean norm, with the same bits on every machine: whole numbers add up in any order."""
    largest = max((float(amounts[piece].abs().max()) for piece in pieces(len(amounts))), default=0.0)
    if not largest:
        return 0.0
    unit = math.ldexp(1.0, math.frexp(largest)[1] - 20)
    wholes = (amounts[piece].float().div_(unit).round_().long() for piece in pieces(len(amounts)))
    return unit * math.isqrt(sum(int(whole_P.square_().sum()) for whole_P in wholes))


def digest_of(*groups: Iterable[Tensor]) -> str:
    """The beginning of the SHA-256 of the bytes of all these tensors."""
    digest = hashlib.sha256()
    for group in groups:
        for tensor in group:
            digest.update(raw_bytes(tensor).numpy().data)
    return digest.hexdigest()[:16]
