"""The forest plot of a model's coefficients."""

from __future__ import annotations

import math
import textwrap
import warnings
from collections.abc import Iterable, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.textpath import text_to_path
from matplotlib.ticker import FixedLocator, FuncFormatter, MaxNLocator, NullLocator

from p2pcodistill.training.regression.estimates import RATIOS
from p2pcodistill.training.regression.printed import INTERVAL, MAX_LINES, Line, measure_of

_LABEL_CHARS, _MAX_LABEL_LINES = 42, 4
_LINE, _FURTHER_LINE, _INDENT, _GAP, _PLOT, _AXIS = 0.21, 0.15, 0.16, 0.18, 2.6, 0.55
"""In inches: a row, each further line of text in it, a level of indentation, the space between two columns, the plot's
width, and the height of its axis."""
_POINTS, _CAPTION_POINTS = 9.0, 7.5
_PRINT_DPI, _MAX_PIXELS = 300, 8e6
_MAX_OVERHANG = 20.0
"""An interval that reaches further than this factor beyond all ratios ends in an arrow, lest it squeeze the others."""
_INK, _FAINT = "#1F4E79", "#595959"
_STYLE: dict[Any, Any] = {
    "font.size": _POINTS,
    "text.parse_math": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "forest",
}


def draw_forest(lines: Sequence[Line], family: str, caption: str, path: Path) -> None:
    """Write the plot to `path` as PNG, and beside it as SVG. Raises OSError."""
    if len(lines) > MAX_LINES:
        caption = (
            f"These are the first {MAX_LINES} of {len(lines)} lines; coefficients.csv has all.\n{caption}"
        )
    with matplotlib.rc_context(_STYLE), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # in the SVG, the viewer finds a font for it
        figure = _figure(lines[:MAX_LINES], family, caption)
        dpi = min(_PRINT_DPI, int(math.sqrt(_MAX_PIXELS / (figure.get_figwidth() * figure.get_figheight()))))
        figure.savefig(path, dpi=dpi)
        figure.savefig(path.with_suffix(".svg"), metadata={"Date": None})


def _figure(lines: Sequence[Line], family: str, caption: str) -> Figure:
    """Positions are in inches from the top left corner."""
    measure = measure_of(family).capitalize()
    labels = [_wrapped(line.label, _LABEL_CHARS, _MAX_LABEL_LINES) for line in lines]
    estimates, heading = [line.estimate.replace("-", "−") for line in lines], f"{measure} ({INTERVAL})"
    widths = [_INDENT * line.depth + _width(label) for line, label in zip(lines, labels, strict=True)]
    plot_x = 2 * _GAP + max([*widths, _width(["Variable"], "bold")])
    estimate_x = plot_x + _PLOT + _GAP
    right_x = estimate_x + max(_width(estimates), _width([heading], "bold"))
    right_x += _GAP + _width(["P value"], "bold")
    edges = [*accumulate((_LINE + _FURTHER_LINE * (len(label) - 1) for label in labels), initial=0.4)]
    num_chars = int((right_x - _GAP) * 72 / (0.56 * _CAPTION_POINTS))
    notes = [line for note in caption.split("\n")[:MAX_LINES] for line in _wrapped(note, num_chars, 10)]
    width, height = right_x + _GAP, edges[-1] + _AXIS + _FURTHER_LINE * len(notes) + 0.1
    figure = Figure(figsize=(width, height))
    page = figure.add_axes((0, 0, 1, 1), xlim=(0, width), ylim=(height, 0))
    page.set_axis_off()
    top, bottom = edges[0], max(edges[-1], edges[0] + _LINE)
    axes = figure.add_axes((plot_x / width, 1 - bottom / height, _PLOT / width, (bottom - top) / height))
    axes.set(ylim=(bottom, top), xlabel=measure, yticks=[], facecolor="none")
    _scale(axes, [line.ends for line in lines if line.ends], is_ratio=family in RATIOS)

    def write(y: float, depth: int, label: str, estimate: str, p_value: str, **style: Any) -> None:
        page.text(
            _GAP + _INDENT * depth, y, label, va="center_baseline" if "\n" not in label else "center", **style
        )
        page.text(estimate_x, y, estimate, va="center_baseline", **style)
        page.text(right_x, y, p_value, va="center_baseline", ha="right", **style)

    write(top - 0.15, 0, "Variable", heading, "P value", fontweight="bold")
    page.plot([_GAP / 2, width - _GAP / 2], [top, top], color="black", linewidth=0.8)
    is_shaded, column_depth = True, max(0, max((line.depth for line in lines), default=0) - 1)
    for line, label, estimate, upper, lower in zip(lines, labels, estimates, edges, edges[1:], strict=False):
        if line.depth <= column_depth:
            is_shaded = not is_shaded
        if is_shaded:
            page.fill_between([_GAP / 2, width - _GAP / 2], upper, lower, color="#F3F3F3", linewidth=0)
        write((upper + lower) / 2, line.depth, "\n".join(label), estimate, line.p_value)
        _mark(axes, line, (upper + lower) / 2)
    page.text(_GAP, bottom + _AXIS, "\n".join(notes), va="top", fontsize=_CAPTION_POINTS, color=_FAINT)
    return figure


def _scale(axes: Axes, ends: Sequence[tuple[float, float, float]], *, is_ratio: bool) -> None:
    """Set the horizontal axis so that it has all estimates and the line of no effect."""
    null = float(is_ratio)
    values, lows, highs = ([null, *(each[place] for each in ends)] for place in range(3))
    low, high = min(lows), max(highs)
    if is_ratio:
        low, high = max(low, min(values) / _MAX_OVERHANG), min(high, max(values) * _MAX_OVERHANG)
        margin = (high / low) ** 0.06 if high > low else 2.0
        axes.set(xscale="log", xlim=(low / margin, high * margin))
        axes.xaxis.set_major_locator(FixedLocator(_ratio_ticks(low / margin, high * margin)))
        axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
        axes.xaxis.set_minor_locator(NullLocator())
    else:
        margin = 0.06 * (high - low) or 1.0
        axes.set_xlim(low - margin, high + margin)
        axes.xaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10]))
    axes.axvline(null, color=_FAINT, linewidth=0.8, linestyle="--")
    axes.spines[["left", "top", "right"]].set_visible(False)


def _ratio_ticks(low: float, high: float) -> list[float]:
    """Round ratios between `low` and `high`, with 1 among them, whose labels have room."""
    decades = math.log10(high / low)
    if decades < 0.45:
        ticks = [float(tick) for tick in MaxNLocator(5, steps=[1, 2, 5, 10]).tick_values(low, high)]
    else:
        multiples = (1, 1.5, 2, 3, 5, 7) if decades < 0.9 else (1, 2, 5) if decades < 2.4 else (1,)
        stride = math.ceil(decades / 5)
        ticks = [each * 10.0 ** (stride * power) for power in range(-6, 7) for each in multiples]
    return [tick for tick in ticks if low <= tick <= high]


def _mark(axes: Axes, line: Line, y: float) -> None:
    if line.ends is None:
        return
    (value, low, high), (left, right) = line.ends, axes.get_xlim()
    axes.plot([max(low, left), min(high, right)], [y, y], color=_INK, linewidth=1.2)
    for is_cut, edge, arrow in ((low < left, left, "<"), (high > right, right, ">")):
        if is_cut:
            axes.plot(edge, y, arrow, color=_INK, markersize=4, clip_on=False)
    axes.plot(
        value, y, "s", color=_INK, markersize=4.5, markerfacecolor="white" if line.is_reference else _INK
    )


def _wrapped(text: str, num_chars: int, max_lines: int) -> list[str]:
    printable = "".join(char if char.isprintable() else " " for char in text)
    return textwrap.wrap(printable, num_chars, max_lines=max_lines, placeholder=" …") or [""]


def _width(texts: Iterable[str], weight: str = "normal") -> float:
    """The inches of the widest text."""
    font = FontProperties(size=_POINTS, weight=weight)
    points = (
        text_to_path.get_text_width_height_descent(text, font, ismath=False)[0] for text in texts if text
    )
    return float(max(points, default=0.0)) / 72
