"""Where the marks of the page's pictures go. The node draws them itself, because matplotlib would import NumPy."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from p2pcodistill.cards.overview import Overview, metric_in_words

WIDTH, HEIGHT = 460, 300
_COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#7f3c8d", "#8c6d31")
"""The first six are Okabe and Ito's, which colour-blind readers can tell apart."""
MODEL_COLOURS = {"own": _COLOURS[6], "global": _COLOURS[0], "lone": "#777777"}
_LEFT, _RIGHT, _TOP, _BOTTOM = 62, WIDTH - 20, 14, HEIGHT - 42


def colours_of(overview: Overview) -> dict[str, str]:
    """A colour for each member, which repeat if there are many."""
    return {member.name: _COLOURS[index % len(_COLOURS)] for index, member in enumerate(overview.members)}


def places_of(overview: Overview) -> dict[str, tuple[float, float]]:
    """The members on an ellipse, clockwise from the top."""
    angle = 2 * math.pi / max(1, len(overview.members))
    return {
        member.name: (
            round(WIDTH / 2 + 0.36 * WIDTH * math.sin(index * angle), 1),
            round(HEIGHT / 2 - 0.35 * HEIGHT * math.cos(index * angle), 1),
        )
        for index, member in enumerate(overview.members)
    }


@dataclass(frozen=True, slots=True)
class Chart:
    """The curves of one metric: the points of each member's line, and the places and labels of the ticks."""

    metric: str
    lines: dict[str, list[tuple[float, float]]]
    x_ticks: list[tuple[float, str]]
    y_ticks: list[tuple[float, str]]
    frame: tuple[int, int, int, int] = (_LEFT, _RIGHT, _TOP, _BOTTOM)
    bars: list[tuple[float, float, float]] = field(default_factory=list)
    """Intervals: where each is, and its two ends."""


def chart_of(overview: Overview) -> Chart | None:
    """Of the members that tell a curve of the same metric as this site, or as the first one; None if none has a line."""
    members = sorted(overview.members, key=lambda member: not member.is_here)
    told = {member.name: member.card.curve for member in members if member.card and member.card.curve}
    if all(len(curve.points) < 2 for curve in told.values()):
        return None
    metric = next(iter(told.values())).metric
    curves = {name: curve.points for name, curve in told.items() if curve.metric == metric}
    steps, values = zip(*(point for points in curves.values() for point in points), strict=True)
    xs, ys = _ticks(0, max(*steps, 5)), _ticks(min(values), max(values))
    x, y = _axis(xs, _LEFT, _RIGHT), _axis(ys, _BOTTOM, _TOP)
    return Chart(
        metric_in_words(metric),
        {name: [(x(step), y(value)) for step, value in points] for name, points in curves.items()},
        [(x(tick), f"{tick:g}") for tick in xs],
        [(y(tick), f"{tick:.5g}") for tick in ys],
    )


def calibration_of(overview: Overview) -> Chart | None:
    """The calibration plot of this site's models, with the same range on both axes; None without one."""
    if (advice := overview.advice) is None:
        return None
    curves = {model: points for model in advice.models if (points := advice.compared.calibration.get(model))}
    if not curves:
        return None
    barred = curves.get(advice.compared.recommended, [])
    highest = max(max(point[:2]) for points in curves.values() for point in points)
    ticks = _ticks(0, max(highest, 0.001, *(point[3] for point in barred)))
    x, y = _axis(ticks, _LEFT, _RIGHT), _axis(ticks, _BOTTOM, _TOP)
    return Chart(
        "predicted risk" if advice.rate else "probability of the predicted class",
        {model: [(x(point[0]), y(point[1])) for point in points] for model, points in curves.items()},
        [(x(tick), f"{tick:.5g}") for tick in ticks],
        [(y(tick), f"{tick:.5g}") for tick in ticks],
        bars=[(x(predicted), y(low), y(high)) for predicted, _, low, high in barred],
    )


def _axis(ticks: list[float], start: int, end: int) -> Callable[[float], float]:
    """Where values go, if the first tick is at `start` and the last at `end`."""
    return lambda value: round(start + (end - start) * (value - ticks[0]) / (ticks[-1] - ticks[0]), 1)


def _ticks(low: float, high: float) -> list[float]:
    """At least two round numbers, from `low` or less to `high` or more."""
    low = min(low, high - max(0.05 * abs(high), 1e-6))
    unit = 10.0 ** math.floor(math.log10((high - low) / 5))
    gap = next(factor * unit for factor in (1, 2, 5, 10, 20) if 5 * factor * unit >= high - low)
    return [gap * index for index in range(math.floor(low / gap + 1e-9), math.ceil(high / gap - 1e-9) + 1)]
