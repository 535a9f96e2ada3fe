"""The learning curve of an arm, and when it comes down to the best loss of another one.

The curve of an arm with several sites is their mean. Two equal curves have a ratio of 1, and overfitting makes no baseline
easier to reach: its best loss counts, not its last one.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from p2pcodistill.report.history import SiteHistory


@dataclass(frozen=True, slots=True)
class Point:
    """The mean over an arm's sites at one of their evaluations."""

    step: int
    loss: float
    seconds: float
    """Since the start of the arm; virtual seconds in virtual time."""
    num_bytes: int
    """Sent so far by all sites together."""
    metrics: Mapping[str, float]


AXES: Mapping[str, Callable[[Point], float]] = {
    "steps": lambda point: float(point.step),
    "seconds": lambda point: point.seconds,
    "bytes": lambda point: float(point.num_bytes),
}
"""The amounts that an arm takes to reach a loss."""


def mean_curve(histories: Sequence[SiteHistory], *, is_joint: bool = False) -> list[Point]:
    """A point for each step that was evaluated by every site that had started by then: sites may join late.

    If the sites trained together (`is_joint`), seconds count from the start of the first one; otherwise, each has its own.
    """
    all_losses = [dict(history.evaluations) for history in histories]
    starts_s = [history.start_unix_s or 0.0 for history in histories]
    late_s = [start_s - min(starts_s) if is_joint else 0.0 for start_s in starts_s]
    first_steps = [min(of, default=0) for of in all_losses]
    points = []
    for step in sorted(set().union(*all_losses)):
        begun = [index for index, first in enumerate(first_steps) if first <= step]
        if not all(step in all_losses[index] for index in begun):
            continue
        losses = [all_losses[index] for index in begun]
        details = [histories[index].evaluation_details[step] for index in begun]
        names = set.intersection(*(set(detail.metrics) for detail in details))
        points.append(
            Point(
                step,
                math.fsum(of[step] for of in losses) / len(losses),
                max(late_s[index] + detail.time_s for index, detail in zip(begun, details, strict=True)),
                sum(detail.num_bytes_sent for detail in details),
                {name: math.fsum(d.metrics[name] for d in details) / len(details) for name in sorted(names)},
            )
        )
    return points


def best_loss(curve: Sequence[Point]) -> float | None:
    """The lowest loss of a curve; None if it has no points, or diverged."""
    if not curve or not math.isfinite(curve[-1].loss):
        return None
    return min(point.loss for point in curve if math.isfinite(point.loss))


def amount_to_loss(curve: Sequence[Point], loss: float, axis: Callable[[Point], float]) -> float | None:
    """Where a curve first comes down to `loss`, interpolated between two evaluations; None if it never does."""
    for before, point in itertools.pairwise([None, *curve]):
        assert point is not None
        if point.loss <= loss:
            if before is None or not math.isfinite(before.loss):
                return axis(point)
            share = (before.loss - loss) / (before.loss - point.loss)
            return axis(before) + share * (axis(point) - axis(before))
    return None


def amount_for_good(curve: Sequence[Point], loss: float, axis: Callable[[Point], float]) -> float | None:
    """As `amount_to_loss`, but None if the run diverged later."""
    return amount_to_loss(curve, loss, axis) if math.isfinite(curve[-1].loss) else None


def steps_ratio(curve: Sequence[Point], baseline: Sequence[Point]) -> float | None:
    """The steps that `curve` takes to the best loss of `baseline`, divided by those that `baseline` took.

    None if it never gets there or diverged later, or if `baseline` diverged.
    """
    best = best_loss(baseline)
    if best is None or not curve:
        return None
    steps, baseline_steps = (amount_for_good(of, best, AXES["steps"]) for of in (curve, baseline))
    return steps / baseline_steps if steps is not None and baseline_steps else None
