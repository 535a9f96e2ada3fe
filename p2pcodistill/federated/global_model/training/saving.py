"""Saves and loads the global model's flat vectors in a training checkpoint. Each rank saves the fragments that it owns.

Rank 0 describes its state as nested dicts, in which `{"vector": k}` stands for the kth vector. The values are separate
entries:

    fragments        {index: (stamp, the fragment's piece of each vector, ...)}, on the owning rank; None before the start
    other_fragments  on rank 0: the pairs of index and fragment of all other ranks, for scripts that save on rank 0 alone

The split into fragments does not depend on the ranks, so any number of them can load this. Before 0.4.0, the dicts held
whole vectors instead.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Self

from torch import Tensor

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.errors import GroupError, MachineError
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.correction import SyncedWeights
from p2pcodistill.federated.global_model.owners import Vector, VectorShards
from p2pcodistill.federated.global_model.training.storages import ReusedStorages, cut
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, StoredVector

WAIT_TOLD_S = 60.0

_Stamp = tuple[int, bool, bool]
"""Names a state within a launch: the calls of `advance`, whether it is `sharded`, and whether training has ended."""


@remote
class VectorCheckpointer:
    """Saves and loads one rank's fragments. All ranks create theirs at the same point.

    Rank 0 may save alone, so `save` is not a collective. Rank 0 has all owning ranks snapshot their fragments, and those
    that save, too, wait for that.
    """

    def __init__(self, owners: VectorShards, ranks: Ranks) -> None:
        self._owners = owners
        self._ranks = ranks
        self._num_advances = 1
        self._changed = threading.Condition()
        self._handed: dict[_Stamp, Sequence[Sequence[Tensor]]] = {}
        self._storages = ReusedStorages(owners)
        self._unfetched: weakref.WeakSet[OtherFragments] = weakref.WeakSet()

    def advance(self) -> None:
        """On every rank, before the state changes."""
        with self._changed:
            if self._handed:
                self._storages.release()
            self._num_advances += 1
            self._handed = {
                stamp: each for stamp, each in self._handed.items() if stamp[0] >= self._num_advances
            }

    def save(self, described: Mapping[str, Any] | None, *, has_ended: bool, sharded: bool) -> dict[str, Any]:
        """This rank's entries of the codistiller's state. Rank 0 has `described` its own, unless there is no start yet.
        Raises OSError."""
        owners = self._owners
        stamp = (self._num_advances, sharded, has_ended)
        state: dict[str, Any] = {}
        if self._ranks.rank == 0:
            numbers: dict[Vector, int] = {}
            numbered = _map_vectors(
                lambda each: {"vector": numbers.setdefault(each, len(numbers))}, described
            )
            state = {"global_model": numbered and numbered | {"stamp": stamp}, "other_fragments": None}
            if sharded:
                owners.each(self.hand_over_reused, stamp, [*numbers])
            else:
                copies = [owners.make(_copy, owners, vector_N, owners.is_spread) for vector_N in numbers]
                owners.each(self.hand_over, stamp, copies)
                if copies and owners.is_spread:
                    state["other_fragments"] = OtherFragments(owners, stamp, copies)
                    self._unfetched.add(state["other_fragments"])
        if not owners.places:
            return state | {"fragments": {}}
        fitting = {stamp, (*stamp[:2], True)}  # rank 0 may have published the last frames alone
        of_waiting = f"rank {self._ranks.rank} waits for rank 0 to call codistiller.state_dict, too"
        with warn.if_slow(WAIT_TOLD_S, of_waiting), self._changed:
            self._changed.wait_for(lambda: fitting & self._handed.keys())
            stamp = max(fitting & self._handed.keys())
            return state | {"fragments": _by_fragment(stamp, self._handed[stamp], owners.places)}

    def hand_over(self, stamp: _Stamp, copies: Sequence[Tensor]) -> None:
        """Rank 0 calls this at each owning rank."""
        self._hand(stamp, [cut(each, self._owners.places.values()) for each in copies])

    def hand_over_reused(self, stamp: _Stamp, saved: Sequence[Vector]) -> None:
        """Likewise for vectors that have not been copied; see `ReusedStorages`."""
        if self._owners.places:
            self._hand(stamp, self._storages.pieces_of(saved))

    def _hand(self, stamp: _Stamp, pieces: Sequence[Sequence[Tensor]]) -> None:
        with self._changed:
            self._handed[stamp] = pieces
            self._changed.notify_all()

    def load(self, state: Mapping[str, Any]) -> Any:
        """On every rank. Returns to rank 0 what it had described, with spread tensors for vectors; otherwise None.
        Raises GroupError if fragments are missing."""
        owners = self._owners
        saved = state.get("global_model") if self._ranks.rank == 0 else None
        stamp = self._ranks.broadcast_object([*(saved or {}).get("stamp", ())])
        if not stamp:
            return _map_vectors(functools.cache(owners.dealt), saved)
        others = state.get("other_fragments") or ()
        found = [*state.get("fragments", {}).items(), *others]
        pieces = {int(index): each[1:] for index, each in found if each and [*each[0]] == stamp}
        sizes = {index: each[0].numel() for index, each in pieces.items()}
        own_sizes = {index: place.stop - place.start for index, place in owners.places.items()}
        has_own = self._ranks.min_max(sizes.items() >= own_sizes.items())[0]
        has_all = saved is not None and sum(sizes.values()) == owners.num_weights  # however they were cut
        if not (has_own or self._ranks.min_max(has_all)[1]):
            raise GroupError(
                "the codistiller's state lacks fragments of the global model: give each rank the state that it has saved, "
                "or save and load with torch.distributed.checkpoint, which allows another number of ranks. If the model or "
                "its local tensors have changed since, begin a new run"
            )
        loaded = []
        for number in range(self._ranks.min_max(max(map(len, pieces.values()), default=0))[1]):
            of_vector = {index: each[number] for index, each in pieces.items()}
            if has_own:
                own = [of_vector[index].cpu() for index in owners.places]
                loaded.append(owners.pair(_joined(owners, own)))
            elif saved is not None:
                loaded.append(
                    owners.dealt(_joined(owners, [of_vector[index].cpu() for index in sorted(of_vector)]))
                )
        self._ranks.barrier()
        return _map_vectors(lambda each: loaded[each["vector"]], saved)

    def close(self) -> None:
        """A script may still write a state once the other ranks no longer answer."""
        for each in [*self._unfetched]:
            with contextlib.suppress(OSError, MachineError):  # writing it says so
                if not each.was_planned:
                    iter(each)


class OtherFragments:
    """The fragments of the other ranks, which are only gathered at rank 0 when they are needed.

    `torch.save` writes them as a set, which `weights_only` accepts. `torch.distributed.checkpoint` writes an empty set,
    because the owning ranks write their own.
    """

    def __init__(self, owners: VectorShards, stamp: _Stamp, copies: Sequence[Tensor]) -> None:
        self._owners = owners
        self._stamp = stamp
        self._copies = copies
        self._skips_next = False
        self.was_planned = False
        """Whether `torch.distributed.checkpoint` has taken it."""

    @functools.cached_property
    def _fetched(self) -> dict[str, Any]:
        owners = self._owners
        places = {
            index: place for index, place in enumerate(owners.whole_places) if index not in owners.places
        }
        pieces = [cut(vectors.as_tensor(owners.gathered(each)), places.values()) for each in self._copies]
        return _by_fragment(self._stamp, pieces, places)

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return iter(self._fetched.items())

    def __create_write_items__(self, fqn: str, _: object) -> list[Any]:
        """The hook by which the planner of `torch.distributed.checkpoint` asks an object what to write."""
        from torch.distributed.checkpoint.metadata import MetadataIndex  # takes a second
        from torch.distributed.checkpoint.planner import WriteItem, WriteItemType

        self._skips_next = self.was_planned = True
        return [WriteItem(MetadataIndex(fqn), WriteItemType.BYTE_IO)]

    def __reduce__(self) -> tuple[Any, ...]:
        pairs = [] if self._skips_next else [*self]
        self._skips_next = False
        return set, (pairs,)

    def __deepcopy__(self, memo: Any) -> Self:
        return self  # the copies never change


def _map_vectors(function: Callable[[Any], Any], value: Any) -> Any:
    """`value`, with `function` applied to each vector or to what stands for one. The samples of the start are none."""
    if isinstance(value, Mapping) and not isinstance(value.get("vector"), int):
        return {
            key: each if key == "samples" and "start" in value else _map_vectors(function, each)
            for key, each in value.items()
        }
    is_vector = isinstance(value, Mapping | ConcatenatedVector | StoredVector | SyncedWeights)
    return function(value) if is_vector or (isinstance(value, Tensor) and value.ndim) else value


def _by_fragment(stamp: _Stamp, pieces: Sequence[Sequence[Tensor]], indices: Iterable[int]) -> dict[str, Any]:
    """Each vector has one of its `pieces` for each of the fragments with these `indices`."""
    return {
        str(index): (stamp, *(each[position] for each in pieces)) if pieces else None
        for position, index in enumerate(indices)
    }


def _joined(owners: VectorShards, pieces: Iterable[Tensor]) -> Tensor:
    """One new tensor of these `pieces`. With many fragments, it lies on the disk."""
    if not owners.size:
        return vectors.empty(0)
    return (
        vectors.as_tensor(owners.joined(pieces)) if len(owners.rank_of) > 1 else next(iter(pieces)).view(-1)
    )


@remote
def _copy(owners: VectorShards, vector_N: Vector, must_stay: bool) -> Tensor:
    """This rank's part of a vector. Unless it `must_stay` as it is, it may be the memory that training uses."""
    if isinstance(vector_N, StoredVector) or (isinstance(vector_N, Tensor) and not must_stay):
        return vectors.as_tensor(vector_N).view(-1)
    return _joined(owners, (vector_N[place] for place in owners.places.values()))
