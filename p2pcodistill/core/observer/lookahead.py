"""Recognises Lookahead (Zhang et al. 2019), whose slow weights lack the other sites' work, and so undo a part of it.

Every k steps, Lookahead moves the weights a fixed part of the way back to where they were k steps before. An update may
point in that direction, too, so only an exact fit counts. In names, P counts samples, and S their numbers.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from torch.optim import Optimizer

from p2pcodistill.core.observer.history import MIN_NUMBERS, differ
from p2pcodistill.core.observer.sampling import Mask, Values

REFUSAL = (
    "the script trains with Lookahead, as in Ranger, whose slow weights would undo a part of the other sites' training at "
    "each of its steps: use its inner optimizer alone"
)
_MAX_PERIOD_STEPS = 32
WATCHED_STEPS = 2 * _MAX_PERIOD_STEPS
"""Some implementations only copy their slow weights at the end of the first period."""
_MIN_SHARE, _MAX_SHARE = 0.09, 0.91
_MAX_RESIDUAL, _MIN_UNEXPLAINED = 1e-3, 0.1
_SLOW_WEIGHTS = re.compile(r"slow|slow_(buff|param|weight)\w*|lookahead_\w*(slow|param)\w*")


def has_slow_weights(optimizer: Optimizer) -> bool:
    """By the names that the common implementations give them in the optimizer's state."""
    state = next(iter(getattr(optimizer, "state", {}).values()), None)
    return isinstance(state, dict) and any(_SLOW_WEIGHTS.fullmatch(str(key)) for key in state)


class LookaheadDetector:
    """Keeps the samples of a launch's first steps."""

    def __init__(self) -> None:
        self._samples: list[tuple[int, Values]] = []

    def add(self, values_S: Values, num_steps: int) -> None:
        """The weights have changed to these, after so many steps."""
        self._samples = [*self._samples, (num_steps, values_S)] if num_steps <= WATCHED_STEPS else []

    def is_slow_step(
        self, values_S: Values, num_steps: int, rounding: float, gradient: tuple[slice, Values] | None
    ) -> bool:
        """Whether the change to these values is a step of Lookahead. If the `gradient` of one tensor is known, with its
        place, the change may include a step of SGD, with momentum and weight decay."""
        slow = [
            (period, each)
            for at, each in self._samples
            if max(2, at) <= (period := num_steps - at) <= _MAX_PERIOD_STEPS and each.any()
        ]
        if not slow or len(self._samples) < 2:
            return False
        (_, before_S), (_, last_S) = self._samples[-2:]
        new_S = values_S.astype(np.float64)
        changed_S, slow_PS = differ(values_S, last_S), np.stack([each for _, each in slow])
        # On a straight path, any earlier point would fit.
        if _fits(changed_S, new_S, last_S, slow_PS, [last_S - before_S], rounding):
            return True
        if gradient is None:
            return False
        place, gradient_S = gradient[0], np.zeros_like(last_S)
        gradient_S[place] = gradient[1]
        others = gradient_S, last_S, before_S
        is_long_P = [period > len(others) for period, _ in slow]  # otherwise, any linear method would fit
        return _fits(place, new_S, last_S, slow_PS[is_long_P], others, rounding)


@np.errstate(all="ignore")
def _fits(
    place: Mask | slice,
    new_S: NDArray[np.float64],
    last_S: Values,
    slow_PS: Values,
    others: Sequence[Values],
    rounding: float,
) -> bool:
    """Whether in this `place`, `new - last` is a share of `slow - last` for any of these slow weights, plus multiples of
    `others` that do not explain it by themselves."""
    moves = (np.vstack([new_S, slow_PS]) - last_S)[:, place].T
    columns = np.stack(others)[:, place].T.astype(np.float64)
    if len(moves) < MIN_NUMBERS or not (np.isfinite(moves).all() and np.isfinite(columns).all()):
        return False
    rests = moves - columns @ np.linalg.lstsq(columns, moves)[0]
    change, backs = rests[:, :1], rests[:, 1:]
    shares_P = (change * backs).sum(axis=0) / np.square(backs).sum(axis=0)
    residuals_P, unexplained = np.linalg.norm(change - shares_P * backs, axis=0), np.linalg.norm(change)
    tolerance = min(_MAX_RESIDUAL * unexplained + rounding * np.linalg.norm(new_S[place]), 0.1 * unexplained)
    fits_P = (shares_P > _MIN_SHARE) & (shares_P < _MAX_SHARE) & (residuals_P < tolerance)
    return bool(fits_P.any() and unexplained > _MIN_UNEXPLAINED * np.linalg.norm(moves[:, 0]))
