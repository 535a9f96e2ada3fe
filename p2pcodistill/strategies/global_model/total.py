"""The global model as one site knows it: the start, and the sum of the contributions that it holds."""

from __future__ import annotations

import hashlib
import math
import statistics
from collections.abc import Mapping

import torch
from torch import Tensor

from p2pcodistill.checkpoint.codec.reference import raw_bytes
from p2pcodistill.strategies.global_model.contribution import Contribution
from p2pcodistill.strategies.global_model.shares import capped

_PIECE = 1 << 16


class Total:
    """Follows the contributions of all members. Without a cap, taking one is one pass over the weights, however many members
    there are.

    With `max_share`, a contribution that is longer than that share of all is shortened to it.
    """

    def __init__(self, start_N: Tensor, max_share: float | None = None) -> None:
        self._start_N, self._max_share = start_N, max_share
        self._lengths: dict[str, float] = {}
        self.counted: dict[str, Contribution] = {}
        """The contributions that are part of the global model, in the order of the members' names."""
        self.factors: dict[str, float] = {}
        """What is left of those that the cap shortens."""
        self.weights_N = start_N.clone()
        """The global model. Its last bits depend on the order of arrivals; those of `exact` do not."""

    def put(self, member: str, contribution: Contribution) -> bool:
        """Take a newer version of the contribution of `member`. Returns whether the global model has changed."""
        before, was_capped = self.counted.get(member), bool(self.factors)
        self.counted = dict(sorted((self.counted | {member: contribution}).items()))
        if before is not None and torch.equal(before.amounts_N, contribution.amounts_N):
            return False
        if self._max_share is not None:
            self._lengths[member] = _length(contribution.amounts_N)
            lengths = self._lengths
            least = statistics.median_high(lengths.values())  # so that most members are never held
            kept = {name: max(least, length) for name, length in capped(lengths, self._max_share).items()}
            self.factors = {
                name: kept[name] / lengths[name] for name in lengths if kept[name] < lengths[name]
            }
        if before is None or was_capped or self.factors:
            self.weights_N = self.exact()
        else:
            self.weights_N += contribution.amounts_N.float() - before.amounts_N
        return True

    @property
    def weights(self) -> dict[str, float]:
        """How much each member counts by its size."""
        return capped({name: each.note.weight for name, each in self.counted.items()}, self._max_share)

    def amounts_of(self, member: str) -> Tensor:
        """What `member` adds to the start."""
        amounts_N = self.counted[member].amounts_N.float()
        return amounts_N * self.factors[member] if member in self.factors else amounts_N

    def exact(self) -> Tensor:
        """The global model, added up in one fixed order, so that it has the same bits on every machine."""
        total_N = torch.zeros_like(self._start_N)
        for member in self.counted:
            total_N += self.amounts_of(member)
        return total_N + self._start_N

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


def _length(amounts_N: Tensor) -> float:
    """The Euclidean norm of what a frame carries, with the same bits on every machine: whole numbers add up in any order."""
    largest = float(amounts_N.abs().max().half()) if amounts_N.numel() else 0.0
    if not largest:
        return 0.0
    unit = math.ldexp(1.0, math.frexp(largest)[1] - 20)
    squares = (
        int((piece_P.half().double() / unit).round().long().square().sum())
        for piece_P in torch.split(amounts_N, _PIECE)
    )
    return unit * math.isqrt(sum(squares))


def digest_of(weights_N: Tensor, buffers: Mapping[str, Tensor]) -> str:
    """The name of a global model: the beginning of the SHA-256 of its trained weights and its buffers."""
    digest = hashlib.sha256()
    for tensor in (weights_N, *(buffers[name] for name in sorted(buffers))):
        digest.update(raw_bytes(tensor).numpy().data)
    return digest.hexdigest()[:16]
