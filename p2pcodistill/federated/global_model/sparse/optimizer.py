"""The outer optimizer for sparse steps, top-k with error feedback: a site only contributes the largest few percent of
each matrix, as signs.

    error         = decay * error + direction
    sent          = the largest `density` of the error, each as its sign times their mean size
    error        -= sent
    global model += share * rate * sent

This error feedback takes the place of the momentum, as in SparseLoCo (arXiv 2508.15706). The direction is that of
`outer`. Most of what a site learns stays in the error buffer for many intervals. So that the site does not learn all that
again, its local training continues from the global model plus its *lookahead*, which is a multiple of that buffer.

Gains and biases are few, and are averaged in full. The matrices pass through the device in `windows`. Only a sample of
each, which gives its threshold, and the selected entries reach the host. In shape suffixes, K counts these entries.
"""

from __future__ import annotations

import bisect
import copy
import functools
import itertools
import math
from collections.abc import Collection, Iterator, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.rate import NUM_SAMPLES, sample_places
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model import windows
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.matrices import as_matrices, orthogonalised
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.sparse.coding import UNIT, SparseUpdate, encode_body, rounded, whole
from p2pcodistill.federated.global_model.sparse.total import SumShard
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, WeightDeltas, pieces, zeros
from p2pcodistill.federated.global_model.windows import VectorWindow

LOOKAHEAD = {"orthogonal": 1.5, "nesterov": 0.6}
"""The multiple of its error by which a site trains ahead of the global model."""
_DECAY_PER_DENSITY = 5 / 3
"""A number waits for about 1 / density intervals, so the error lasts in proportion: at 3 %, the decay is 0.95."""
_MAX_KEPT_SHARE = 0.4
"""Of a pseudo-gradient that is nearly orthogonal already, as under Muon, orthogonalising keeps more than the long steps of
`orthogonal` can bear. It is shortened to this share, at which it gets as far as with `nesterov`."""
_RESOLUTION = 0.5
"""Of the steps of gains and biases, as a share of their size. The error keeps what rounding leaves."""


def accumulated(before: Tensor, direction: Tensor, decay: float, factor: float) -> Tensor:
    """The new error. No product is fused with the sum, so a sample on the host has the bits that a GPU finds."""
    return (
        before.to(torch.float32, copy=True).mul_(decay).add_(direction if factor == 1 else direction * factor)
    )


def threshold_of(sample_S: Tensor, density: float) -> Tensor:
    """The magnitude that the largest `density` of these values reach. Zeros never do."""
    largest_K = sample_S.abs().topk(math.ceil(density * len(sample_S)), sorted=False).values
    return largest_K.min().clamp_(min=torch.finfo(sample_S.dtype).tiny)


def largest_places(values_P: Tensor, sizes: Sequence[int], thresholds: Sequence[float]) -> Tensor:
    """Where the values reach the `thresholds` of the tensors with these `sizes`, which lie one after the other."""
    beyond_P = values_P.abs()
    torch._foreach_sub_(beyond_P.split_with_sizes(sizes), [*thresholds])
    if beyond_P.is_cpu:
        return torch.from_numpy(_true_places(beyond_P.numpy() >= 0))
    return (beyond_P >= 0).nonzero().view(-1)


def _true_places(mask: NDArray[np.bool_]) -> NDArray[np.int64]:
    """On a host, this takes a third of the time of `nonzero`: it first leaves out the groups of eight that have none."""
    if len(mask) % 8:
        return np.flatnonzero(mask)
    groups = mask.view(np.uint64)
    kept = np.flatnonzero(groups != 0)
    within = np.flatnonzero(groups.take(kept).view(np.bool_))
    return 8 * kept.take(within >> 3) + (within & 7)


def _shortened_orthogonal(matrix: Tensor) -> Tensor:
    direction, kept_share = orthogonalised(matrix)
    return direction.mul_((_MAX_KEPT_SHARE / kept_share).clamp_(max=1))


@remote
class SparseOptimizer:
    """One rank's optimizer, with its error buffer in float16 on the host."""

    def __init__(self, config: GlobalModelConfig, layout: FlatLayout, owners: VectorShards) -> None:
        assert config.density is not None
        self._layout, self._owners, self._copy_stream = layout, owners, owners.copy_stream
        self._density, self._learning_rate = config.density, config.outer_settings[0]
        self._decay = 1 - _DECAY_PER_DENSITY * config.density
        self._error = WeightDeltas(zeros(layout.num_weights, torch.float16))
        self._matrices = {
            name: stacked for name, shape in layout.shapes.items() if (stacked := as_matrices(name, shape))
        }
        self._direction_T: Tensor | None = None  # of one tensor at a time, if that is orthogonalised
        if config.outer_optimizer == "orthogonal" and self._matrices:
            largest = max(self._matrices, key=lambda name: math.prod(self._matrices[name]))
            [self._direction_T] = layout.empty([largest], torch.float32, self._copy_stream)

    def step(
        self,
        pseudo_gradient_N: Tensor,
        turns: Collection[int],
        share: float,
        factor: float,
        rate_scale: float,
    ) -> dict[int, bytes]:
        """The bodies of this rank's fragments in these `turns`, for `factor` times the pseudo-gradient."""
        bodies, scale = {}, share * rate_scale * self._learning_rate
        for index, fragment in self._owners.places.items():
            if self._owners.turn_of[index] not in turns:
                continue
            names, changes = self._layout.fragments[index], dict[str, SparseUpdate]()
            error_N = self._error.replaced(
                fragment, *self._layout.empty(names, torch.float16, self._copy_stream)
            )
            with torch.profiler.record_function("p2pcodistill.select"):
                for group, direction_N in self._directions(pseudo_gradient_N, names):
                    for name, places_K, values_K in self._select(group, direction_N, factor, error_N):
                        changes[name] = _take_largest(
                            error_N[self._layout.places[name]], places_K, values_K, scale
                        )
            for name in names:
                if name not in changes:
                    place = self._layout.places[name]
                    error_T = accumulated(self._error[place], pseudo_gradient_N[place], 1.0, factor)
                    changes[name] = _take_all(error_T, share)
                    error_N[place].copy_(error_T)
            self._error = error_N
            with torch.profiler.record_function("p2pcodistill.encode"):
                bodies[index] = encode_body([changes[name] for name in names])
        return bodies

    def _directions(
        self, pseudo_gradient_N: Tensor, names: Sequence[str]
    ) -> Iterator[tuple[Sequence[str], Tensor | ConcatenatedVector]]:
        """Some neighbours among these tensors, and a vector that has their directions until the next ones come."""
        if (direction_T := self._direction_T) is None:
            yield [name for name in names if math.prod(self._layout.shapes[name])], pseudo_gradient_N
            return

        def orthogonalise(shape: Sequence[int], start: int, window: VectorWindow) -> None:
            matrix = window.load(pseudo_gradient_N).view(shape)
            window.store(direction_T, _shortened_orthogonal(matrix).view(-1), start)

        for name in filter(self._matrices.__contains__, names):
            place, shape = self._layout.places[name], self._matrices[name][1:]
            matrices = [(name, each) for each in pieces(place, math.prod(shape))]
            windows.map_parameters(
                self._copy_stream, matrices, functools.partial(orthogonalise, shape, place.start)
            )
            yield [name], ConcatenatedVector(pseudo_gradient_N[: place.start], direction_T)

    def _select(
        self,
        names: Sequence[str],
        direction_N: Tensor | ConcatenatedVector,
        factor: float,
        error_N: WeightDeltas,
    ) -> Iterator[tuple[str, Tensor, Tensor]]:
        """Write the new error of these neighbours into `error_N`. Yields the places and values of the largest numbers of
        each matrix."""
        if self._matrices.keys().isdisjoint(names):
            return
        borders = [self._layout.places[names[0]].start, *(self._layout.places[name].stop for name in names)]
        thresholds = [self._threshold(name, direction_N, factor) for name in names]

        def select(window: VectorWindow) -> tuple[Tensor, Tensor]:
            start, stop = window.place.start, window.place.stop
            first, end = bisect.bisect_right(borders, start), bisect.bisect_left(borders, stop)
            sizes = [high - low for low, high in itertools.pairwise([start, *borders[first:end], stop])]
            error_P = accumulated(window.load(self._error), window.load(direction_N), self._decay, factor)
            places_K = largest_places(error_P, sizes, thresholds[first - 1 : end])
            window.store(error_N, error_P)
            return window.fetch(places_K + start), window.fetch(error_P.index_select(0, places_K))

        found = windows.map_windows(self._copy_stream, [slice(borders[0], borders[-1])], select)
        places_K, values_K = map(torch.cat, zip(*found, strict=True))
        cuts = itertools.pairwise(np.searchsorted(places_K.numpy(), borders).tolist())
        for name, border, (low, high) in zip(names, borders, cuts, strict=False):
            if name in self._matrices:
                yield name, places_K[low:high].sub_(border), values_K[low:high]

    def _threshold(self, name: str, direction_N: Tensor | ConcatenatedVector, factor: float) -> float:
        if name not in self._matrices:
            return math.inf
        place = self._layout.places[name]
        places_S = sample_places(place.stop - place.start, NUM_SAMPLES)
        before_S, direction_S = (each[place].index_select(0, places_S) for each in (self._error, direction_N))
        return float(threshold_of(accumulated(before_S, direction_S, self._decay, factor), self._density))

    def skip(self, num_intervals: float) -> None:
        """Let the error decay for so many intervals."""
        self.resume(self._error, num_intervals)

    def error(self) -> WeightDeltas:
        """No later step changes what is returned."""
        return copy.copy(self._error)

    def resume(self, error_N: Tensor | ConcatenatedVector, num_intervals: float) -> None:
        """Go on from an error that is so many intervals old."""
        decay, fragments = self._decay ** max(0, num_intervals), self._owners.places
        empty = functools.partial(self._layout.empty, dtype=torch.float16, copy_stream=self._copy_stream)
        decayed_N = WeightDeltas(
            *(part for index in fragments for part in empty(self._layout.fragments[index]))
        )
        windows.map_windows(
            self._copy_stream,
            fragments.values(),
            lambda window: window.store(decayed_N, window.floats(error_N).mul_(decay)),
        )
        self._error = decayed_N

    def forget_staged(self, total: SumShard) -> None:
        """Right after `resume`: the step that `total` has staged was sent since, and is not to be sent again."""
        for _, name, change in total.take_staged():
            self._error[self._layout.places[name]].numpy()[change.where] = 0


def _take_largest(error_T: Tensor, places_K: Tensor, values_K: Tensor, scale: float) -> SparseUpdate:
    """Take what is sent of these values from `error_T`, and return `scale` times that."""
    places, values = places_K.numpy(), values_K.numpy()
    signs = np.sign(values)
    size = whole(scale * float(np.abs(values).mean())) if len(values) else 0
    if size:
        error_T.numpy()[places] = values - signs * np.float32(size * UNIT / scale)
    return SparseUpdate(size, signs.astype(np.int32), places)


def _take_all(error_T: Tensor, scale: float) -> SparseUpdate:
    change = rounded(error_T.numpy() * np.float32(scale), _RESOLUTION)
    if scale:
        error_T.sub_(torch.from_numpy(change.multiples).float(), alpha=change.size * UNIT / scale)
    return change
