"""The *correction*: the one flat vector that passes between the training thread and the outer step. It first carries the
site's weights, and then the amount to subtract from them.

    a site's weights = its copy of the global model + pseudo-gradient + excess

An exchange turns the whole pseudo-gradient into excess, since the site's weighted share of it is then in the global
model. Any change of the global model changes the excess by as much in the other direction. Subtracting the excess from
the weights leaves the local updates made meanwhile, so training need not wait for any of this. While the excess stays in
the weights, the site's own pseudo-gradient stands in for the other members' updates that have not arrived yet.

With `sparse` steps, the site continues from the global model plus its lookahead, which here counts as a part of that
model.

Weights in half precision cannot represent the global model exactly. For them, it counts as rounded to their dtype.

The fragments of each sync slot (*turn*) go through this separately, in their own slice of the vector.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection

import torch
from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model import windows
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum, ContributionTerm, ModelSum
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.windows import VectorWindow


@remote
class SyncedWeights:
    """A rank's lazy vector, which takes no memory: it is computed when it is read, window by window within each sync
    slot."""

    def __init__(self, owners: VectorShards, compute: Callable[[VectorWindow, int], Tensor]) -> None:
        self._owners, self._compute = owners, compute

    def __getitem__(self, place: slice) -> Tensor:
        values = torch.empty(place.stop - place.start, dtype=torch.float32, device="cpu")
        self.fill(values, place.start)
        return values

    def fill_sync_slot(self, vector_N: Tensor, turn: int) -> None:
        """Write one `turn` of it into its place."""
        place = self._owners.turns[turn]
        self.fill(vector_N[place], place.start)

    def fill(self, values: Tensor, start: int = 0) -> None:
        """Write it into `values`, from `start` on."""
        for turn, place in enumerate(self._owners.turns):
            first, end = max(start, place.start), min(start + len(values), place.stop)
            if first < end:
                write = functools.partial(self._write, values, start, turn)
                windows.map_windows(self._owners.copy_stream, [slice(first, end)], write)

    def _write(self, values: Tensor, start: int, turn: int, window: VectorWindow) -> None:
        window.store(values, self._compute(window, turn), start)


@remote
class CorrectionVector:
    """A rank's shard of the vector, for the tensors in `held`, and the arithmetic on it. `wait` returns once no device
    copies from or to `vector_N`."""

    def __init__(
        self, held: FlatLayout, owners: VectorShards, vector_N: Tensor, wait: Callable[[], None]
    ) -> None:
        self._held, self._owners, self.vector_N, self._wait = held, owners, vector_N, wait

    def subtract_global_model(self, model: ModelSum, turns: Collection[int]) -> None:
        """Take the global model from these `turns`."""
        self._replace(turns, lambda window: window.load(self.vector_N) - self._rounded(model, window))

    def zero(self, turns: Collection[int]) -> None:
        """Clear these `turns`."""
        self._replace(
            turns, lambda window: torch.zeros(window.size, dtype=torch.float32, device=window.device)
        )

    def fill(self, model: ModelSum) -> None:
        """Replace all of it by the global model."""
        self._wait()
        model.fill(self._owners, self.vector_N)

    def add(self, values_N: Tensor) -> None:
        """After `fill`: add to all of it."""
        self._replace(
            self._owners.all_turns, lambda window: window.load(self.vector_N) + window.load(values_N)
        )

    def synced_weights(self, model: ModelSum, excess: frozenset[int]) -> SyncedWeights:
        """See `Correction`."""
        self._wait()

        def compute(window: VectorWindow, turn: int) -> Tensor:
            weights_P = self._rounded(model, window)
            return weights_P.add_(window.load(self.vector_N)) if turn in excess else weights_P

        return SyncedWeights(self._owners, compute)

    def follow(
        self, before: ModelSum, now: ModelSum, turns: Collection[int], excess: Collection[int]
    ) -> None:
        """In full precision and without a cap, this is one pass over the `turns`, however many members there are."""
        changed = [name for name, term in now.terms.items() if term != before.terms.get(name)]

        def loss(window: VectorWindow) -> Tensor:
            if not self._held.is_exact:
                return self._rounded(before, window).sub_(self._rounded(now, window))
            losses = (_loss(before.terms.get(name), now.terms[name], window) for name in changed)
            return functools.reduce(Tensor.add_, losses)

        self._replace({*turns} - {*excess}, loss)
        self._replace({*turns} & {*excess}, lambda window: loss(window).add_(window.load(self.vector_N)))

    def _replace(self, turns: Collection[int], compute: Callable[[VectorWindow], Tensor]) -> None:
        self._wait()
        if turns:
            places = self._owners.places_of(turns)
            windows.map_windows(
                self._owners.copy_stream, places, lambda window: window.store(self.vector_N, compute(window))
            )

    def _rounded(self, model: ModelSum, window: VectorWindow) -> Tensor:
        return self._held.round_like_weights(model.of(window), window.place)


class Correction:
    """The correction at rank 0: what brings a site's weights to the global model `known`. It is stored in `vector` and
    its counterparts at the other ranks. For one thread at a time."""

    def __init__(self, known: ContributionSum, vector: CorrectionVector) -> None:
        self._known, self._vector, self._each = known, vector, known.owners.each
        self.excess: frozenset[int] = frozenset()
        """The turns in which the vector holds something to take from the weights."""
        self.replaces = True
        """Whether the weights are to be replaced instead, with all their pseudo-gradient."""
        self._unfollowed: frozenset[int] = frozenset()
        self._lookahead: dict[str, ContributionTerm] = {}

    def base(self) -> ModelSum:
        """The weights from which the site trains on, and from which its pseudo-gradient counts."""
        model = self._known.sum()
        return ModelSum(model.start_N, {**self._lookahead, **model.terms})

    def look_ahead(self, lookahead: ContributionTerm, turns: Collection[int]) -> None:
        """Take a new `lookahead`, which differs from the last in these `turns`."""
        before = self.base()
        self._lookahead = {"": lookahead}  # no member has that name
        self.follow(before, turns)

    def clear(self, turns: Collection[int]) -> None:
        """The weights of these `turns` have been corrected. If they were to be replaced, these are all turns."""
        self.excess, self.replaces, self._unfollowed = self.excess.difference(turns), False, frozenset()

    def replace(self) -> None:
        """The weights have no pseudo-gradient that is worth keeping."""
        self.excess, self.replaces = frozenset(), True

    def stop_following(self, turns: Collection[int]) -> None:
        """These `turns` will be measured again, so no change of the global model needs to reach them before that."""
        self._unfollowed = frozenset(turns)

    def subtract_global_model(self, turns: Collection[int]) -> Tensor:
        """These `turns` of the vector have been filled with weights. Returns it with their pseudo-gradient, until the
        global model changes. Weights that are to be replaced have none."""
        self._each(self._vector.subtract_global_model, self.base(), turns)
        if self.replaces:
            self._each(self._vector.zero, turns)
        else:
            self.excess, self._unfollowed = self.excess.union(turns), frozenset()
        return self._vector.vector_N

    def fill(self, without: str | None = None) -> None:
        """Fill the vector with the global model, in place of any excess; `without` the contribution of one member."""
        self._each(self._vector.fill, self._known.sum(without))

    def fill_base(self, plus_N: Tensor | None = None) -> None:
        """Likewise with the `base`, and perhaps a pseudo-gradient on top of it."""
        self._each(self._vector.fill, self.base())
        if plus_N is not None:
            self._each(self._vector.add, plus_N)

    def synced_weights(self) -> SyncedWeights:
        """What the weights would be without their pseudo-gradient, until the global model or the correction changes."""
        return self._known.owners.make(self._vector.synced_weights, self.base(), self.excess)

    def open(self, turns: Collection[int]) -> frozenset[int]:
        """The `base` is about to change in place. Returns those of these `turns` from whose excess the caller has to
        subtract that change."""
        followed = frozenset() if self.replaces else frozenset(turns) - self._unfollowed
        self._each(self._vector.zero, followed - self.excess)
        self.excess |= followed
        return followed

    def follow(self, before: ModelSum, turns: Collection[int]) -> None:
        """The `base` has changed in these `turns`. Subtract that change from the excess."""
        if not self.replaces and (followed := frozenset(turns) - self._unfollowed):
            self._each(self._vector.follow, before, self.base(), followed, self.excess)
            self.excess |= followed


def _loss(before: ContributionTerm | None, now: ContributionTerm, window: VectorWindow) -> Tensor:
    """How much less a member adds than before."""
    return now.of(window).neg_() if before is None else before.of(window).sub_(now.of(window))
