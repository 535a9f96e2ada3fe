"""Saves the plots of a report as files: each as SVG, with its data as CSV."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
from markupsafe import Markup
from matplotlib.axes import Axes
from matplotlib.collections import QuadMesh
from matplotlib.container import BarContainer
from matplotlib.figure import Figure

from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.files.spreadsheets import Part, write_csv
from p2pcodistill.report.html.figures import to_svg

_COLUMNS = ("panel", "series", "x", "y")
type _Point = tuple[str, object, object]
"""The series, and its x and y."""


class Plot(NamedTuple):
    """A figure and its `data`; by default, these are read from the figure (see `plotted_data`)."""

    figure: Figure
    data: Part | None = None


def render_plots(plots: Mapping[str, Plot | Figure | None], folder: Path | None = None) -> dict[str, Markup]:
    """Each of the `plots` as an `<svg>` element by its name, or empty for None. With a `folder`, they are saved there."""
    elements = dict.fromkeys(plots, Markup())
    for name, plot in plots.items():
        if plot is None:
            continue
        figure, data = plot if isinstance(plot, Plot) else (plot, None)
        elements[name] = Markup(to_svg(figure, name))  # matplotlib escapes the text that it writes
        if folder is not None:
            write_whole(folder / f"{name}.svg", elements[name].encode())
            write_csv(folder / f"{name}.csv", [data or plotted_data(figure)])
    return elements


def plotted_data(figure: Figure) -> Part:
    """A row for each bar, each cell of a heat map, and each point of the lines and bands that have a label."""
    rows = [
        (axes.get_title("left"), *point)
        for axes in figure.axes
        if axes.get_title("left")  # a colour bar has none
        for point in (*_lines(axes), *_areas(axes), *_bars(axes))
    ]
    return {name: [row[index] for row in rows] for index, name in enumerate(_COLUMNS)}


def _lines(axes: Axes) -> Iterator[_Point]:
    for line in axes.lines:
        if not (label := str(line.get_label())).startswith("_"):
            yield from ((label, x, y) for x, y in np.asarray(line.get_xydata()).tolist())


def _areas(axes: Axes) -> Iterator[_Point]:
    for area in axes.collections:
        if isinstance(area, QuadMesh):
            columns, rows = (
                [tick.get_text() for tick in of.get_ticklabels()] for of in (axes.xaxis, axes.yaxis)
            )
            for row, values in zip(rows, np.ma.asarray(area.get_array()).tolist(), strict=True):
                yield from ((row, column, value) for column, value in zip(columns, values, strict=True))
        elif not (label := str(area.get_label())).startswith("_"):
            heights: dict[float, list[float]] = {}
            for path in area.get_paths():
                for x, y in np.asarray(path.vertices).tolist():
                    heights.setdefault(x, []).append(y)
            for name, edge in (("lower", min), ("upper", max)):
                yield from ((f"{label} ({name} edge)", x, edge(heights[x])) for x in sorted(heights))


def _bars(axes: Axes) -> Iterator[_Point]:
    """A horizontal bar is a series, named by its tick. A bar of a histogram has the start of its bin as x."""
    for bars in axes.containers:
        if isinstance(bars, BarContainer) and bars.orientation == "horizontal":
            for tick, bar in zip(axes.get_yticklabels(), bars, strict=True):
                yield tick.get_text(), float(bar.get_width()), None
        elif isinstance(bars, BarContainer):
            yield from ((axes.get_xlabel(), float(bar.get_x()), float(bar.get_height())) for bar in bars)
