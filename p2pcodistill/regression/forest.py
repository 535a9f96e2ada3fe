"""The forest plot of a model's coefficients."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from p2pcodistill.regression.design import shown
from p2pcodistill.regression.estimates import RATIOS, REFERENCE, Coefficient

MAX_LINES = 120
_MAX_LABEL_CHARS = 48
_LINE_INCHES, _PLOT_INCHES, _CHAR_INCHES = 0.22, 3.6, 0.075
_INK, _FAINT = "#1F4E79", "#767676"
_STYLE: dict[Any, Any] = {
    "font.size": 9.0,
    "text.parse_math": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "forest",
}


def draw_forest(
    coefficients: Sequence[Coefficient], family: str, title: str, interval: str, path: Path
) -> None:
    """Write the plot to `path` as PNG, and beside it as SVG. `interval` names what the whiskers are. Raises OSError."""
    lines = [each for each in coefficients if each.term.column]
    if len(lines) > MAX_LINES:
        title += f"\nThe first {MAX_LINES} of {len(lines)} lines of coefficients.csv"
    lines, is_ratio = lines[:MAX_LINES], family in RATIOS
    measure = RATIOS.get(family, "difference")
    labels, figures = [_label(each) for each in lines], [_figures(each, is_ratio) for each in lines]
    heading = f"{measure} ({interval})"
    left, right = (0.3 + _CHAR_INCHES * max(map(len, texts)) for texts in (labels, [*figures, heading]))
    top, bottom = 0.5 + 0.18 * len(title.splitlines()), 0.55
    width, height = left + _PLOT_INCHES + right, top + bottom + _LINE_INCHES * len(lines)
    with matplotlib.rc_context(_STYLE):
        figure = Figure(figsize=(width, height))
        axes = figure.add_axes(
            (left / width, bottom / height, _PLOT_INCHES / width, 1 - (top + bottom) / height)
        )
        figure.text(0.15 / width, 1 - 0.12 / height, title, va="top", fontsize=10, linespacing=1.3)
        beside = axes.get_yaxis_transform()
        for row, each in enumerate(lines):
            if row % 2:
                axes.axhspan(row - 0.5, row + 0.5, color="#F3F3F3", linewidth=0)
            axes.text(
                1.03, row, figures[row], transform=beside, va="center", color=_FAINT if each.note else "black"
            )
            if each.value is not None:
                value, low, high = (_placed(number, is_ratio) for number in _ends(each))
                axes.plot([low, high], [row, row], color=_INK, linewidth=1.2)
                axes.plot(
                    value,
                    row,
                    "s",
                    color=_INK,
                    markersize=4.5,
                    markerfacecolor="white" if each.note else _INK,
                )
        axes.text(1.03, -1, heading, transform=beside, va="center", fontweight="bold")
        axes.axvline(float(is_ratio), color=_FAINT, linewidth=0.8, linestyle="--")
        if is_ratio:
            axes.set_xscale("log")
            decades = math.log10(axes.get_xlim()[1] / axes.get_xlim()[0])
            subs = (1, 1.5, 2, 3, 5, 7) if decades < 1.3 else (1, 2, 5) if decades < 3 else (1,)
            axes.xaxis.set_major_locator(LogLocator(subs=subs, numticks=9))
            axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
            axes.xaxis.set_minor_formatter(NullFormatter())
        axes.set(ylim=(len(lines) - 0.5, -0.5), xlabel=measure)
        axes.set_yticks(range(len(lines)), labels)
        axes.tick_params(axis="y", length=0)
        axes.spines[["left", "top", "right"]].set_visible(False)
        with warnings.catch_warnings():
            warnings.filterwarnings(
                "ignore", "Glyph .* missing"
            )  # in the SVG, the viewer finds a font for it
            figure.savefig(path, dpi=130)
            figure.savefig(path.with_suffix(".svg"), metadata={"Date": None})


def _step(each: Coefficient) -> float:
    """How much of a number its line is for: the largest power of ten within two deviations, so that all lines can be
    seen."""
    mean, deviation = each.term.centre, each.term.unit
    is_binary = math.isclose(deviation**2, mean * (1 - mean), rel_tol=1e-6)
    return 1.0 if is_binary or deviation <= 0 else float(10.0 ** math.floor(math.log10(2 * deviation)))


def _ends(each: Coefficient) -> list[float]:
    assert each.value is not None
    return [
        _step(each) * (each.value if number is None else number)
        for number in (each.value, each.low, each.high)
    ]


def _placed(number: float, is_ratio: bool) -> float:
    return math.exp(max(-30.0, min(30.0, number))) if is_ratio else number


def _label(each: Coefficient) -> str:
    term = each.term
    text = term.column if term.category is None else f"{term.column}: {shown(term.category)}"
    text = "".join(
        char if char.isprintable() else " " for char in (f"{each.outcome} | {text}" if each.outcome else text)
    )
    text = text if len(text) <= _MAX_LABEL_CHARS else text[: _MAX_LABEL_CHARS - 1] + "…"
    return text if _step(each) == 1 else f"{text}, per {_step(each):g}"


def _figures(each: Coefficient, is_ratio: bool) -> str:
    if each.value is None or each.note == REFERENCE:
        return each.note.partition(":")[0]
    value, low, high = (_digits(_placed(number, is_ratio)) for number in _ends(each))
    test = (
        ""
        if each.p_value is None
        else "   p < 0.001"
        if each.p_value < 0.001
        else f"   p = {each.p_value:.3f}"
    )
    return f"{value} ({low} to {high}){test}"


def _digits(number: float) -> str:
    return f"{number:,.0f}" if 100 <= abs(number) < 1e9 else f"{number:#.3g}"
