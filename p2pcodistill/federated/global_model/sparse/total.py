"""The sum of all members' sparse steps. Each owning rank has its fragments of it, in 32-bit integers.

A step is added in two calls. All ranks `stage` it, which may refuse it and changes nothing, and only then `add` it.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.errors import MalformedError, OversizedError
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum, ContributionTerm, ModelSum
from p2pcodistill.federated.global_model.correction import CorrectionVector
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.sparse.coding import (
    MAX_WHOLE,
    UNIT,
    SparseUpdate,
    decode_body,
    encode_body,
    largest_of,
    rounded,
)
from p2pcodistill.federated.global_model.sparse.entries import Bodies, LogLink
from p2pcodistill.federated.global_model.vectors import StoredVector, WeightDeltas, zeros

_RESOLUTION = 1 / 32
"""Of a step that takes earlier ones back. It is then off by 1 %."""


@remote
class SumShard:
    """A rank's shard of the sum, for the tensors in `held`."""

    def __init__(self, held: FlatLayout, owners: VectorShards) -> None:
        self._held = held
        self._owners = owners
        self._wholes_N = zeros(held.num_weights, torch.int32)
        self._tensors = {name: self._wholes_N[place].numpy() for name, place in held.places.items()}
        self._bounds = dict.fromkeys(held.places, 0)  # no number of a tensor is larger
        self._staged: dict[int, dict[str, SparseUpdate]] = {}

    def amounts(self) -> WeightDeltas:
        """The whole numbers, which `add` changes in place."""
        return WeightDeltas(self._wholes_N)

    def copy_from(self, other: SumShard) -> None:
        """Become equal to the `other` sum."""
        self._wholes_N.copy_(other._wholes_N)
        self._bounds = dict(other._bounds)

    def room(self) -> float:
        """How far any weight can still move, at least."""
        return UNIT * (MAX_WHOLE - max(self._bounds.values(), default=0))

    def stage(self, bodies: Bodies, sign: int = 1) -> float:
        """Decode the next step, times this `sign`, and return the sum of its squares. Raises RefusedError."""
        self._staged = {}
        squares = 0.0
        for index, body in bodies.items():
            names = self._held.fragments[index]
            changes = decode_body(body, [len(self._tensors[name]) for name in names])
            if sign < 0:
                changes = [change._replace(multiples=-change.multiples) for change in changes]
            self._staged[index] = dict(zip(names, changes, strict=True))
            for name, change in self._staged[index].items():
                self._require_room(name, change)
                squares += change.squares
        return squares

    def _require_room(self, name: str, change: SparseUpdate) -> None:
        if self._bounds[name] + change.largest > MAX_WHOLE:
            after = np.add(self._tensors[name][change.where], change.wholes, dtype=np.int64)
            if np.abs(after).max(initial=0) > MAX_WHOLE:
                raise OversizedError(
                    f"one of its steps would overflow the sum, since {name!r} would be 128 from its start: check that "
                    "site, and roll back to a checkpoint"
                )

    def take_staged(self) -> Iterator[tuple[int, str, SparseUpdate]]:
        """The turn, name and change of each tensor in the step, which is then forgotten."""
        while self._staged:
            index, changes = self._staged.popitem()
            for name, change in changes.items():
                yield self._owners.turn_of[index], name, change

    def add(self) -> None:
        """Add the step."""
        for _, name, change in self.take_staged():
            self._add(name, change)

    def add_followed(self, correction: CorrectionVector, base: ModelSum, turns: Collection[int]) -> None:
        """Add the step. In these `turns`, also take from the `correction` what that changes of the `base`."""
        for turn, name, change in self.take_staged():
            place = self._held.places[name]
            excess_T = correction.vector_N[place].numpy()
            if turn not in turns:
                self._add(name, change)
            elif (dtype := self._held.dtypes[name]).itemsize >= 4:
                self._add(name, change)
                change.add_to(excess_T, change.multiples.astype(np.float32) * np.float32(-UNIT * change.size))
            else:
                before_K = base.at(place, change.where).to(dtype).float()
                self._add(name, change)
                change.add_to(excess_T, before_K.sub_(base.at(place, change.where).to(dtype)).numpy())

    def _add(self, name: str, change: SparseUpdate) -> None:
        change.add_to(self._tensors[name], change.wholes)
        self._bounds[name] += change.largest
        if self._bounds[name] > MAX_WHOLE // 2:
            self._bounds[name] = largest_of(self._tensors[name])

    def body(self, index: int) -> bytes:
        """The step that leads from nothing to one fragment of the sum."""
        return encode_body([SparseUpdate(1, self._tensors[name]) for name in self._held.fragments[index]])

    def checksums(self) -> dict[int, str]:
        """Of this rank's fragments."""
        places = self._owners.places.items()
        return {
            index: blake3(self._wholes_N[place].numpy().data.cast("B")).hexdigest(8)
            for index, place in places
        }

    def scaled(self, factor: float) -> dict[int, bytes]:
        """The bodies of a step that is about `factor` times the sum."""
        bodies = {}
        for index in self._owners.places:
            tensors = (self._tensors[name].astype(np.float32) for name in self._held.fragments[index])
            bodies[index] = encode_body(
                [rounded(each * np.float32(factor * UNIT), _RESOLUTION) for each in tensors]
            )
        return bodies


def stage(owners: VectorShards, total: SumShard, bodies: Bodies, sign: int = 1) -> float:
    """At rank 0: give each rank its part of a step. Returns the step's size (rms). Raises RefusedError."""
    dealt: dict[int, dict[int, bytes]] = {rank: {} for rank in range(owners.rpc.world_size)}
    for index, body in bodies.items():
        if not 0 <= index < len(owners.rank_of):
            raise MalformedError("one of its steps has a fragment that this model lacks")
        dealt[owners.rank_of[index]][index] = body
    squares = owners.at({rank: functools.partial(total.stage, own, sign) for rank, own in dealt.items()})
    return math.sqrt(sum(squares.values()) / owners.num_weights)


def add(owners: VectorShards, total: SumShard, bodies: Bodies, sign: int = 1) -> None:
    """At rank 0: add a step to a sum that no weights follow. Raises RefusedError."""
    stage(owners, total, bodies, sign)
    owners.each(total.add)


class Cursor(NamedTuple):
    """How much of a member's log a sum includes: its last step, and the `step`, `metadata` and `buffers` of its last
    entry."""

    tip: LogLink
    step: int
    metadata: ContributionMetadata
    buffers: Mapping[str, Tensor]


class StepSum(ContributionSum):
    """The global model of a run with sparse steps. Of the accepted contributions, it only keeps metadata and buffers."""

    is_separable = False

    def __init__(self, start_N: Tensor | StoredVector, held: FlatLayout, owners: VectorShards) -> None:
        super().__init__(start_N, None, owners)
        self.largest_steps: dict[str, float] = {}
        """The size (rms) of each member's largest step that this launch has added."""
        self.replace(owners.make(SumShard, held, owners), {})

    def replace(self, total: SumShard, cursors: Mapping[str, Cursor]) -> None:
        """Take another sum. Nobody counts until they are `put` again."""
        self.total = total
        self.cursors = dict(cursors)
        self.counted = {}
        self._checksums: list[str] = []
        self._term = ContributionTerm(self.owners.make(total.amounts), UNIT)

    def put(self, member: str, contribution: Contribution) -> frozenset[int]:
        """Count a version whose steps are in the `total`."""
        self.counted = dict(sorted((self.counted | {member: contribution}).items()))
        self._checksums = []
        return frozenset()

    def checksums(self) -> list[str]:
        """Those of the fragments, since the sum may rest on a neighbour's word."""
        if not self._checksums:
            of_ranks = self.owners.each(self.total.checksums)
            self._checksums = sorted(f"{index} {each}" for own in of_ranks for index, each in own.items())
        return self._checksums

    def size_of(self, member: str) -> float:
        """Its largest step stands in for a contribution, which is not kept."""
        return self.largest_steps.get(member, 0.0)

    def sum(self, without: str | None = None) -> ModelSum:
        """The global model, until the next step is added."""
        assert without is None, "the sum is not separable"
        return ModelSum(self._start_N, {"all": self._term})
