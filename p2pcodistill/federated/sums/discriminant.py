"""Linear discriminant analysis from sums, and how good it is on rows that it has not seen.

Axes of tensors: N rows, D features, K classes, G settings of a grid. All are float64, on the CPU.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

MIN_SHRINKAGE = 0.05
MAX_ROW_LOSS = 10.0
"""So that a few wrong labels do not decide the temperature."""
_SCALES = [2 ** (half / 2) for half in range(-16, 3)]
_BOUNDARIES = (0.5, 0.4, 0.3, 0.2, 0.1)
"""Where a label begins, on the way from the mean of the rows without it to the mean of those with it. Less than half makes
up for the means of few rows, which lie too far apart."""


@dataclass(frozen=True, slots=True)
class Moments:
    """Of some rows: their number, that of each class, the sum of their features, that of each class, and the Gram matrix.

    Unless it `has_products`, only the diagonal of that matrix is packed, and a fit takes the features as independent.
    """

    count: Tensor
    counts_K: Tensor
    sum_D: Tensor
    sums_KD: Tensor
    gram_DD: Tensor
    has_products: bool = True

    @classmethod
    def zeros(cls, num_classes: int, num_features: int, *, has_products: bool = True) -> Moments:
        """Those of no rows."""
        zeros = functools.partial(torch.zeros, dtype=torch.float64, device="cpu")
        sums_KD, gram_DD = zeros(num_classes, num_features), zeros(num_features, num_features)
        return cls(zeros(()), zeros(num_classes), zeros(num_features), sums_KD, gram_DD, has_products)

    def add(self, features_ND: Tensor, targets_NK: Tensor) -> None:
        """Add rows, whose targets are 1 for their classes and otherwise 0."""
        self.count.add_(len(features_ND))
        self.counts_K.add_(targets_NK.sum(0))
        self.sum_D.add_(features_ND.sum(0))
        self.sums_KD.addmm_(targets_NK.T, features_ND)
        self.gram_DD.addmm_(features_ND.T, features_ND)

    def packed(self) -> Tensor:
        """All in one vector, with only half of the Gram matrix, or its diagonal."""
        parts = self.count, self.counts_K, self.sum_D, self.sums_KD, self.gram_DD[self._upper_DD()]
        return torch.cat([part.reshape(-1) for part in parts])

    def unpacked(self, vector: Tensor) -> Moments:
        """The inverse of `packed`, in the shapes of these."""
        parts, upper_DD = (self.count, self.counts_K, self.sum_D, self.sums_KD), self._upper_DD()
        *values, half = torch.split(vector.double(), [*(part.numel() for part in parts), int(upper_DD.sum())])
        gram_DD = torch.zeros_like(self.gram_DD).masked_scatter(upper_DD, half)
        count, counts_K, sum_D, sums_KD = (new.view_as(old) for new, old in zip(values, parts, strict=True))
        return Moments(count, counts_K, sum_D, sums_KD, gram_DD + gram_DD.triu(1).T, self.has_products)

    def _upper_DD(self) -> Tensor:
        upper_DD = torch.ones_like(self.gram_DD, dtype=torch.bool).triu()
        return upper_DD if self.has_products else upper_DD.tril()


class Whitened:
    """Features around their mean, in units of a `covariance_DD` that is shrunk towards a sphere."""

    def __init__(self, moments: Moments, covariance_DD: Tensor) -> None:
        count = float(moments.count)
        centre_D = moments.sum_D / count
        if not moments.has_products:
            covariance_DD = covariance_DD.diagonal().diag()
        size = len(centre_D)
        trace, squares = float(covariance_DD.trace()), float(covariance_DD.square().sum())
        # The oracle approximating shrinkage of Chen et al. 2010, arXiv 0907.4698, equation 23.
        spread = (count + 1 - 2 / size) * (squares - trace**2 / size)
        shrinkage = ((1 - 2 / size) * squares + trace**2) / spread if spread > 0 else 1.0
        self.centre_D, self.kept = centre_D, 1 - min(1.0, max(MIN_SHRINKAGE, shrinkage))
        # The least variance is above what sums in float32 lose of the features' size.
        least = 1e-6 * (trace + float(centre_D.square().sum())) / size + 1e-12
        shrunk_DD = self.kept * covariance_DD
        shrunk_DD.diagonal().add_(max((1 - self.kept) * trace / size, least))
        values_D, vectors_DD = torch.linalg.eigh(shrunk_DD)
        self.matrix_DD: Tensor = vectors_DD * values_D.clamp(min=least).rsqrt()
        if not moments.has_products:  # leaving out a row then hardly changes the covariance
            self.kept = 0.0

    def __call__(self, features_ND: Tensor) -> Tensor:
        return (features_ND - self.centre_D) @ self.matrix_DD

    def layer(self, weight_KD: Tensor, bias_K: Tensor, *, has_bias: bool) -> tuple[Tensor, Tensor]:
        """A layer on whitened features, as one on the features themselves."""
        weight_KD = weight_KD @ self.matrix_DD.T
        bias_K = bias_K - weight_KD @ self.centre_D
        return (weight_KD, bias_K) if has_bias else self.without_bias(weight_KD, bias_K)

    def without_bias(self, weight_KD: Tensor, bias_K: Tensor) -> tuple[Tensor, Tensor]:
        """Nearly the same layer, which gets its bias from the direction in which the features are most nearly constant."""
        constant_D = self.matrix_DD @ (self.centre_D @ self.matrix_DD)
        constant_D /= (constant_D @ self.centre_D).clamp(min=1e-12)
        return weight_KD + bias_K[:, None] * constant_D, torch.zeros_like(bias_K)


class OneOfClasses:
    """Each class is a normal distribution, and all have one covariance. The `log_priors_K` are added to the logits."""

    grid = tuple((scale,) for scale in _SCALES)
    plain_setting = grid.index((1.0,))

    def __init__(self, moments: Moments, log_priors_K: Tensor) -> None:
        self._count, self._counts_K, self._log_priors_K = float(moments.count), moments.counts_K, log_priors_K
        means_KD = moments.sums_KD / moments.counts_K.clamp(min=1)[:, None]
        within_DD = (moments.gram_DD - moments.sums_KD.T @ means_KD) / self._count
        self.whitened = Whitened(moments, within_DD)
        is_known_K = moments.counts_K > 0
        self._means_KD = self.whitened(means_KD) * is_known_K[:, None]
        bias_K = -self._means_KD.square().sum(1) / 2
        # A class without sums is as unlikely as a typical wrong one, so that training can still learn it.
        self._bias_K = bias_K.where(is_known_K, bias_K[is_known_K].mean())

    def losses(self, features_ND: Tensor, targets_NK: Tensor) -> Tensor:
        """For each setting, the summed loss of rows that are in the moments, each under the fit without it (by the formula
        of Sherman and Morrison)."""
        is_left_N = targets_NK @ self._counts_K > 1
        rows_ND, labels_N = self.whitened(features_ND[is_left_N]), targets_NK[is_left_N].argmax(1)
        growth_N1 = (self._counts_K / (self._counts_K - 1))[labels_N, None]
        residuals_ND = rows_ND - self._means_KD[labels_N]
        squares_N1 = residuals_ND.square().sum(1, keepdim=True)
        distances_NK = rows_ND.square().sum(1, keepdim=True) - 2 * (rows_ND @ self._means_KD.T + self._bias_K)
        along_NK = (rows_ND * residuals_ND).sum(1, keepdim=True) - residuals_ND @ self._means_KD.T
        distances_NK.scatter_(1, labels_N[:, None], growth_N1.square() * squares_N1)
        along_NK.scatter_(1, labels_N[:, None], growth_N1 * squares_N1)
        share_N1 = self.whitened.kept * growth_N1 / self._count
        distances_NK += share_N1 * along_NK.square() / (1 - share_N1 * squares_N1).clamp(min=1e-6)
        losses = [
            functional.cross_entropy(
                self._log_priors_K - scale * distances_NK / 2, labels_N, reduction="none"
            )
            for (scale,) in self.grid
        ]
        return torch.stack(losses).clamp(max=MAX_ROW_LOSS).sum(1)

    def layer(self, setting: int, *, has_bias: bool) -> tuple[Tensor, Tensor]:
        """(weight_KD, bias_K) for that setting of the grid."""
        (scale,) = self.grid[setting]
        bias_K = scale * self._bias_K + self._log_priors_K
        return self.whitened.layer(scale * self._means_KD, bias_K, has_bias=has_bias)


class SeveralLabels:
    """A discriminant for each label, between the rows with and without it. All follow from one ridge regression."""

    grid = tuple((scale, boundary) for scale in _SCALES for boundary in _BOUNDARIES)
    plain_setting = grid.index((1.0, 0.5))

    def __init__(self, moments: Moments, log_odds_K: Tensor) -> None:
        self._count, self._log_odds_K = float(moments.count), log_odds_K
        centre_D = moments.sum_D / self._count
        covariance_DD = moments.gram_DD / self._count - centre_D.outer(centre_D)
        self.whitened = Whitened(moments, covariance_DD)
        self._shares_K = shares_K = moments.counts_K / self._count
        self._ridge_KD = (moments.sums_KD / self._count - shares_K.outer(centre_D)) @ self.whitened.matrix_DD
        variances_K, explained_K = shares_K * (1 - shares_K), self._ridge_KD.square().sum(1)
        is_known_K = variances_K > 0
        # The regression's predictions for rows with and without a label are `gaps_K` apart on average.
        self._gaps_K = (explained_K / variances_K).where(is_known_K, 0.0)
        # Features that are taken as independent would seem to explain more than there is.
        residuals_K = variances_K - explained_K if moments.has_products else variances_K
        self._slopes_K = (1 / residuals_K.clamp(min=1e-3 * variances_K)).where(is_known_K, 0.0)

    def losses(self, features_ND: Tensor, targets_NK: Tensor) -> Tensor:
        """For each setting, the summed loss of rows that are in the moments, each under the regression without it."""
        rows_ND = self.whitened(features_ND)
        leverages_N1 = ((1 + self.whitened.kept * rows_ND.square().sum(1, keepdim=True)) / self._count).clamp(
            max=0.999
        )
        centred_NK, fitted_NK = targets_NK - self._shares_K, rows_ND @ self._ridge_KD.T
        own_N1 = (1 + rows_ND.square().sum(1, keepdim=True)) / self._count
        left_NK = fitted_NK - own_N1 * (centred_NK - self.whitened.kept * fitted_NK) / (1 - leverages_N1)
        losses = []
        for setting in range(len(self.grid)):
            slopes_K, bias_K = self._line(setting)
            loss_NK = functional.binary_cross_entropy_with_logits(
                slopes_K * left_NK + bias_K, targets_NK, reduction="none"
            )
            losses.append(loss_NK.clamp(max=MAX_ROW_LOSS).mean(1).sum())
        return torch.stack(losses)

    def layer(self, setting: int, *, has_bias: bool) -> tuple[Tensor, Tensor]:
        """(weight_KD, bias_K) for that setting of the grid."""
        slopes_K, bias_K = self._line(setting)
        return self.whitened.layer(slopes_K[:, None] * self._ridge_KD, bias_K, has_bias=has_bias)

    def _line(self, setting: int) -> tuple[Tensor, Tensor]:
        """What turns the regression's centred predictions into logits."""
        scale, boundary = self.grid[setting]
        slopes_K = scale * self._slopes_K
        return slopes_K, self._log_odds_K - slopes_K * (boundary - self._shares_K) * self._gaps_K
