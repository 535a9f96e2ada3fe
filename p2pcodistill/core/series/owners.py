"""Assigns the fragments of a large model to a site's ranks, and calls functions on the owning ranks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from p2pcodistill.core.checkpoint.fragments import owners_of
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.rpc import RankRpc

_MAX_AT_ONCE = 8
"""So many owners work on frames at the same time at most, since rank 0 holds all of these."""


class FragmentOwners:
    """The owners of the fragments with these `sizes`, as seen from `rank`, which computes on its `gpu` if it has one. The
    owners are the ranks of `rpc`, which all create this at the same point; or rank 0 alone.

    `each`, `make`, `at` and `pair` are those of `RankRpc`.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        rpc: RankRpc | None = None,
        *,
        rank: int | None = None,
        gpu: torch.device | None = None,
    ) -> None:
        self.rpc = rpc = rpc or RankRpc()
        self.each, self.make, self.at, self.pair = rpc.each, rpc.make, rpc.at, rpc.pair
        self.is_spread = rpc.world_size > 1
        """Whether other ranks than 0 take part."""
        self.sizes, self.rank_of = sizes, owners_of(sizes, rpc.world_size)
        """By fragment."""
        rank = rpc.rank if rank is None else rank
        self.own = [index for index, owner in enumerate(self.rank_of) if owner == rank]
        self.num_weights, self.size = sum(sizes), sum(sizes[index] for index in self.own)
        """Of all fragments, and of this rank's own."""
        self.copy_stream = CopyStream(gpu, self.size)
        """For all work on these. Its stream never waits for training."""
        rpc.pair(self)


class ConcurrentCalls[T]:
    """Calls from rank 0 for fragments with different `owners`, which run at the same time."""

    def __init__(self, owners: FragmentOwners) -> None:
        self._owners = owners
        self._calls: dict[int, Callable[[], T]] = {}

    def add(self, index: int, call: Callable[[], T]) -> list[T]:
        """Returns the results of the earlier calls, if they had to be made first."""
        owner = self._owners.rank_of[index]
        results = self.run() if owner in self._calls or len(self._calls) == _MAX_AT_ONCE else []
        self._calls[owner] = call
        return results

    def run(self) -> list[T]:
        """Make the calls that wait. Returns their results, in order."""
        calls, self._calls = self._calls, {}
        results = self._owners.at(calls)
        return [results[owner] for owner in calls]
