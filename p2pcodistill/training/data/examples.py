"""Which independent examples a site trains on, in what order, and which it is evaluated on.

Files of text are split by other rules (`text`).
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor

from p2pcodistill.errors import DataError
from p2pcodistill.migrations.training_state import upgraded_position

if TYPE_CHECKING:
    from p2pcodistill.training.config.clicks import ClicksConfig
    from p2pcodistill.training.config.fine_tuning import SequenceTaskConfig
    from p2pcodistill.training.config.images import ImagesConfig
    from p2pcodistill.training.config.table import TableConfig
    from p2pcodistill.training.config.text_classification import TextClassificationConfig

Indices: TypeAlias = NDArray[Any]
HELD_OUT_SHARE = 8
_SHARED_SHARE, _MIXED_SHARE = 4, 10


@dataclass(frozen=True)
class ExampleSplit:
    """Disjoint indices of examples, in ascending order. Nobody trains on the `shared` ones: sites only compare what they
    predict there."""

    train: Indices
    held_out: Indices
    shared: Indices


def split_examples(
    task: ClicksConfig | ImagesConfig | SequenceTaskConfig | TableConfig | TextClassificationConfig,
    rows: Indices,
    *,
    held_out_share: int | None = None,
    labels: ArrayLike = (),
    hashes: NDArray[np.uint64] | None = None,
) -> ExampleSplit:
    """Of the ascending `rows`, choose the examples in the `shards` of `task` (empty: all), and those to evaluate on.

    Examples are ordered by a hash of their place, which is the same on every machine. The first ones are held out, whatever
    the shards are: one in `held_out_share`, at most `max_held_out_examples`, and none without a share. The next ones are
    shared: at most `max_set_aside`, and one in `_SHARED_SHARE`. The rest is dealt to the shards in turn. If `shard_by` asks
    for it, the rest is sorted by its `labels` and cut into shards instead, so that shards differ; with "mostly-label", one
    in `_MIXED_SHARE` is dealt in turn all the same. Each shard has at most `max_examples`, so a site with the shards of
    several others has exactly what they have together.

    `hashes` of the examples themselves may replace those of their places. Examples with equal ones are either all held out,
    or none of them. `rows` index both them and `labels`. Raises DataError if there are too few examples for every part.
    """
    num_examples, num_shards, shard_by = len(rows), task.num_shards, getattr(task, "shard_by", "hash")
    hashes = _hash_of(np.arange(num_examples)) if hashes is None else hashes[rows]
    order, num_held_out = np.argsort(hashes, kind="stable"), 0
    if held_out_share:
        num_held_out = min(num_examples // held_out_share, task.max_held_out_examples or num_examples)
    if num_held_out:
        last = hashes[order[num_held_out - 1]]
        num_held_out = int(np.searchsorted(hashes, last, side="right", sorter=order))
    if num_examples - num_held_out < num_shards or (held_out_share and num_held_out == 0):
        num_parts = num_shards + 1 if held_out_share else num_shards
        raise DataError(f"{num_examples} example(s) are too few for {num_parts} parts: add more data")
    num_shared = min(task.max_set_aside, (num_examples - num_held_out) // _SHARED_SHARE)
    held_out, shared, rest = np.split(rows[order], [num_held_out, num_held_out + num_shared])
    if shard_by == "hash":
        parts = [rest[shard::num_shards][: task.max_examples] for shard in range(num_shards)]
    else:
        mixed_share = _MIXED_SHARE if shard_by == "mostly-label" else 0
        places = _cut_by_label(
            np.asarray(labels)[rest], num_shards, mixed_share, task.max_examples or len(rest)
        )
        parts = [rest[each] for each in places]
    chosen = [parts[shard] for shard in task.shards or range(num_shards)]
    return ExampleSplit(np.sort(np.concatenate(chosen)), np.sort(held_out), np.sort(shared))


def sample_examples(num_examples: int, max_examples: int | None) -> Indices:
    """Ascending indices of at most `max_examples`, which are the same on every machine."""
    return np.sort(np.argsort(_hash_of(np.arange(num_examples)))[:max_examples])


def _cut_by_label(labels: Indices, num_shards: int, mixed_share: int, max_examples: int) -> list[Indices]:
    """Each shard's places in `labels`. One that has more than `max_examples` keeps the share of each of its classes."""
    places = np.arange(len(labels))
    is_mixed = places % mixed_share == 0 if mixed_share else np.zeros(len(labels), bool)

    def by_label(chosen: Indices) -> Indices:
        return chosen[np.argsort(labels[chosen], kind="stable")]

    shards = [
        by_label(np.concatenate([own, places[is_mixed][shard::num_shards]]))
        for shard, own in enumerate(np.array_split(by_label(places[~is_mixed]), num_shards))
    ]
    return [shard[spread_evenly(max_examples, len(shard)).numpy()] for shard in shards]


def _hash_of(numbers: Indices) -> NDArray[np.uint64]:
    """SplitMix64 (Steele et al. 2014): spreads numbers well, without collisions."""
    mixed = numbers.astype(np.uint64) + np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return mixed ^ (mixed >> np.uint64(31))


def half_of(num_examples: int, half: str | None, groups: Iterable[Hashable] | None = None) -> Indices:
    """Ascending indices of the held-out examples in a task's `held_out_half`. Those with equal `groups` stay together.

    Raises DataError if they cannot be halved.
    """
    if half is None:
        return np.arange(num_examples)
    numbers: dict[Hashable, int] = {}
    owners = [
        numbers.setdefault(key, len(numbers)) for key in (range(num_examples) if groups is None else groups)
    ]
    if len(numbers) < 2:
        raise DataError("the held-out data are too few to be halved: add more, or remove task.held_out_half")
    chosen = np.argsort(_hash_of(np.arange(len(numbers))))[int(half == "second") :: 2]
    return np.flatnonzero(np.isin(owners, chosen))


def spread_evenly(num_chosen: int, num_examples: int) -> Tensor:
    """Ascending indices of at most `num_chosen` of `num_examples` examples, which may be sorted by class or by day."""
    num_chosen = min(num_chosen, num_examples)
    return torch.arange(num_chosen) * num_examples // max(1, num_chosen)


class ExampleOrder:
    """The order in which one of `num_ranks` ranks trains on `num_examples`: endless batches of their indices.

    Every epoch has a new random order, which depends on the seed alone, and from which the ranks take batches in turn.
    Examples that do not fill a batch for every rank are left out of that epoch.

    Args:
        num_examples: The site's training examples.
        batch_size: Those of one rank's batch.
        seed: The same at all ranks of the site.
        rank: This rank, from 0.
        num_ranks: The ranks of the site.

    Raises:
        DataError: There are too few examples for a batch on every rank.
    """

    def __init__(self, num_examples: int, *, batch_size: int, seed: int, rank: int, num_ranks: int) -> None:
        if num_examples < batch_size * num_ranks:
            raise DataError(
                f"{num_examples} example(s) to train on are too few for a batch of {batch_size * num_ranks}: add more "
                "data, or lower training.batch_size"
            )
        self._num_examples, self._batch_size, self._seed = num_examples, batch_size, seed
        self._rank, self._num_ranks = rank, num_ranks
        self._epoch, self._num_read = 0, 0
        self._order = self._shuffle(0)

    def next_indices(self) -> Tensor:
        """Take this rank's next batch.

        Returns:
            The indices of its examples, as int64.
        """
        if self._num_read + self._batch_size * self._num_ranks > self._num_examples:
            self._epoch, self._num_read = self._epoch + 1, 0
            self._order = self._shuffle(self._epoch)
        start = self._num_read + self._rank * self._batch_size
        self._num_read += self._batch_size * self._num_ranks
        return self._order[start : start + self._batch_size]

    def state_dict(self) -> dict[str, int]:
        """The position in the data, for restarts.

        Returns:
            The epoch, and how many of its examples all ranks have read.
        """
        return {"epoch": self._epoch, "num_read": self._num_read}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Go on from an earlier position in the data.

        Args:
            state: What `state_dict` has returned there.
        """
        self.resume_from_ranks([state] * self._num_ranks)

    def resume_from_ranks(self, states: Sequence[dict[str, int]]) -> None:
        """Go on with the first example that another number of ranks has not read.

        Args:
            states: What `state_dict` has returned at each of those ranks.
        """
        position = upgraded_position(states[0], self._batch_size * len(states))
        self._epoch, self._num_read = position["epoch"], position["num_read"]
        self._order = self._shuffle(self._epoch)

    def _shuffle(self, epoch: int) -> Tensor:
        generator = torch.Generator().manual_seed((self._seed * 1_000_003 + epoch) % 2**63)
        return torch.randperm(self._num_examples, generator=generator)
