"""Sparse outer steps: a site only contributes the largest few percent of each matrix, as signs.

    error         = decay * error + direction
    sent          = the largest `density` of the error, each as its sign times their mean size
    error        -= sent
    global model += share * rate * sent

This error feedback takes the place of the momentum, as in SparseLoCo (arXiv 2508.15706). The direction is that of `outer`.
Most of what a site learns waits in the error for many intervals. So that it does not learn all that again, it trains on
from the global model plus a multiple of its error, its *lookahead*.

Gains and biases are few, and are averaged in full.
"""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Collection

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.rate import NUM_SAMPLES, sample_places
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Layout
from p2pcodistill.federated.global_model.matrices import as_matrices
from p2pcodistill.federated.global_model.outer import Devices, orthogonalise, orthogonalised
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.sparse.coding import UNIT, Change, encode_body, rounded, whole
from p2pcodistill.federated.global_model.sparse.total import Total
from p2pcodistill.federated.global_model.vectors import Amounts, empty, empty_halves, pieces, zeros

LOOKAHEAD = {"orthogonal": 1.5, "nesterov": 0.6}
"""The multiple of its error by which a site trains ahead of the global model."""
_DECAY_PER_DENSITY = 5 / 3
"""A number waits for about 1 / density intervals, so the error lasts in proportion: at 3 %, the decay is 0.95."""
_MAX_KEPT_SHARE = 0.4
"""Of a pseudo-gradient that is nearly orthogonal already, as under Muon, orthogonalising keeps more than the long steps of
`orthogonal` can bear. It is shortened to this share, at which it gets as far as with `nesterov`."""
_RESOLUTION = 0.5
"""Of the steps of gains and biases, as a share of their size. The error keeps what rounding leaves."""


def largest_places(values_T: Tensor, density: float) -> Tensor:
    """Where the largest `density` of these values are, without any zeros. A sample gives the threshold."""
    places_S = sample_places(len(values_T), NUM_SAMPLES).to(values_T.device)
    largest_K = values_T[places_S].abs().topk(math.ceil(density * len(places_S)), sorted=False).values
    threshold = largest_K.min().clamp(min=torch.finfo(values_T.dtype).tiny)
    if values_T.device.type != "cpu":
        return (values_T.abs() >= threshold).nonzero().view(-1)
    values, least = values_T.numpy(), float(threshold)  # on a host, numpy takes a fraction of the time
    found = [_true_places(np.abs(values[piece]) >= least) + piece.start for piece in pieces(len(values))]
    return torch.from_numpy(np.concatenate(found))


def _true_places(mask: NDArray[np.bool_]) -> NDArray[np.int64]:
    """`np.flatnonzero` is slow for a few percent, so this first leaves out the groups of eight that have none."""
    if len(mask) % 8:
        return np.flatnonzero(mask)
    groups = mask.view(np.uint64)
    kept = np.flatnonzero(groups != 0)
    within = np.flatnonzero(groups.take(kept).view(np.bool_))
    return 8 * kept.take(within >> 3) + (within & 7)


@remote
class SparseOptimizer:
    """The error of one rank, in float16 on the host."""

    def __init__(self, config: GlobalModelConfig, layout: Layout, owners: Owners) -> None:
        assert config.density is not None
        self._layout = layout
        self._owners = owners
        self._devices = Devices(layout)
        self._is_orthogonal = config.outer_optimizer == "orthogonal"
        self._learning_rate = config.outer_settings[0]
        self._select = functools.partial(largest_places, density=config.density)
        self._devices.load_kernels(self._select, is_flat=True)
        if self._is_orthogonal:
            self._devices.load_kernels(orthogonalised)
        self._decay = 1 - _DECAY_PER_DENSITY * config.density
        self._error = Amounts(zeros(layout.num_weights, torch.float16))
        # For one tensor at a time. New pages would cost more than the arithmetic on them.
        self._scratch = empty(max(map(math.prod, layout.shapes.values()), default=0))

    def step(
        self,
        pseudo_gradient_N: Tensor,
        turns: Collection[int],
        share: float,
        factor: float,
        rate_scale: float,
    ) -> dict[int, bytes]:
        """The bodies of this rank's fragments in these `turns`, for `factor` times the pseudo-gradient."""
        bodies = {}
        for index, fragment in self._owners.places.items():
            if self._owners.turn_of[index] not in turns:
                continue
            changes = []
            error_F = empty_halves(fragment.stop - fragment.start)
            for name in self._layout.fragments[index]:
                place = self._layout.places[name]
                stacked = as_matrices(name, self._layout.shapes[name])
                if stacked is None:
                    error_T = self._accumulated(pseudo_gradient_N[place], factor, place, decay=1.0)
                    changes.append(_take_all(error_T, share))
                else:
                    direction_T = self._direction(pseudo_gradient_N[place], stacked, name)
                    error_T = self._accumulated(direction_T, factor, place, decay=self._decay)
                    changes.append(
                        self._take_largest(error_T, name, share * rate_scale * self._learning_rate)
                    )
                error_F[place.start - fragment.start : place.stop - fragment.start] = error_T
            self._error = self._error.replaced(fragment, error_F)
            bodies[index] = encode_body(changes)
        return bodies

    def _direction(self, pseudo_gradient_T: Tensor, stacked: tuple[int, int, int], name: str) -> Tensor:
        if not self._is_orthogonal:
            return pseudo_gradient_T
        direction_T = self._scratch[: len(pseudo_gradient_T)].copy_(pseudo_gradient_T)
        for matrix in direction_T.view(stacked):
            if (kept_share := orthogonalise(matrix, name, self._devices)) > _MAX_KEPT_SHARE:
                matrix.mul_(_MAX_KEPT_SHARE / kept_share)
        return direction_T

    def _accumulated(self, direction_T: Tensor, factor: float, place: slice, *, decay: float) -> Tensor:
        """The error at this `place` with `factor` times the direction, until the next call."""
        error_T = self._scratch[: len(direction_T)]
        before_T = self._error[place]
        for piece in pieces(len(error_T)):
            torch.add(
                before_T[piece].float().mul_(decay), direction_T[piece], alpha=factor, out=error_T[piece]
            )
        return error_T

    def _take_largest(self, error_T: Tensor, name: str, scale: float) -> Change:
        """Take what is sent from `error_T`, and return `scale` times that."""
        places = self._devices.run(self._select, error_T, name).numpy()
        values = error_T.numpy().take(places)
        signs = np.sign(values)
        size = whole(scale * float(np.abs(values).mean())) if len(values) else 0
        if size:
            error_T.numpy()[places] = values - signs * np.float32(size * UNIT / scale)
        return Change(size, signs.astype(np.int32), places)

    def skip(self, num_intervals: float) -> None:
        """Let the error decay for so many intervals."""
        self.resume(self._error, num_intervals)

    def error(self) -> Amounts:
        """No later step changes what is returned."""
        return copy.copy(self._error)

    def resume(self, error_N: Tensor | Amounts, num_intervals: float) -> None:
        """Go on from an error that is so many intervals old."""
        decayed = Amounts(zeros(len(error_N), torch.float16))
        for place in self._owners.places.values():
            error_F = empty_halves(place.stop - place.start).copy_(error_N[place])
            decayed = decayed.replaced(place, error_F.mul_(self._decay ** max(0, num_intervals)))
        self._error = decayed

    def forget_staged(self, total: Total) -> None:
        """Right after `resume`: the step that `total` has staged was sent since, and is not to be sent again."""
        for _, name, change in total.take_staged():
            self._error[self._layout.places[name]].numpy()[change.where] = 0


def _take_all(error_T: Tensor, scale: float) -> Change:
    change = rounded(error_T.numpy() * np.float32(scale), _RESOLUTION)
    if scale:
        error_T.sub_(torch.from_numpy(change.multiples).float(), alpha=change.size * UNIT / scale)
    return change
