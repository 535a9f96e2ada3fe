"""A penalised logistic regression by quasi-Newton steps on summed gradients, with its penalty chosen on validation rows.

Every member makes the same steps, since all that decides them is in the totals.

Axes of tensors: N rows, B those of a chunk, D features, E these and a constant, K classes, S scales. All are on the CPU.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.federated.sums.discriminant import MAX_ROW_LOSS, Moments
from p2pcodistill.federated.sums.summing import Steps

FIRST_PENALTY = 1 / 16
"""For features whose variances add up to 1, against the summed loss: it is 1 / C of scikit-learn."""
MAX_SUMS_OF_A_FIT = 15
_PENALTY_FACTOR = 4.0
_MAX_PENALTY_MOVES = 4
_MIN_GAIN = 0.01
"""The share of the validation loss that makes another penalty worth its sums."""
_TOLERANCE = 0.005
"""A fit ends once a step is expected to gain less than this share of the objective."""
_BIAS_PENALTY = 0.1
"""It keeps the bias of a class without rows finite."""
_SCALES = tuple(2 ** (quarter / 4) for quarter in range(-2, 8))
"""A penalty that suits the ranking of the classes makes the probabilities too flat, so the logits get a factor."""
_HISTORY = 10
_CHUNK_ROWS = 2048

Layer = tuple[Tensor, Tensor]
"""(weight_KD, bias_K)"""


@dataclass(frozen=True, slots=True)
class Embedded:
    """Rows as the last layer sees them. `labels_N` has the class of each, or a row of K zeros and ones."""

    features_ND: Tensor
    labels_N: Tensor

    def chunks(self, num_classes: int) -> Iterator[tuple[Tensor, Tensor]]:
        """(features_BD, targets_BK), in float64."""
        for start in range(0, len(self.labels_N), _CHUNK_ROWS):
            labels_B = self.labels_N[start : start + _CHUNK_ROWS]
            targets_BK = labels_B if labels_B.ndim == 2 else functional.one_hot(labels_B, num_classes)
            yield self.features_ND[start : start + _CHUNK_ROWS].double(), targets_BK.double()

    def losses(self, layers: Sequence[Layer]) -> Tensor:
        """The summed loss of these rows under each layer. A few wrong labels do not decide it."""
        losses = torch.zeros(len(layers), dtype=torch.float64, device="cpu")
        for features_BD, targets_BK in self.chunks(len(layers[0][1])):
            for index, layer in enumerate(layers):
                terms = _loss_terms(functional.linear(features_BD, *layer), targets_BK, self.has_several)
                losses[index] += terms.clamp(max=MAX_ROW_LOSS).sum()
        return losses

    @property
    def has_several(self) -> bool:
        """Whether a row can have several labels."""
        return self.labels_N.ndim == 2


def _loss_terms(logits_BK: Tensor, targets_BK: Tensor, has_several: bool) -> Tensor:
    if has_several:
        return functional.binary_cross_entropy_with_logits(logits_BK, targets_BK, reduction="none")
    return functional.cross_entropy(logits_BK, targets_BK, reduction="none")


@dataclass(frozen=True, slots=True)
class _Point:
    """Coefficients, and the totals there without the penalty."""

    coefficients_KE: Tensor
    loss: float
    gradient_KE: Tensor
    validation_S: Tensor

    @property
    def validation_loss(self) -> float:
        return float(self.validation_S.min())


class LogisticFit:
    """One rank's side of the fit to the rows whose total `moments` are known.

    Args:
        moments: Of all members' training rows, with the Gram matrix.
        offsets_K: Added to the logits: the logarithms of the classes' shares, or of the labels' odds.
        training: This rank's share of these rows.
        validation: Its share of the validation rows.
        add: Sums a vector over all ranks and members, and returns None if they can no longer add.
    """

    def __init__(
        self,
        moments: Moments,
        offsets_K: Tensor,
        training: Embedded,
        validation: Embedded,
        add: Callable[[Tensor], Steps[Tensor | None]],
    ) -> None:
        self._offsets_K, self._training, self._validation, self._add = offsets_K, training, validation, add
        count, shares_K = float(moments.count), moments.counts_K / moments.count
        self._centre_D = moments.sum_D / count
        covariance_DD = moments.gram_DD / count - self._centre_D.outer(self._centre_D)
        if training.has_several:
            within_DD, curvature = covariance_DD, float((shares_K * (1 - shares_K)).mean()) / 2
        else:
            means_KD = moments.sums_KD / moments.counts_K.clamp(min=1)[:, None]
            within_DD = (moments.gram_DD - moments.sums_KD.T @ means_KD) / count
            curvature = 0.5 / int((shares_K > 0).sum())
        # Features are taken halfway to being white within the classes. The matrix is symmetric, so it does not depend on
        # the signs that a machine gives to eigenvectors. `least` is above what sums in float32 lose.
        least = 1e-6 * float(moments.gram_DD.diagonal().mean()) / count + 1e-12
        values_D, vectors_DD = torch.linalg.eigh(within_DD)
        values_D = values_D.clamp(min=least)
        matrix_DD = (vectors_DD * (values_D / values_D.mean() + 0.5) ** -0.25) @ vectors_DD.T
        scaled_DD = matrix_DD @ covariance_DD @ matrix_DD
        variance = max(float(scaled_DD.trace()), least)
        self._matrix_DD: Tensor = matrix_DD / variance**0.5
        # A guess at the Hessian without the penalty, the same for all classes, makes the problem nearly round.
        values_D, vectors_DD = torch.linalg.eigh(scaled_DD / variance)
        self._curvatures_E = curvature * count * functional.pad(values_D.clamp(min=0), (0, 1), value=1.0)
        self._axes_EE = torch.block_diag(vectors_DD, values_D.new_ones(1, 1))  # type: ignore[no-untyped-call]
        self._history: deque[tuple[Tensor, Tensor]] = deque(maxlen=_HISTORY)

    def run(self) -> Steps[Layer | None]:
        """The layer with the best penalty that is found; None if the members could not even begin.

        From `FIRST_PENALTY`, it tries stronger ones as long as the validation loss falls, or else weaker ones.
        """
        zeros_KE = self._offsets_K.new_zeros(len(self._offsets_K), len(self._curvatures_E))
        if (start := (yield from self._visit(zeros_KE))) is None:
            return None
        best = first = yield from self.minimise(start, FIRST_PENALTY)
        for factor in (_PENALTY_FACTOR, 1 / _PENALTY_FACTOR):
            for move in range(1, _MAX_PENALTY_MOVES + 1):
                point = yield from self.minimise(best, FIRST_PENALTY * factor**move)
                if point.validation_loss >= (1 - _MIN_GAIN) * best.validation_loss:
                    break
                best = point
            if best is not first:
                break
        return self._layer(best.coefficients_KE, _SCALES[int(best.validation_S.argmin())])

    def minimise(self, point: _Point, penalty: float) -> Steps[_Point]:
        """L-BFGS from `point`, with a line search that backtracks. Each trial costs one sum."""
        penalties_E = torch.full_like(self._curvatures_E, penalty)
        penalties_E[-1] = _BIAS_PENALTY

        def objective(at: _Point) -> float:
            return at.loss + float((penalties_E * at.coefficients_KE.square()).sum()) / 2

        length = 1.0
        for _ in range(MAX_SUMS_OF_A_FIT):
            gradient_KE = point.gradient_KE + penalties_E * point.coefficients_KE
            step_KE = -length * self._solve(gradient_KE, penalties_E)
            slope = float((gradient_KE * step_KE).sum())
            if -slope / length / 2 <= _TOLERANCE * objective(point):
                break
            if (trial := (yield from self._visit(point.coefficients_KE + step_KE))) is None:
                break
            rise = objective(trial) - objective(point)
            if rise > 1e-4 * slope:  # to the minimum of the parabola through both points
                length *= max(0.05, min(0.5, -slope / (2 * (rise - slope))))
                continue
            self._history.append((step_KE, trial.gradient_KE - point.gradient_KE))
            point, length = trial, 1.0
        return point

    def _solve(self, gradient_KE: Tensor, penalties_E: Tensor) -> Tensor:
        """The inverse Hessian times the gradient, by the two loops of Nocedal and Wright (2006), algorithm 7.4. The
        history is kept without the penalty, so it also serves the next one."""

        def guess(vector_KE: Tensor) -> Tensor:
            return torch.mm(vector_KE @ self._axes_EE / (self._curvatures_E + penalties_E), self._axes_EE.T)

        pairs = [(step, change + penalties_E * step) for step, change in self._history]
        pairs = [(step, change) for step, change in pairs if (step * change).sum() > 0]
        vector_KE, weights = gradient_KE.clone(), []
        for step, change in reversed(pairs):
            weights.append((step * vector_KE).sum() / (step * change).sum())
            vector_KE -= weights[-1] * change
        vector_KE = guess(vector_KE)
        if pairs:
            step, change = pairs[-1]
            vector_KE *= (step * change).sum() / (change * guess(change)).sum()
        for (step, change), weight in zip(pairs, reversed(weights), strict=True):
            vector_KE += (weight - (change * vector_KE).sum() / (step * change).sum()) * step
        return vector_KE

    def _visit(self, coefficients_KE: Tensor) -> Steps[_Point | None]:
        """One sum: the training loss at these coefficients, its gradient, and the validation loss at each scale."""
        weight_KD, bias_K = self._layer(coefficients_KE, 1.0)
        loss_1, sums_KD, sums_K = bias_K.new_zeros(1), torch.zeros_like(weight_KD), torch.zeros_like(bias_K)
        has_several = self._training.has_several
        for features_BD, targets_BK in self._training.chunks(len(bias_K)):
            logits_BK = functional.linear(features_BD, weight_KD, bias_K)
            loss_1 += _loss_terms(logits_BK, targets_BK, has_several).sum()
            residuals_BK = (logits_BK.sigmoid() if has_several else logits_BK.softmax(1)) - targets_BK
            sums_KD.addmm_(residuals_BK.T, features_BD - self._centre_D)
            sums_K += residuals_BK.sum(0)
        gradient_KE = torch.cat([sums_KD @ self._matrix_DD, sums_K[:, None]], dim=1)
        validation_S = self._validation.losses([self._layer(coefficients_KE, scale) for scale in _SCALES])
        total = yield from self._add(torch.cat([loss_1, validation_S, gradient_KE.flatten()]))
        if total is None:
            return None
        loss_1, validation_S, gradient = torch.split(total.double(), [1, len(_SCALES), gradient_KE.numel()])
        return _Point(coefficients_KE, float(loss_1), gradient.view_as(gradient_KE), validation_S)

    def _layer(self, coefficients_KE: Tensor, scale: float) -> Layer:
        weight_KD = scale * coefficients_KE[:, :-1] @ self._matrix_DD
        return weight_KD, scale * coefficients_KE[:, -1] - weight_KD @ self._centre_D + self._offsets_K
