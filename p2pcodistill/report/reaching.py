"""The learning curve of an arm, and when it comes down to the best loss of another one.

Sites and seeds may differ in their length, and in the steps at which they evaluate. So curves are averaged by progress, the
share of its own length that each has come, and the last point of a mean is the mean of the final figures.

Two equal curves have a ratio of 1. Overfitting makes no baseline easier to reach: its best loss counts, not its last one.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from p2pcodistill.report.history import SiteHistory

_MAX_GAP_SHARE = 0.25
"""Of a run. Over a longer stretch without an evaluation, a straight line says little."""


@dataclass(frozen=True, slots=True)
class Point:
    """An evaluation of a site, or the mean over an arm's sites at the same progress."""

    step: float
    loss: float
    seconds: float
    """Since the start of the arm; virtual seconds in virtual time."""
    num_bytes: int
    """Sent so far by all sites together."""
    metrics: Mapping[str, float]
    follows_gap: bool = False
    """Whether the way here from the last point is part of a long stretch in which a site was not evaluated."""
    num_rounds: float = 0.0
    """How often a site has sent its weights so far."""


AXES: Mapping[str, Callable[[Point], float]] = {
    "steps": lambda point: float(point.step),
    "rounds": lambda point: point.num_rounds,
    "seconds": lambda point: point.seconds,
    "bytes": lambda point: float(point.num_bytes),
}
"""The amounts that an arm takes to reach a loss."""


def _site_curve(history: SiteHistory, late_s: float) -> list[Point]:
    """The evaluations of a site that has started `late_s` after its arm. Its final model is charged with all its bytes: a
    node counts them only now and then, and the others' final models need what it sends after its own last evaluation."""
    curve = []
    for step, loss in history.evaluations:
        detail = history.evaluation_details[step]
        point = Point(step, loss, late_s + detail.time_s, _bytes_at(history, step), detail.metrics)
        curve.append(replace(point, num_rounds=detail.num_rounds))
    if curve and history.reached_end:
        curve[-1] = replace(curve[-1], num_bytes=history.num_bytes_sent, num_rounds=history.num_rounds)
    return curve


def _bytes_at(history: SiteHistory, step: int) -> int:
    """What the site had sent at the evaluation of this `step`. Between two counts of its node, the bytes go by the steps."""
    detail, counts = history.evaluation_details[step], history.traffic
    index = bisect.bisect_right(counts, detail.time_s, key=lambda count: count.time_s)
    first_step = counts[index - 1].step if index else 0
    if index == len(counts) or not first_step < step <= counts[index].step:
        return detail.num_bytes_sent
    share = (step - first_step) / (counts[index].step - first_step)
    return round(detail.num_bytes_sent + share * (counts[index].num_bytes_sent - detail.num_bytes_sent))


def mean_curve(histories: Sequence[SiteHistory], *, is_joint: bool = False) -> list[Point]:
    """The mean over the sites, from where all have been evaluated to where the first has not got any further.

    If the sites trained together (`is_joint`), seconds count from the start of the first one, and a site that joins late is
    left out until then. Otherwise, each has its own time.
    """
    starts_s = [history.start_unix_s or 0.0 for history in histories]
    late_s = [start_s - min(starts_s) if is_joint else 0.0 for start_s in starts_s]
    points = []
    for row in _by_progress([*map(_site_curve, histories, late_s, strict=True)], _lengths(histories)):
        known = [point for point in row if point is not None]
        seconds = max(point.seconds for point in known)
        if all(point is not None or start_s > seconds for point, start_s in zip(row, late_s, strict=True)):
            names = sorted(set.intersection(*(set(point.metrics) for point in known)))
            points.append(
                Point(
                    fmean(point.step for point in known),
                    fmean(point.loss for point in known),
                    seconds,
                    sum(point.num_bytes for point in known),
                    {name: fmean(point.metrics[name] for point in known) for name in names},
                    any(point.follows_gap for point in known),
                    fmean(point.num_rounds for point in known),
                )
            )
    return points


def _lengths(histories: Sequence[SiteHistory]) -> list[float]:
    """The step of each site's final evaluation. One that has not got there goes by its plan, or else by the longest."""
    lasts = [history.evaluations[-1][0] if history.evaluations else 0 for history in histories]
    return [
        last if history.reached_end else max(last, history.state.num_steps or max(lasts))
        for history, last in zip(histories, lasts, strict=True)
    ]


def side_by_side(curves: Sequence[Sequence[Point]], *, are_finished: bool = True) -> Iterator[list[Point]]:
    """The points of all `curves` at the same progress, wherever all have one. Unless they `are_finished`, their lengths are
    not known, and they go by their steps."""
    lasts = [curve[-1].step if curve else 0 for curve in curves]
    for row in _by_progress(curves, lasts if are_finished else [max(lasts) for _ in lasts]):
        if len(known := [point for point in row if point is not None]) == len(row):
            yield known


def _by_progress(curves: Sequence[Sequence[Point]], lengths: Sequence[float]) -> Iterator[list[Point | None]]:
    """A row for each share of its length at which a curve has a point, until the first of them ends. The others are
    interpolated there; None before their first point."""
    if not (curves and all(curves)):
        return
    shares = [
        [round(point.step / length, 12) if length else 1.0 for point in curve]
        for curve, length in zip(curves, lengths, strict=True)
    ]
    end = min(of[-1] for of in shares)
    for share in sorted({share for of in shares for share in of if share <= end}):
        yield [_at(share, of, curve) for of, curve in zip(shares, curves, strict=True)]


def _at(share: float, shares: Sequence[float], curve: Sequence[Point]) -> Point | None:
    index = bisect.bisect_left(shares, share)
    if index == 0:
        return curve[0] if shares[0] == share else None
    one, other = curve[index - 1 : index + 1]
    gap = shares[index] - shares[index - 1]
    follows_gap = other.follows_gap or round(gap, 6) > _MAX_GAP_SHARE
    if shares[index] == share:
        return replace(other, follows_gap=follows_gap)
    weight = (share - shares[index - 1]) / gap

    def between(before: float, after: float) -> float:
        return before + weight * (after - before)

    return Point(
        between(one.step, other.step),
        between(one.loss, other.loss),
        between(one.seconds, other.seconds),
        round(between(one.num_bytes, other.num_bytes)),
        {
            name: between(one.metrics[name], other.metrics[name])
            for name in one.metrics.keys() & other.metrics
        },
        follows_gap,
        between(one.num_rounds, other.num_rounds),
    )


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
