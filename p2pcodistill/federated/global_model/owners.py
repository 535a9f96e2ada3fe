"""Shards the global model's flat vectors over a site's ranks, and assembles whole vectors from the shards.

A rank holds the values of the fragments that it owns, one fragment after the other. In shape suffixes, N counts those
values, and W the weights of the whole model. A small model is one fragment, which rank 0 owns.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.checkpoint.fragments import sync_slots_of
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.series.owners import FragmentOwners
from p2pcodistill.federated.global_model import vectors, windows
from p2pcodistill.federated.global_model.vectors import StoredVector

_BATCH = 1 << 19
"""So many numbers of a vector go from one rank to another at a time."""


class Vector(Protocol):
    """A flat tensor, or an object that computes a slice of one on demand."""

    def __getitem__(self, place: slice, /) -> Tensor: ...


class VectorShards(FragmentOwners):
    """The fragments' owners, their sync slots (*turns*), and their slices (*places*) in vectors. A rank may keep
    temporary files in its `folder`.

    All methods but `places_of` are for rank 0.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        rpc: RankRpc | None = None,
        *,
        rank: int = 0,
        folder: Path | None = None,
        gpu: torch.device | None = None,
    ) -> None:
        super().__init__(sizes, rpc, rank=rank, gpu=gpu)
        self.folder, self.turn_of, self.whole_places = folder, sync_slots_of(sizes), _places(sizes)
        self.places = dict(zip(self.own, _places(sizes[index] for index in self.own), strict=True))
        """Of this rank's fragments, in its vectors."""
        self.all_turns = frozenset(self.turn_of)
        self.num_turns = len(self.all_turns)
        self.turns = _places(
            sum(sizes[index] for index in self.own if self.turn_of[index] == turn)
            for turn in range(self.num_turns)
        )
        """The place of each turn in this rank's vectors."""

    def places_of(self, turns: Iterable[int]) -> list[slice]:
        """Those of these `turns` in this rank's vectors."""
        return [self.turns[turn] for turn in sorted(turns)]

    def num_weights_in(self, turns: Iterable[int]) -> int:
        """How many weights these `turns` have at all ranks together."""
        chosen = {*turns}
        places = zip(self.whole_places, self.turn_of, strict=True)
        return sum(place.stop - place.start for place, turn in places if turn in chosen)

    def rms(self, vector_N: windows.Vector, turns: Iterable[int]) -> float:
        """The root mean square of these `turns` of a vector, over all ranks."""
        chosen = [*turns]
        return math.sqrt(
            sum(self.each(_squares, self, vector_N, chosen)) / max(1, self.num_weights_in(chosen))
        )

    def largest(self, vector_N: windows.Vector, turns: Iterable[int]) -> float:
        """Likewise the largest magnitude. Its numbers have to be finite."""
        return max(self.each(_largest, self, vector_N, [*turns]))

    def new_vector(self, dtype: torch.dtype = torch.float32) -> Tensor:
        """An unfilled vector."""
        return self.make(_empty, self, dtype)

    def zeros(self, dtype: torch.dtype) -> Tensor:
        """A vector that takes next to no memory until it is written."""
        return self.make(_zeros, self, dtype)

    def read(self, vector_N: Vector, place: slice) -> Tensor:
        """The numbers at this `place` of the whole vector."""
        return torch.cat([*self._batches(vector_N, place)])

    def gathered(self, vector_N: Tensor) -> Tensor | StoredVector:
        """The whole vector. A spread one goes to the disk, if there is a folder. Raises OSError."""
        if not self.is_spread:
            return vector_N
        return self.joined(self._batches(vector_N, slice(0, self.num_weights)))

    def joined(self, parts: Iterable[Tensor]) -> Tensor | StoredVector:
        """One vector of these `parts`, on the disk if there is a folder. Raises OSError."""
        return torch.cat([*parts]) if self.folder is None else StoredVector(parts, self.folder)

    def dealt(self, vector_W: Tensor) -> Tensor:
        """The inverse of `gathered`, for any number of ranks. `vector_W` is read once, batch by batch, and the owners
        `offload_to_disk` what they get."""
        if not self.is_spread:
            return vector_W.cpu()
        vector_N = self.new_vector(vector_W.dtype)
        self.scatter_into(vector_N, vector_W)
        return self.set_aside(vector_N)

    def set_aside(self, vector_N: Tensor) -> Tensor:
        """The same numbers, which will hardly be read. Those of a spread vector move to the owners' disks."""
        return self.make(_set_aside, self, vector_N) if self.is_spread else vector_N

    def scatter_into(self, vector_N: Tensor, values: Tensor, start: int = 0, *, minus: bool = False) -> None:
        """Like `dealt`, into a vector that exists. The `values` are those of the whole vector from `start` on. With
        `minus`, what the vector has held is taken from them."""
        for index, batch, place in self._cuts(slice(start, start + len(values))):
            part = values[place.start - start : place.stop - start].to("cpu", vector_N.dtype).numpy()
            write = functools.partial(_write, self, vector_N, index, batch, part, minus)
            self.at({self.rank_of[index]: write})

    def _batches(self, vector_N: Vector, place: slice) -> Iterator[Tensor]:
        for index, batch, _ in self._cuts(place):
            call = functools.partial(_read, self, vector_N, index, batch)
            yield torch.from_numpy(self.at({self.rank_of[index]: call})[self.rank_of[index]])

    def _cuts(self, place: slice) -> Iterator[tuple[int, slice, slice]]:
        """The batches of a `place` of the whole vector: the fragment of each, and its place in that and in the whole."""
        for index, fragment in enumerate(self.whole_places):
            last = min(place.stop, fragment.stop)
            for start in range(max(place.start, fragment.start), last, _BATCH):
                stop = min(last, start + _BATCH)
                yield index, slice(start - fragment.start, stop - fragment.start), slice(start, stop)


def _places(sizes: Iterable[int]) -> list[slice]:
    return [slice(*ends) for ends in itertools.pairwise([0, *itertools.accumulate(sizes)])]


@remote
def _squares(owners: VectorShards, vector_N: windows.Vector, turns: Sequence[int]) -> float:
    return windows.sum_windows(
        owners.copy_stream, owners.places_of(turns), lambda window: window.floats(vector_N).square_()
    )


@remote
def _largest(owners: VectorShards, vector_N: windows.Vector, turns: Sequence[int]) -> float:
    def largest(window: windows.VectorWindow) -> Tensor:
        return window.floats(vector_N).abs_().amax()

    return max(
        map(float, windows.map_windows_to_host(owners.copy_stream, owners.places_of(turns), largest)),
        default=0.0,
    )


@remote
def _empty(owners: VectorShards, dtype: torch.dtype) -> Tensor:
    return vectors.empty(owners.size, dtype)


@remote
def _zeros(owners: VectorShards, dtype: torch.dtype) -> Tensor:
    return vectors.zeros(owners.size, dtype)


@remote
def _set_aside(owners: VectorShards, vector_N: Tensor) -> Tensor:
    return vectors.offload_to_disk(vector_N, owners.folder)


@remote
def _read(owners: VectorShards, vector_N: Vector, index: int, batch: slice) -> NDArray[Any]:
    values_N = vector_N.mapped() if isinstance(vector_N, StoredVector) else vector_N
    start = owners.places[index].start
    return values_N[start + batch.start : start + batch.stop].numpy()


@remote
def _write(
    owners: VectorShards, vector_N: Tensor, index: int, batch: slice, values: NDArray[Any], minus: bool
) -> None:
    held = vector_N[owners.places[index]][batch].numpy()
    held[:] = values - held if minus else values
