"""The outer optimizer, as in DiLoCo. Each site applies it to its own pseudo-gradient, and adds the result to its
contribution to the global model, times its aggregation weight (`share`).

    direction     = pseudo-gradient; for `orthogonal`, with the singular values of each matrix replaced by their mean
    velocity      = momentum * velocity + direction
    contribution += share * rate * (direction + momentum * velocity)

Nesterov momentum is linear, so with `nesterov`, the sum of the sites' steps is the step of DiLoCo's server (Douillard et
al. 2023). `orthogonal` orthogonalises each matrix, and each expert of a stack, as Muon does (Jordan et al. 2024). Each site
does that to its own pseudo-gradient, so no two machines have to compute the same bits, and the global model stays a sum.

Of a matrix that has moved in only a few directions, as early in training or with small batches, orthogonalising keeps
next to nothing. The step then also has as much of the plain pseudo-gradient as it needs to get as far as averaging would.

Gains and biases cannot be orthogonalised, and the long steps that suit matrices make them overshoot: a weight that
settles within an interval diverges above a rate of 2 (1 + momentum) / (1 + 2 momentum). So `orthogonal` only averages them.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Callable

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model import windows
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.matrices import as_matrices, orthogonalised
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, WeightDeltas, pieces, zeros
from p2pcodistill.federated.global_model.windows import VectorWindow

CODING_ERROR_SHARE = 0.5
"""The error (rms) that a frame may leave, relative to its step. With error feedback, the next frame carries the residual."""
_LAST_CODING_ERROR_SHARE = 0.1

remote(GlobalModelConfig)


@remote
class OuterOptimizer:
    """One rank's outer optimizer, with its momentum in float32 on the host. N counts the weights of `layout`, which that
    rank owns."""

    def __init__(self, config: GlobalModelConfig, layout: FlatLayout, owners: VectorShards) -> None:
        self._layout, self._copy_stream = layout, owners.copy_stream
        self._is_orthogonal = config.outer_optimizer == "orthogonal"
        self._learning_rate, self._momentum = config.outer_settings
        self._velocity_N = _zeros(layout, owners.copy_stream)
        self.share = 1.0
        """The site's share in its last step, times the scale of the rate."""
        self._step_sizes: dict[str, float] = {}
        self._names = [name for name, shape in layout.shapes.items() if math.prod(shape)]
        self._ends = [layout.places[name].stop for name in self._names]

    def step(
        self,
        pseudo_gradient_N: Tensor,
        fragment: slice,
        add: Callable[[VectorWindow, Tensor], None],
        *,
        share: float,
        factor: float,
        rate_scale: float = 1.0,
    ) -> None:
        """`add` the site's step for `factor` times `pseudo_gradient_N` to its contribution, in each window of a `fragment`.
        `rate_scale` multiplies the outer rate."""
        self.share = share * rate_scale
        gain = rate_scale * self._learning_rate / (1 - self._momentum)

        def nesterov(window: VectorWindow, direction_P: Tensor) -> Tensor:
            velocity_P = window.floats(self._velocity_N).mul_(self._momentum).add_(direction_P)
            window.store(self._velocity_N, velocity_P)
            return direction_P.add_(velocity_P, alpha=self._momentum).mul_(self.share * self._learning_rate)

        def orthogonal(window: VectorWindow, plain_P: Tensor) -> Tensor:
            name = self._names[bisect.bisect_right(self._ends, window.place.start)]
            stacked = as_matrices(name, self._layout.shapes[name])
            assert stacked is not None
            direction, kept_share = orthogonalised(plain_P.view(stacked[1:]))
            # By this share, steps at a steady pace would fall short of averaging.
            shortfall = (min(1.0, gain) - gain * kept_share).clamp_(min=0)
            return nesterov(window, direction.view(-1)).add_(plain_P.mul_(shortfall), alpha=share)

        def averaged(_: VectorWindow, plain_P: Tensor) -> Tensor:
            return plain_P.mul_(share)

        def taking(
            rule: Callable[[VectorWindow, Tensor], Tensor],
        ) -> Callable[[VectorWindow], tuple[int, Tensor]]:
            def take(window: VectorWindow) -> tuple[int, Tensor]:
                step_P = rule(window, window.load(pseudo_gradient_N) * factor)
                norms = self._norms(window, step_P)
                add(window, step_P)
                return norms

            return take

        if self._is_orthogonal:
            matrices, others = _cut_at_matrices(self._layout, fragment)
            norms = windows.map_parameters(self._copy_stream, matrices, taking(orthogonal))
            norms += windows.map_windows(self._copy_stream, others, taking(averaged))
        else:
            norms = windows.map_windows(self._copy_stream, [fragment], taking(nesterov))
        self._note_sizes(norms)

    def _norms(self, window: VectorWindow, step_P: Tensor) -> tuple[int, Tensor]:
        """The index of the first tensor in the `window`, and the norm of the step of each."""
        start, stop = window.place.start, window.place.stop
        first, last = bisect.bisect_right(self._ends, start), bisect.bisect_left(self._ends, stop)
        sizes = [end - begin for begin, end in itertools.pairwise([start, *self._ends[first:last], stop])]
        return first, window.fetch(torch.stack(torch._foreach_norm(step_P.split_with_sizes(sizes))))

    def _note_sizes(self, norms: list[tuple[int, Tensor]]) -> None:
        squares: dict[str, float] = {}
        for first, norms_T in norms:
            for index, norm in enumerate(norms_T.tolist(), first):
                squares[self._names[index]] = squares.get(self._names[index], 0.0) + norm * norm
        for name, total in squares.items():
            self._step_sizes[name] = math.sqrt(total / math.prod(self._layout.shapes[name]))

    def tolerances(self, *, is_last: bool) -> dict[str, float]:
        """The error (rms) that the frame after the last `step` may leave in each tensor; empty before any step."""
        share = _LAST_CODING_ERROR_SHARE if is_last else CODING_ERROR_SHARE
        return {name: share * size for name, size in self._step_sizes.items()}

    def skip(self, num_intervals: float) -> None:
        """The run has made so many intervals without this site, which makes its momentum as much older."""
        for part in self._velocity_N.cuts(0, len(self._velocity_N)):
            part.mul_(self._momentum**num_intervals)

    def velocity(self) -> Tensor | ConcatenatedVector:
        """For a training checkpoint, which also needs the `share`. One tensor needs no copy there."""
        parts = self._velocity_N.cuts(0, len(self._velocity_N))
        return parts[0] if len(parts) == 1 else ConcatenatedVector(*parts)

    def resume(
        self,
        velocity_N: Tensor | ConcatenatedVector,
        share: float,
        saved: WeightDeltas,
        own: WeightDeltas,
        num_lost: int,
    ) -> None:
        """Go on from a training checkpoint, in which the site's contribution was `saved`.

        If its `own` contribution has grown for `num_lost` intervals since, the mean of those steps takes the place of the
        momentum that the kill has cost: at a steady pace, a step is the velocity times share and rate.
        """
        self.share = share
        for place in self._layout.places.values():
            has_grown = num_lost > 0 and not own.within(place).equals(saved.within(place))
            for piece in pieces(place):
                velocity_P = self._velocity_N[piece].copy_(velocity_N[piece])
                if has_grown:
                    lost_P = (
                        own[piece].float().sub_(saved[piece]).div_(num_lost * share * self._learning_rate)
                    )
                    velocity_P.lerp_(lost_P, 1 - self._momentum**num_lost)


def _zeros(layout: FlatLayout, copy_stream: CopyStream) -> ConcatenatedVector:
    if copy_stream.gpu is None:
        return ConcatenatedVector(zeros(layout.num_weights, torch.float32))
    return ConcatenatedVector(
        *(part.zero_() for part in layout.empty(layout.shapes, torch.float32, copy_stream))
    )


def _cut_at_matrices(layout: FlatLayout, fragment: slice) -> tuple[list[tuple[str, slice]], list[slice]]:
    """The name and the place of each matrix in a `fragment`, and the places between them."""
    matrices, others, start = [], [], fragment.start
    for name, place in layout.places_in(fragment).items():
        if stacked := as_matrices(name, layout.shapes[name]):
            matrices += [(name, each) for each in pieces(place, stacked[1] * stacked[2])]
            others.append(slice(start, place.start))
            start = place.stop
    return matrices, [*others, slice(start, fragment.stop)]
