"""Detects the Lookahead optimizer (Zhang et al. 2019), whose slow weights lack the other sites' updates, and so undo a
part of them.

Every k steps, Lookahead interpolates between the weights and their values k steps before. An ordinary update may
point in that direction, too, so only an exact fit counts. In shape suffixes, P counts samples, and S their values.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from torch.optim import Optimizer

from p2pcodistill.core.observer.history import MIN_NUMBERS, PastSample, differ
from p2pcodistill.core.observer.sampling import Values

REFUSAL = (
    "the script trains with Lookahead, as in Ranger, whose slow weights would undo a part of the other sites' training at "
    "each of its steps: use its inner optimizer alone"
)
_MAX_PERIOD_STEPS = 32
"""The longest period that is detected at once. With a longer one, the first step of the slow weights counts as a
rollback."""
WATCHED_STEPS = 2 * _MAX_PERIOD_STEPS
"""Some implementations only copy their slow weights at the end of the first period."""
_MIN_FRACTION, _MAX_FRACTION = 0.09, 0.91
_MAX_RESIDUAL, _MIN_UNEXPLAINED, _RANK_TOLERANCE = 1e-3, 0.1, 1e-3
_MAX_NUMBERS = 128
_SLOW_WEIGHTS = re.compile(r"slow|slow_(buff|param|weight)\w*|lookahead_\w*(slow|param)\w*")


def has_slow_weights(optimizer: Optimizer) -> bool:
    """Whether the optimizer's state has slow weights, under a name that the common implementations use."""
    state = next(iter(getattr(optimizer, "state", {}).values()), None)
    return isinstance(state, dict) and any(_SLOW_WEIGHTS.fullmatch(str(key)) for key in state)


class LookaheadDetector:
    """Tests whether the change from the last of the given `samples` to new values is a Lookahead step."""

    def __init__(self) -> None:
        self._slow_S: Values | None = None  # the result of the script's last interpolation

    def is_early_slow_step(
        self,
        samples: Sequence[PastSample],
        values_S: Values,
        num_steps: int,
        rounding: float,
        *,
        has_update: bool,
        gradient: tuple[slice, Values] | None,
    ) -> bool:
        """Whether it is the first slow step of a Lookahead that started with this launch. If the change includes an update
        (`has_update`), and one tensor's `gradient` is given with its slice of the sample, the fit allows for a step of SGD
        with momentum and weight decay."""
        if num_steps > WATCHED_STEPS:
            return False
        slow = [
            each
            for each in samples
            if max(2, each.num_steps) <= num_steps - each.num_steps <= _MAX_PERIOD_STEPS
        ]
        if _interpolated(samples, slow, values_S, rounding, needs_rank=has_update) is not None:
            return True
        if gradient is None or not slow or len(samples) < 2:
            return False
        (place, numbers), gradient_S = gradient, np.zeros_like(values_S)
        gradient_S[place] = numbers
        others = gradient_S, samples[-1].values_S, samples[-2].values_S
        places = np.arange(place.start, place.stop)
        return _find_fit(samples, slow, values_S, places, others, rounding, needs_rank=True) is not None

    def interpolation(
        self, samples: Sequence[PastSample], values_S: Values, rounding: float
    ) -> tuple[PastSample | None, bool]:
        """For a write: the sample towards which it interpolates, if any, and whether that sample is the result of the
        previous interpolation. A single interpolation may be a partial rollback, but such a chain is Lookahead."""
        slow = [*samples[:-1]] + ([] if self._slow_S is None else [PastSample(-1, 0, self._slow_S)])
        if (found := _interpolated(samples, slow, values_S, rounding, needs_rank=False)) is None:
            return None, False
        before_S, self._slow_S = self._slow_S, values_S
        return found, before_S is found.values_S


@np.errstate(all="ignore")
def is_between(values_S: Values, last_S: Values, goal_S: Values, rounding: float) -> bool:
    """Whether the values that differ from `last_S` have all moved the same fraction of the way to `goal_S`."""
    changed_S = differ(values_S, last_S)
    change, to_goal = ((each - last_S)[changed_S].astype(np.float64) for each in (values_S, goal_S))
    fraction, size = change @ to_goal / (to_goal @ to_goal), np.linalg.norm(change)
    tolerance = min(_MAX_RESIDUAL * size + rounding * np.linalg.norm(values_S[changed_S]), 0.1 * size)
    return bool(0 < fraction < 1 and np.linalg.norm(change - fraction * to_goal) < tolerance)


def _interpolated(
    samples: Sequence[PastSample],
    slow: Sequence[PastSample],
    values_S: Values,
    rounding: float,
    *,
    needs_rank: bool,
) -> PastSample | None:
    """On a straight trajectory, any earlier sample would fit, so the previous change is projected out first."""
    if len(samples) < 2:
        return None
    last_S = samples[-1].values_S
    places = differ(values_S, last_S).nonzero()[0]
    places = places[:: 1 + len(places) // _MAX_NUMBERS]
    with np.errstate(all="ignore"):
        others = [last_S - samples[-2].values_S]
    return _find_fit(samples, slow, values_S, places, others, rounding, needs_rank=needs_rank)


@np.errstate(all="ignore")
def _find_fit(
    samples: Sequence[PastSample],
    slow: Sequence[PastSample],
    values_S: Values,
    places: NDArray[np.intp],
    others: Sequence[Values],
    rounding: float,
    *,
    needs_rank: bool,
) -> PastSample | None:
    """A least-squares fit at the indices `places`: the `slow` sample for which the change is a fraction of the difference
    to that sample, plus a linear combination of `others`. These must not explain the change by themselves. With
    `needs_rank`, a trajectory of low rank gives no result, because any update would fit it."""
    if len(places) < MIN_NUMBERS or not slow:
        return None
    points = np.stack([values_S[places], *(each.values_S[places] for each in slow)]).astype(np.float64)
    moves = np.nan_to_num(points - samples[-1].values_S[places], posinf=0, neginf=0).T
    columns = np.stack([each[places] for each in others]).T.astype(np.float64)
    if not np.isfinite(columns).all():
        return None
    projected = moves - columns @ np.linalg.lstsq(columns, moves)[0]
    change, to_slow = projected[:, :1], projected[:, 1:]
    fractions_P = (change * to_slow).sum(axis=0) / np.square(to_slow).sum(axis=0)
    residuals_P, unexplained = np.linalg.norm(change - fractions_P * to_slow, axis=0), np.linalg.norm(change)
    tolerance = min(_MAX_RESIDUAL * unexplained + rounding * np.linalg.norm(points[0]), 0.1 * unexplained)
    fits_P = (
        (fractions_P > _MIN_FRACTION)
        & (fractions_P < _MAX_FRACTION)
        & (residuals_P < tolerance)
        & points[1:].any(axis=1)
    )
    if not (fits_P.any() and unexplained > _MIN_UNEXPLAINED * np.linalg.norm(moves[:, 0])):
        return None
    if needs_rank:
        path = np.nan_to_num(np.diff([each.values_S[places] for each in samples], axis=0), posinf=0, neginf=0)
        if np.linalg.matrix_rank(path, rtol=_RANK_TOLERANCE) <= 1 + len(others):
            return None
    return slow[int(np.where(fits_P, residuals_P, np.inf).argmin())]
