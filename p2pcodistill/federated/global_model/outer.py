"""The outer optimizer: the step that a site takes on its own pseudo-gradient, before it adds that to its contribution.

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

import contextlib
import math
from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.devices import on_stream
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Layout
from p2pcodistill.federated.global_model.matrices import as_matrices
from p2pcodistill.federated.global_model.vectors import Amounts, pieces, rms, zeros

CODING_ERROR_SHARE = 0.5
"""The error (rms) that a frame may leave, relative to its step. With error feedback, the next frame carries the residual."""
_LAST_CODING_ERROR_SHARE = 0.1
_NEWTON_SCHULZ = (3.4445, -4.775, 2.0315)
"""Muon's coefficients: five steps take all but the smallest singular values to between 0.7 and 1.2."""
_NUM_NEWTON_SCHULZ_STEPS = 5
_MAX_FLOAT32_TERMS = 1 << 20


remote(GlobalModelConfig)


def inner_product(one: Tensor, other: Tensor) -> float:
    """Summed in float64, piece by piece. In float32, the norm of a large embedding comes out so small that Newton-Schulz
    diverges."""
    parts = (torch.split(each.reshape(-1), _MAX_FLOAT32_TERMS) for each in (one, other))
    return float(torch.stack([*map(torch.dot, *parts, strict=True)]).sum(dtype=torch.float64))


def orthogonalised(matrix: Tensor) -> Tensor:
    """`matrix` with nearly equal singular values, scaled to be as close to it as possible."""
    norm = math.sqrt(inner_product(matrix, matrix))
    if not norm:
        return matrix
    is_tall = matrix.shape[0] > matrix.shape[1]
    wide = (matrix.T if is_tall else matrix) / norm
    linear, cubic, quintic = _NEWTON_SCHULZ
    for _ in range(_NUM_NEWTON_SCHULZ_STEPS):
        gram = wide @ wide.T
        wide = torch.addmm(wide, torch.addmm(gram, gram, gram, beta=cubic, alpha=quintic), wide, beta=linear)
    orthogonal = (wide.T if is_tall else wide).contiguous()
    return orthogonal.mul_(inner_product(orthogonal, matrix) / inner_product(orthogonal, orthogonal))


class Devices:
    """Computes on the GPUs of the parameters in `layout`, in streams beside training; a host is slow at large matrices."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._streams: dict[torch.device, torch.cuda.Stream] = {}

    def load_kernels(self, function: Callable[[Tensor], Tensor], *, is_flat: bool = False) -> None:
        """While no rank has returned to the script: run `function` on each shape of the matrices. If its argument
        `is_flat`, that has all numbers of a parameter.

        CUDA loads a kernel at its first launch, and waits for an idle device to do so. Beside training, this rank may
        be in a collective that waits for rank 0, while rank 0 waits for the outer step, because it saves.
        """
        kinds = {
            (self._layout.devices[name], (math.prod(stacked),) if is_flat else stacked[1:])
            for name, shape in self._layout.shapes.items()
            if (stacked := as_matrices(name, shape)) and self._layout.devices[name].type == "cuda"
        }
        for gpu, size in kinds:
            with contextlib.suppress(torch.OutOfMemoryError), self._beside_training(gpu):  # `run` will tell
                function(torch.linspace(-1, 1, math.prod(size), dtype=torch.float32, device=gpu).view(size))

    def _beside_training(self, gpu: torch.device) -> contextlib.AbstractContextManager[None]:
        if gpu not in self._streams:
            self._streams[gpu] = torch.cuda.Stream(gpu)  # type: ignore[no-untyped-call]
        return on_stream(self._streams[gpu])

    def run(self, function: Callable[[Tensor], Tensor], values: Tensor, name: str) -> Tensor:
        """`function` of some `values` that belong to the parameter `name`. They and the result are on the host."""
        gpu = self._layout.devices[name]
        if gpu.type != "cuda":
            return function(values)
        try:
            with self._beside_training(gpu):
                return function(values.to(gpu)).cpu()
        except torch.OutOfMemoryError:
            warn(
                f"the GPU has no room for the outer step of {name!r}, so the host takes it, which is far slower: a smaller "
                "batch would make room for four float32 copies of that matrix",
                topic="outer step",
            )
        return function(values)


def orthogonalise(matrix: Tensor, name: str, devices: Devices) -> float:
    """In place, for a `matrix` of the parameter `name`. Returns the share of it that is kept, along its own direction."""
    if not (before := inner_product(matrix, matrix)):
        return 1.0
    matrix.copy_(devices.run(orthogonalised, matrix, name))
    return inner_product(matrix, matrix) / before


def in_pieces(step_T: Tensor, place: slice) -> Iterator[tuple[slice, Tensor]]:
    """The step of the tensor at this `place`, in pieces, each with its own place."""
    for piece in pieces(len(step_T)):
        yield slice(place.start + piece.start, place.start + piece.stop), step_T[piece]


@remote
class OuterOptimizer:
    """The momentum of one rank, in float32 on the host. N counts the weights of `layout`, which that rank owns."""

    def __init__(self, config: GlobalModelConfig, layout: Layout) -> None:
        self._layout, self._is_orthogonal = layout, config.outer_optimizer == "orthogonal"
        self._learning_rate, self._momentum = config.outer_settings
        self._velocity_N = zeros(layout.num_weights, torch.float32)
        self.share = 1.0
        """The site's share in its last step, times the scale of the rate."""
        self._step_sizes: dict[str, float] = {}
        self._devices = Devices(layout)
        if self._is_orthogonal:
            self._devices.load_kernels(orthogonalised)

    def step(
        self,
        pseudo_gradient_N: Tensor,
        fragment: slice,
        *,
        share: float,
        factor: float,
        rate_scale: float = 1.0,
    ) -> Iterator[tuple[slice, Tensor]]:
        """What the site adds to its contribution for `factor` times `pseudo_gradient_N`, in pieces, each with its place.
        Only the tensors within the place of a `fragment` take the step. `rate_scale` multiplies the outer rate."""
        self.share = share * rate_scale
        for name, place in self._layout.places_in(fragment).items():
            direction_T = pseudo_gradient_N[place] * factor
            stacked = as_matrices(name, self._layout.shapes[name]) if self._is_orthogonal else None
            if self._is_orthogonal and stacked is None:
                step_T = direction_T.mul_(share)
            else:
                matrices = direction_T.view(stacked) if stacked else ()
                shortfalls = [self._orthogonalise(matrix, name, rate_scale) for matrix in matrices]
                velocity_T = self._velocity_N[place].mul_(self._momentum).add_(direction_T)
                step_T = direction_T.add_(velocity_T, alpha=self._momentum).mul_(
                    self.share * self._learning_rate
                )
                for index, shortfall in enumerate(shortfalls):
                    if shortfall > 0:
                        plain = pseudo_gradient_N[place].view(len(shortfalls), -1)[index]
                        step_T.view(len(shortfalls), -1)[index].add_(plain, alpha=share * factor * shortfall)
            self._step_sizes[name] = rms(step_T)
            yield from in_pieces(step_T, place)

    def _orthogonalise(self, matrix: Tensor, name: str, rate_scale: float) -> float:
        """In place. Returns the share of `matrix` by which steps at a steady pace would then fall short of averaging."""
        gain = rate_scale * self._learning_rate / (1 - self._momentum)
        return min(1.0, gain) - gain * orthogonalise(matrix, name, self._devices)

    def tolerances(self, *, is_last: bool) -> dict[str, float]:
        """The error (rms) that the frame after the last `step` may leave in each tensor; empty before any step."""
        share = _LAST_CODING_ERROR_SHARE if is_last else CODING_ERROR_SHARE
        return {name: share * size for name, size in self._step_sizes.items()}

    def skip(self, num_intervals: float) -> None:
        """The run has made so many intervals without this site, which makes its momentum as much older."""
        self._velocity_N.mul_(self._momentum**num_intervals)

    def velocity(self) -> Tensor:
        """For a training checkpoint, which also needs the `share`."""
        return self._velocity_N.view(-1)

    def resume(
        self, velocity_N: Tensor | Amounts, share: float, saved: Amounts, own: Amounts, num_lost: int
    ) -> None:
        """Go on from a training checkpoint, in which the site's contribution was `saved`.

        If its `own` contribution has grown for `num_lost` intervals since, the mean of those steps takes the place of the
        momentum that the kill has cost: at a steady pace, a step is the velocity times share and rate.
        """
        self._velocity_N.copy_(velocity_N[0 : len(velocity_N)])
        self.share = share
        for place in self._layout.places.values() if num_lost > 0 else ():
            if own.within(place).equals(saved.within(place)):  # its turn had not come again
                continue
            for piece in pieces(place):
                velocity_P = (
                    own[piece].float().sub_(saved[piece]).div_(num_lost * share * self._learning_rate)
                )
                self._velocity_N[piece].lerp_(velocity_P, 1 - self._momentum**num_lost)
