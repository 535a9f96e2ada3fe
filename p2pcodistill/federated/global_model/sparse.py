"""Sparse outer steps: a site only contributes the largest few percent of each matrix, as signs.

    error         = decay * error + direction
    sent          = the largest `density` of the error, each as its sign times their mean size
    error        -= sent
    contribution += share * rate * sent

This error feedback takes the place of the momentum, as in SparseLoCo (arXiv 2508.15706). The direction is that of `outer`.
Most of what a site learns waits in the error for many intervals. So that it does not learn all that again, it trains on
from the global model plus a multiple of its error, its *lookahead*.

Gains and biases are few, and are averaged in full.
"""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Iterator

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.rate import NUM_SAMPLES, sample_places
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Layout
from p2pcodistill.federated.global_model.matrices import as_matrices
from p2pcodistill.federated.global_model.outer import Devices, in_pieces, orthogonalise
from p2pcodistill.federated.global_model.vectors import Amounts, empty_halves, pieces, rms, zeros

LOOKAHEAD = {"orthogonal": 1.5, "nesterov": 0.6}
"""The multiple of its error by which a site trains ahead of the global model."""
_DECAY_PER_DENSITY = 5 / 3
"""A number waits for about 1 / density intervals, so the error lasts in proportion: at 3 %, the decay is 0.95."""
_MAX_KEPT_SHARE = 0.4
"""Of a pseudo-gradient that is nearly orthogonal already, as under Muon, orthogonalising keeps more than the long steps of
`orthogonal` can bear. It is shortened to this share, at which it gets as far as with `nesterov`."""
_THRESHOLD_SHARE = 0.5
"""A frame carries the changes above this share of a step's size, and so nothing that only comes from rounding."""
_MAX_ERROR = torch.finfo(torch.float16).max


def largest_places(values_T: Tensor, density: float) -> Tensor:
    """Where the largest `density` of these values are, without any zeros. A sample gives the threshold."""
    places_S = sample_places(len(values_T), NUM_SAMPLES).to(values_T.device)
    largest_K = values_T[places_S].abs().topk(math.ceil(density * len(places_S)), sorted=False).values
    threshold = largest_K.min().clamp(min=torch.finfo(values_T.dtype).tiny)
    return ((values_T >= threshold) | (values_T <= -threshold)).nonzero().view(-1)


@remote
class SparseOptimizer:
    """The error of one rank, in float16 on the host. Its methods are those of `OuterOptimizer`."""

    def __init__(self, config: GlobalModelConfig, layout: Layout) -> None:
        assert config.density is not None
        self._layout = layout
        self._devices = Devices(layout)
        self._is_orthogonal = config.outer_optimizer == "orthogonal"
        self._learning_rate = config.outer_settings[0]
        self._select = functools.partial(largest_places, density=config.density)
        self._decay = 1 - _DECAY_PER_DENSITY * config.density
        self._error = Amounts(zeros(layout.num_weights, torch.float16))
        self.share = 1.0
        self._step_sizes: dict[str, float] = {}

    def step(
        self,
        pseudo_gradient_N: Tensor,
        fragment: slice,
        *,
        share: float,
        factor: float,
        rate_scale: float = 1.0,
    ) -> Iterator[tuple[slice, Tensor]]:
        """See `OuterOptimizer`."""
        self.share = share * rate_scale
        error_F = empty_halves(fragment.stop - fragment.start)
        for name, place in self._layout.places_in(fragment).items():
            step_T = pseudo_gradient_N[place] * factor
            left_T = error_F[place.start - fragment.start : place.stop - fragment.start]
            if (stacked := as_matrices(name, self._layout.shapes[name])) is None:
                left_T.zero_()
                self._step_sizes[name] = rms(step_T.mul_(share))
            else:
                if self._is_orthogonal:
                    self._orthogonalise(step_T.view(stacked), name)
                step_T.add_(self._error[place], alpha=self._decay)
                self._sparsify(step_T, left_T, name)
            yield from in_pieces(step_T, place)
        self._error = self._error.replaced(fragment, error_F)

    def _orthogonalise(self, matrices: Tensor, name: str) -> None:
        for matrix in matrices:
            if (kept_share := orthogonalise(matrix, name, self._devices)) > _MAX_KEPT_SHARE:
                matrix.mul_(_MAX_KEPT_SHARE / kept_share)

    def _sparsify(self, error_T: Tensor, left_T: Tensor, name: str) -> None:
        """Turn `error_T` into the step, and write what is not sent into `left_T`."""
        places_K = self._devices.run(self._select, error_T, name)
        values_K = error_T[places_K]
        signs_K = values_K.sign()
        scale = self.share * self._learning_rate
        size = float((scale * values_K.abs().mean()).nan_to_num().bfloat16())  # as the scales of a frame are
        error_T[places_K] = values_K.sub_(signs_K, alpha=size / scale).clamp_(-_MAX_ERROR, _MAX_ERROR)
        left_T.copy_(error_T)
        error_T.zero_()[places_K] = signs_K * size
        self._step_sizes[name] = size

    def tolerances(self, *, is_last: bool) -> dict[str, float]:
        """The change in each tensor up to which the frame after the last `step` leaves a number out."""
        return {name: _THRESHOLD_SHARE * size for name, size in self._step_sizes.items()}

    def skip(self, num_intervals: float) -> None:
        """See `OuterOptimizer`."""
        self._error = Amounts(copy.copy(self._error).flat_N * self._decay**num_intervals)

    def velocity(self) -> Amounts:
        """The error, which takes the velocity's place in a training checkpoint. No later step changes what is returned."""
        return copy.copy(self._error)

    def resume(
        self, velocity_N: Tensor | Amounts, share: float, saved: Amounts, own: Amounts, num_lost: int
    ) -> None:
        """See `OuterOptimizer`. What the lost intervals have sent of the saved error is not sent again."""
        self.share = share
        error_N = empty_halves(len(velocity_N)).copy_(velocity_N[0 : len(velocity_N)])
        for piece in pieces(len(error_N)) if num_lost > 0 else ():
            sent_P = own[piece].float().sub_(saved[piece]).div_(share * self._learning_rate)
            error_P = error_N[piece].mul_(self._decay**num_lost)
            error_P.masked_fill_(sent_P.abs() > _THRESHOLD_SHARE * error_P.abs(), 0.0)
        self._error = Amounts(error_N)
