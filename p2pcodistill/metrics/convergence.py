"""Whether a run was too short or too long, from its validation loss at its start, after each quarter, and at its end.

Axes of arrays: P these points, E those before the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

import numpy as np

from p2pcodistill.metrics.intervals import Array
from p2pcodistill.metrics.paired import RowLosses, paired_loss_difference

SHARES = (0.0, 0.25, 0.5, 0.75, 1.0)
Verdict: TypeAlias = Literal["improving", "level", "overfitted", "unclear"]
MIN_CHANGE = 0.03
"""A smaller change is not worth another run: as a share of the final loss, or as such if that is above 1."""
_HALF_WAY = SHARES.index(0.5)
_NUM_ERRORS = 2.0


@dataclass(frozen=True, slots=True)
class Curve:
    """Sums over validation rows, so that those of several sites add up: of the terms that the rows have (such as words),
    of their losses at each point, and the variances of these sums' differences from the last one."""

    num_rows: float
    num_terms: float
    losses_P: Array
    variances_E: Array

    @classmethod
    def of(cls, points: Sequence[RowLosses]) -> Curve:
        """From the losses of the same rows at each of `SHARES`."""
        last = points[-1]
        num_terms = float(len(last.losses_N) if last.counts_N is None else last.counts_N.sum())
        errors_E = np.array([paired_loss_difference(last, point).error or 0.0 for point in points[:-1]])
        losses_P = np.array([point.losses_N.sum(dtype=np.float64) for point in points])
        return cls(len(last.losses_N), num_terms, losses_P, (errors_E * num_terms) ** 2)

    @classmethod
    def unpacked(cls, numbers: Array) -> Curve:
        """The inverse of `packed`."""
        return cls(float(numbers[0]), float(numbers[1]), *np.split(numbers[2:], [len(SHARES)]))

    def packed(self) -> Array:
        """Its `NUM_NUMBERS`."""
        return np.concatenate([[self.num_rows, self.num_terms], self.losses_P, self.variances_E])

    @property
    def means_P(self) -> Array:
        """The loss at each point."""
        return self.losses_P / self.num_terms

    def judge(self) -> Verdict:
        """`overfitted` if an earlier point was better than the end; else `improving` if the second half has gained; else
        `level`. A change that is within two standard errors makes it `unclear`.

        The second half is taken, and not the last quarter, since a rate that decays to zero flattens the end of any run.
        """
        means_P = self.means_P
        rises_E = means_P[-1] - means_P[:-1]
        noise_E = _NUM_ERRORS * np.sqrt(self.variances_E) / self.num_terms
        least = MIN_CHANGE * min(1.0, abs(float(means_P[-1])))
        if (rises_E > noise_E.clip(least)).any():
            return "overfitted"
        if (rises_E > least).any():
            return "unclear"
        if -rises_E[_HALF_WAY] > least:
            return "improving" if -rises_E[_HALF_WAY] > noise_E[_HALF_WAY] else "unclear"
        return "level"


NUM_NUMBERS = 2 * len(SHARES) + 1
