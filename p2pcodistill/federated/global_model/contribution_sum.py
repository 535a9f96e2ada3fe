"""One site's copy of the global model: the initial weights, plus the sum of the members' contributions that it has
received."""

from __future__ import annotations

import functools
import hashlib
import math
import statistics
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.reference import raw_bytes
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model import windows
from p2pcodistill.federated.global_model.aggregation_weights import capped
from p2pcodistill.federated.global_model.contribution import Contribution
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import StoredVector, WeightDeltas, as_tensor
from p2pcodistill.federated.global_model.windows import VectorWindow

_WHOLE_BITS = 20


@remote
class ContributionTerm(NamedTuple):
    """One member's term of the sum: its `amounts`, times the factor that the cap on its share imposes."""

    amounts: WeightDeltas
    factor: float

    def of(self, window: VectorWindow) -> Tensor:
        """A new tensor with this window of it, in float32."""
        values_P = window.floats(self.amounts)
        return values_P if self.factor == 1 else values_P.mul_(self.factor)


@remote
class ModelSum(NamedTuple):
    """The global model at one moment: its initial weights, and the `terms` of all members in the order of their names."""

    start_N: Tensor | StoredVector
    terms: Mapping[str, ContributionTerm]

    def of(self, window: VectorWindow) -> Tensor:
        """A new tensor with this window of it. The order is fixed, and no product is fused with a sum, so that it has the
        same bits on every processor and GPU."""
        if not self.terms:
            return window.load(self.start_N) + 0.0
        terms = (term.of(window) for term in self.terms.values())
        return functools.reduce(Tensor.add_, terms).add_(window.load(self.start_N))

    def at(self, place: slice, where: NDArray[np.int64] | slice) -> Tensor:
        """Some of its numbers within a `place`, with the bits that `of` gives."""
        start_K = as_tensor(self.start_N)[place].numpy()[where]
        sum_K = torch.zeros(len(start_K), dtype=torch.float32, device="cpu")
        for term in self.terms.values():
            sum_K += torch.from_numpy(term.amounts[place].numpy()[where]).float().mul_(term.factor)
        return sum_K.add_(torch.from_numpy(start_K))

    def fill(self, owners: VectorShards, vector_N: Tensor) -> None:
        """Write it into this rank's vector."""
        windows.map_windows(
            owners.copy_stream, owners.turns, lambda window: window.store(vector_N, self.of(window))
        )

    def streamed(self, copy_stream: CopyStream, place: slice) -> Iterator[Tensor]:
        """This `place` of it on the host, window by window."""
        return windows.stream_windows(copy_stream, place, self.of)

    def digests(self, owners: VectorShards) -> dict[int, str]:
        """Of each of this rank's fragments."""
        return {
            index: digest_of(self.streamed(owners.copy_stream, place))
            for index, place in owners.places.items()
        }


class ContributionSum:
    """Holds the accepted contributions. Their sum is not stored: it is computed window by window when it is needed.

    With `max_share`, a contribution whose norm exceeds that share of all is scaled down to it.
    """

    is_separable = True
    """Whether a member's contribution can be left out of the `sum`."""

    def __init__(self, start_N: Tensor | StoredVector, max_share: float | None, owners: VectorShards) -> None:
        self._start_N, self._max_share, self.owners = start_N, max_share, owners
        self._lengths: dict[str, float] = {}
        self.counted: dict[str, Contribution] = {}
        """The contributions that are part of the global model, in the order of the members' names."""
        self.factors: dict[str, float] = {}
        """What is left of those that the cap shortens."""

    def put(self, member: str, contribution: Contribution) -> frozenset[int]:
        """Take a newer version of the contribution of `member`. Returns the turns in which the global model has changed."""
        before, factors, owners = self.sum(), self.factors, self.owners
        self.counted = dict(sorted((self.counted | {member: contribution}).items()))
        turns = owners.all_turns
        if member in before.terms:
            old = before.terms[member].amounts
            turns = frozenset().union(*owners.each(_differing_turns, owners, old, contribution.amounts))
        if not turns:
            return turns
        if self._max_share is not None:
            self._lengths[member] = exact_length(contribution.amounts, owners)
            lengths = self._lengths
            least = statistics.median_high(lengths.values())  # so that most members are never held
            kept = {name: max(least, length) for name, length in capped(lengths, self._max_share).items()}
            self.factors = {
                name: kept[name] / lengths[name] for name in lengths if kept[name] < lengths[name]
            }
        if self.factors != factors:
            turns = owners.all_turns
        return turns

    def sum(self, without: str | None = None) -> ModelSum:
        """The global model as it is now, `without` the contribution of one member."""
        counted = (item for item in self.counted.items() if item[0] != without)
        return ModelSum(
            self._start_N,
            {name: ContributionTerm(each.amounts, self.factors.get(name, 1.0)) for name, each in counted},
        )

    @property
    def weights(self) -> dict[str, float]:
        """How much each member counts by its size."""
        return capped({name: each.metadata.weight for name, each in self.counted.items()}, self._max_share)

    def digest(self, buffers: Mapping[str, Tensor]) -> str:
        """The name of the global model: the beginning of the SHA-256 of its trained weights and its `buffers`. With many
        fragments, their own digests stand for the weights."""
        now, owners, ordered = self.sum(), self.owners, [buffers[name] for name in sorted(buffers)]
        if len(owners.rank_of) == 1:
            return digest_of(now.streamed(owners.copy_stream, slice(0, owners.size)), ordered)
        digests = sorted(item for of_rank in owners.each(now.digests, owners) for item in of_rank.items())
        data = bytearray.fromhex("".join(digest for _, digest in digests))
        return digest_of([torch.frombuffer(data, dtype=torch.uint8)], ordered)

    def size_of(self, member: str) -> float:
        """The size (rms) of a contribution that counts."""
        return self.counted[member].amounts.rms

    def checksums(self) -> list[str]:
        """Of whatever the versions that count do not vouch for. Here, each member has signed all that it adds."""
        return []

    def buffers(self) -> dict[str, Tensor]:
        """The buffers of the global model: the members' mean by weight, or under a cap their median. Whole numbers are those
        of the first member. Those of a member that has not finished belong to other weights, and are left out."""
        counted = [*self.counted.values()]
        trained = [each for each in counted if each.metadata.num_exchanges] or counted
        trained = [each for each in trained if each.metadata.is_final and each.metadata.step] or trained
        total_weight = sum(each.metadata.weight for each in trained)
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
                    mean += each.buffers[name].double() * (each.metadata.weight / total_weight)
                means[name] = mean.to(first.dtype)
        return means


@remote
def _differing_turns(owners: VectorShards, one: WeightDeltas, other: WeightDeltas) -> list[int]:
    return [
        turn for turn, place in enumerate(owners.turns) if not one.within(place).equals(other.within(place))
    ]


def exact_length(amounts: WeightDeltas, owners: VectorShards) -> float:
    """The Euclidean norm, with the same bits on every machine and any number of ranks: whole numbers add up in any order."""
    largest = owners.largest(amounts, owners.all_turns)
    if not largest:
        return 0.0
    unit = math.ldexp(1.0, math.frexp(largest)[1] - _WHOLE_BITS)
    return unit * math.isqrt(sum(owners.each(_whole_squares, owners, amounts, unit)))


@remote
def _whole_squares(owners: VectorShards, amounts: WeightDeltas, unit: float) -> int:
    def halves(window: VectorWindow) -> Tensor:
        """The sums of the upper and the lower bits, since a window of squares could overflow."""
        squares_P = window.floats(amounts).mul_(1 / unit).round_().long().square_()
        return torch.stack([(squares_P >> _WHOLE_BITS).sum(), (squares_P & (1 << _WHOLE_BITS) - 1).sum()])

    sums = windows.map_windows_to_host(owners.copy_stream, [slice(0, len(amounts))], halves)
    return sum((upper << _WHOLE_BITS) + lower for upper, lower in map(Tensor.tolist, sums))


def digest_of(*groups: Iterable[Tensor]) -> str:
    """The beginning of the SHA-256 of the bytes of all these tensors."""
    digest = hashlib.sha256()
    for group in groups:
        for tensor in group:
            digest.update(raw_bytes(tensor).numpy().data)
    return digest.hexdigest()[:16]
