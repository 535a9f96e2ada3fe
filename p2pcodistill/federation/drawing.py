"""Where the marks of the page's two pictures go. The node draws them itself, because matplotlib would import NumPy."""

from __future__ import annotations

import math
from dataclasses import dataclass

from p2pcodistill.federation.overview import Overview, metric_in_words

WIDTH, HEIGHT = 460, 300
_COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#7f3c8d", "#8c6d31")
"""The first six are Okabe and Ito's, which colour-blind readers can tell apart."""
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


def chart_of(overview: Overview) -> Chart | None:
    """Of the members that tell a curve of the same metric as this site, or as the first one; None if none does."""
    members = sorted(overview.members, key=lambda member: not member.is_here)
    told = {member.name: member.card.curve for member in members if member.card and member.card.curve}
    if not told:
        return None
    metric = next(iter(told.values())).metric
    curves = {name: curve.points for name, curve in told.items() if curve.metric == metric}
    steps, values = zip(*(point for points in curves.values() for point in points), strict=True)
    xs, ys = _ticks(0, max(*steps, 5)), _ticks(min(values), max(values))

    def x(step: float) -> float:
        return round(_LEFT + (_RIGHT - _LEFT) * step / xs[-1], 1)

    def y(value: float) -> float:
        return round(_BOTTOM - (_BOTTOM - _TOP) * (value - ys[0]) / (ys[-1] - ys[0]), 1)

    return Chart(
        metric_in_words(metric),
        {name: [(x(step), y(value)) for step, value in points] for name, points in curves.items()},
        [(x(tick), f"{tick:g}") for tick in xs],
        [(y(tick), f"{tick:.5g}") for tick in ys],
    )


def _ticks(low: float, high: float) -> list[float]:
    """At least two round numbers, from `low` or less to `high` or more."""
    low = min(low, high - max(0.05 * abs(high), 1e-6))
    unit = 10.0 ** math.floor(math.log10((high - low) / 5))
    gap = next(factor * unit for factor in (1, 2, 5, 10, 20) if 5 * factor * unit >= high - low)
    return [gap * index for index in range(math.floor(low / gap + 1e-9), math.ceil(high / gap - 1e-9) + 1)]
