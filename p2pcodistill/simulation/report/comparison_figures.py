"""Arms side by side: loss over steps, time or bytes, and bars of other measures.

A line is the mean over sites and seeds, its band the range over seeds. It is faint where evaluations are far apart, and
ends with a dot. An arm keeps its colour in every picture.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, NamedTuple, TypeAlias

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import EngFormatter, LogLocator, MaxNLocator, NullFormatter

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.core.files.spreadsheets import Part
from p2pcodistill.report.html.figures import INK, PANEL_SHARE, SITE_COLOURS, new_figure, style
from p2pcodistill.report.html.labels import LineEnd, label_ends
from p2pcodistill.report.html.learning_curves import EARLY_SHARE
from p2pcodistill.report.ranking_text import with_hub
from p2pcodistill.report.reaching import AXES, Point, side_by_side
from p2pcodistill.simulation.report.arm_figures import ArmFigures
from p2pcodistill.simulation.report.comparison import with_spread
from p2pcodistill.simulation.report.verdicts import Spread

CurveAxis: TypeAlias = Literal["steps", "rounds", "seconds", "bytes"]
CURVE_AXES: tuple[CurveAxis, ...] = ("steps", "seconds", "bytes")
_LINE_POINTS = 13.5
"""Between the labels of two lines."""
_LINES = ("-", (0, (4, 2)), (0, (1, 1.2)), (0, (6, 1.5, 1, 1.5)))
_LINE_MARKS = ("", "– –  ", "·····  ", "– · –  ")
"""Tells the label of a line from others in the same colour."""
_MAX_LINEAR_RATIO = 5
"""Of the rounds of two arms. Synchronous SGD has a round at every step."""
_MIN_BAR_SHARE = 0.3
"""Bars must differ by at least this share of the longest one, or dots are drawn instead."""
_LABELS = {
    "steps": "steps per site",
    "rounds": "communication rounds per site",
    "bytes": "bytes sent by all sites",
}
_CLOCKS = {
    True: ("simulated time", "simulated seconds"),
    False: ("wall-clock time", "seconds on this machine"),
    None: ("seconds", "seconds of training"),
}


class Look(NamedTuple):
    """How an arm is drawn."""

    colour: str
    line: Any


class _Mean(NamedTuple):
    """A point of a line, with the range over seeds."""

    amount: float
    mean: float
    lowest: float
    highest: float
    follows_gap: bool


def looks_of_arms(arms: Sequence[str]) -> dict[str, Look]:
    """A colour for each arm. With more arms than colours, colours are used again with another line style."""
    return {name: _look(index, index // len(SITE_COLOURS)) for index, name in enumerate(arms)}


def looks_of_runs(arms_of_runs: Mapping[str, Mapping[str, str]]) -> dict[str, Look]:
    """The look of each arm, by label. `arms_of_runs` maps each run to the labels of its arms, by their names.

    With more arms than colours, the colour shows the arm's name, in all runs alike, and the line style shows the run.
    """
    labels = [label for labels in arms_of_runs.values() for label in labels.values()]
    if len(labels) <= len(SITE_COLOURS) or len(arms_of_runs) < 2:
        return looks_of_arms(labels)
    names = list(dict.fromkeys(name for labels in arms_of_runs.values() for name in labels))
    return {
        label: _look(names.index(name), run)
        for run, labels in enumerate(arms_of_runs.values())
        for name, label in labels.items()
    }


def _look(colour: int, line: int) -> Look:
    return Look(SITE_COLOURS[colour % len(SITE_COLOURS)], _LINES[line % len(_LINES)])


def loss_curves(
    arms: Mapping[str, ArmFigures],
    axis: CurveAxis,
    *,
    loss_unit: str,
    metric: str | None = None,
    metric_label: str | None = None,
    looks: Mapping[str, Look] | None = None,
    hubs: Mapping[str, str | None] | None = None,
    is_virtual: bool | None = None,
    winner: str | None = None,
) -> Figure | None:
    """Held-out loss of each arm, or `metric`, over `axis`. None if no arm has anything to show over it.

    `looks` defaults to `looks_of_arms`. An arm that used none of `axis` (a lone site sends no bytes) is a horizontal line at
    its final loss. Bytes are on a logarithmic scale, as one arm may send a thousand times as many as another.
    `hubs` has the hub of each arm on a star, `is_virtual` names the clock if it is known, and the `winner` is marked.
    """
    value = _value_of(metric)
    means = {name: _mean_over_seeds(arm, AXES[axis], value) for name, arm in arms.items()}
    amounts_taken = [point.amount for line in means.values() for point in line if point.amount > 0]
    if not amounts_taken:
        return None
    largest = max(amounts_taken)
    totals = [line[-1].amount for line in means.values() if line and line[-1].amount > 0]
    is_logarithmic = axis == "bytes" or (axis == "rounds" and largest > _MAX_LINEAR_RATIO * min(totals))
    smallest = EARLY_SHARE * min(totals) if is_logarithmic else 0.0
    looks = looks or looks_of_arms(list(arms))
    with style():
        figure, (axes,) = new_figure(9.0, max(4.9, 0.7 + len(means) * _LINE_POINTS / 72 / PANEL_SHARE))
        ends = []
        for name, line in means.items():
            colour, shape = looks[name]
            if not line:
                continue
            if line[-1].amount <= 0:
                line = [line[-1]._replace(amount=amount, follows_gap=False) for amount in (smallest, largest)]
            else:
                axes.scatter(line[-1].amount, line[-1].mean, s=22, color=colour, zorder=4, clip_on=False)
            _draw_line(axes, [point for point in line if not is_logarithmic or point.amount > 0], looks[name])
            mark = _LINE_MARKS[_LINES.index(shape)]
            is_whole = all(map(math.isfinite, arms[name].final(value).values()))
            last = f"{line[-1].mean:.3f}" if is_whole else _why_no_figure(arms[name])
            label = with_hub(name, (hubs or {}).get(name)) + " (recommended)" * (name == winner)
            ends.append(LineEnd(line[-1].amount, line[-1].mean, f"{mark}{label}  {last}", colour))
        axes.set_ylim(*_loss_range([line for line in means.values() if line]))
        over, axis_label = _CLOCKS[is_virtual] if axis == "seconds" else (axis, _LABELS[axis])
        axes.set_xlabel(axis_label)
        if any(point.follows_gap for line in means.values() for point in line[1:]):
            axes.set_title(
                "faint: interpolated between distant evaluations",
                loc="right",
                fontsize=9,
                fontweight="normal",
            )
        name = "held-out loss" if metric is None else metric_label or metric_in_words(metric)
        axes.set_ylabel(f"{name} ({loss_unit})" if metric is None else name)
        axes.set_title(f"{name[:1].upper()}{name[1:]} over {over}")
        if is_logarithmic:
            axes.set_xscale("log")
            axes.xaxis.set_major_locator(LogLocator(subs=_ticks_of_a_decade(largest / smallest)))
            axes.xaxis.set_major_formatter(EngFormatter(unit="B") if axis == "bytes" else "{x:g}")
            axes.xaxis.set_minor_formatter(NullFormatter())
        else:
            axes.xaxis.set_major_locator(MaxNLocator(nbins=8, steps=[1, 2, 5, 10], integer=axis != "seconds"))
        axes.set_xlim(smallest, largest)
        label_ends(axes, ends, height_points=PANEL_SHARE * 72 * figure.get_figheight())
        return figure


def _draw_line(axes: Axes, line: Sequence[_Mean], look: Look) -> None:
    amounts, means, lows, highs, _ = zip(*line, strict=True)
    starts = [0, *(index for index in range(1, len(line)) if line[index].follows_gap)]
    has_gaps = len(starts) > 1
    axes.plot(amounts, means, color=look.colour, linestyle=look.line, alpha=0.45 if has_gaps else 1, zorder=3)
    for start, end in itertools.pairwise([*starts, len(line)]) if has_gaps else ():
        axes.plot(amounts[start:end], means[start:end], color=look.colour, linestyle=look.line, zorder=3)
    axes.fill_between(amounts, lows, highs, color=look.colour, alpha=0.15, linewidth=0)


def curve_numbers(arms: Mapping[str, ArmFigures], axis: CurveAxis, metric: str | None = None) -> Part:
    """The points of `loss_curves`, with the range over seeds. An arm that used none of `axis` only has its last one."""
    rows = []
    for name, arm in arms.items():
        line = _mean_over_seeds(arm, AXES[axis], _value_of(metric))
        shown = line if line and line[-1].amount > 0 else line[-1:]
        rows += [(name, round(point.amount, 6), *point[1:]) for point in shown]
    headings = "arm", axis, *_Mean._fields[1:]
    return {heading: [row[index] for row in rows] for index, heading in enumerate(headings)}


def _value_of(metric: str | None) -> Callable[[Point], float]:
    return lambda point: point.loss if metric is None else point.metrics.get(metric, math.nan)


def _ticks_of_a_decade(ratio: float) -> tuple[float, ...]:
    """Where a logarithmic axis that spans this `ratio` has numbers. A short axis may hold no power of ten."""
    if ratio < 10:
        return (1, 1.5, 2, 3, 5, 7)
    return (1, 2, 5) if ratio < 1000 else (1,)


def tell_lines(figure: Figure, lines: Mapping[str, Any]) -> None:
    """Add a legend of the line styles below the picture."""
    with style():
        samples = [Line2D([], [], color=INK, linestyle=line, label=name) for name, line in lines.items()]
        figure.legend(handles=samples, loc="outside lower left", ncols=3, handlelength=2.6)


def bars(
    figures: Mapping[str, Spread], *, title: str, unit: str, looks: Mapping[str, Look] | None = None
) -> Figure:
    """A bar for each arm, with its mean written beside it and the range over seeds as a whisker.

    Bars start at zero. If they would look alike, there are dots instead, on an axis that starts near the lowest.
    """
    looks = looks or looks_of_arms(list(figures))
    low = min(min(of.lowest for of in figures.values()), 0.0)
    high = max(max(of.highest for of in figures.values()), 0.0)
    means = [of.mean for of in figures.values()]
    has_bars = len(means) == 1 or max(means) - min(means) >= _MIN_BAR_SHARE * (high - low)
    digits = _num_digits(figures.values())
    with style():
        figure, (axes,) = new_figure(9.0, 1.1 + 0.42 * len(figures))
        for place, (name, of) in enumerate(figures.items()):
            colour = looks[name].colour
            if has_bars:
                axes.barh(place, of.mean, color=colour, height=0.62, zorder=2)
            axes.plot(
                [of.lowest, of.highest], [place, place], color=INK if has_bars else colour, linewidth=1.4
            )
            if not has_bars:
                axes.plot(of.mean, place, "o", color=colour, markersize=7)
            _write_at(axes, of, place, digits)
        axes.set_yticks(range(len(figures)), list(figures))
        axes.set_ylim(len(figures) - 0.4, -0.6)
        axes.grid(visible=False, axis="y")
        axes.margins(x=0.16 if has_bars else 0.22)
        axes.set_xlabel(unit)
        axes.set_title(title)
        return figure


def _num_digits(figures: Collection[Spread]) -> int:
    """Decimals to show, the same for all: three, more for small figures, and fewer for wide spreads."""
    largest = max(abs(of.mean) for of in figures)
    most = 3 if largest >= 0.5 else min(2 - math.floor(math.log10(largest)), 8) if largest > 0 else 3
    widest = max(of.half_range for of in figures)
    return min(max(1 - math.floor(math.log10(widest)), 0), most) if widest > 0 else most


def _write_at(axes: Axes, of: Spread, place: int, digits: int) -> None:
    end = max(of.mean, of.highest) if of.mean >= 0 else min(of.mean, of.lowest)
    axes.annotate(
        with_spread(of, digits),
        (end, place),
        xytext=(7 if of.mean >= 0 else -7, 0),
        textcoords="offset points",
        ha="left" if of.mean >= 0 else "right",
        va="center",
        fontsize=9,
    )


def _why_no_figure(arm: ArmFigures) -> str:
    sites = [site for of_seed in arm.histories.values() for site in of_seed.values()]
    is_sound = all(site.is_undefined or math.isfinite(site.final_val_loss or 0.0) for site in sites)
    return "undefined" if sites and is_sound else "diverged"


def _mean_over_seeds(
    arm: ArmFigures, amount: Callable[[Point], float], value: Callable[[Point], float]
) -> list[_Mean]:
    """A point at each progress at which every seed has a finite one."""
    line = []
    for points in side_by_side([*arm.curves.values()], are_finished=arm.is_finished):
        values = list(map(value, points))
        if all(map(math.isfinite, values)):
            mean_amount = math.fsum(map(amount, points)) / len(points)
            follows_gap = any(point.follows_gap for point in points)
            line.append(
                _Mean(mean_amount, math.fsum(values) / len(values), min(values), max(values), follows_gap)
            )
    return line


def _loss_range(lines: Sequence[Sequence[_Mean]]) -> tuple[float, float]:
    """The range of losses to show: all but each arm's steep start."""
    late = [
        loss
        for line in lines
        for amount, *losses, _ in (line if line[-1].amount > 0 else line[-1:])
        if amount >= EARLY_SHARE * line[-1].amount
        for loss in losses
    ]
    low, high = min(late), max(late)
    margin = 0.06 * (high - low) or 0.05 * abs(high) or 1.0
    return low - margin, high + margin
