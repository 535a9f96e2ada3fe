"""The page of a study and its pictures, which are also written as SVG files."""

from __future__ import annotations

import math
import re
import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from p2pcodistill.cards.model_table import ModelTable
from p2pcodistill.consortium.study.report.comparison import MODELS, StudyComparison
from p2pcodistill.consortium.study.report.results import MeanAndRange
from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.files.private import FOLDER_MODE
from p2pcodistill.report.html.figures import FAINT_INK, SITE_COLOURS, new_figure, style, to_svg
from p2pcodistill.report.html.page import render
from p2pcodistill.report.results import REPORT_FILE

PICTURES_FOLDER = "pictures"
_LOOKS = ((FAINT_INK, "s"), (SITE_COLOURS[0], "o"), (SITE_COLOURS[1], "^"))
_MAX_TICKS = 40
_HERE = Path(__file__).parent


def write_page(
    out: Path, comparisons: Sequence[StudyComparison], models: Mapping[str, ModelTable], **texts: Any
) -> list[str]:
    """Write the page and its pictures into `out`. Returns the line that says where these are."""
    with style(), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph")  # the viewer's fonts draw the text
        drawn = [(of, to_svg(draw(of), f"picture{index}")) for index, of in enumerate(comparisons)]
    models = {title: shown for title, table in models.items() if (shown := _defined(table)).metrics}
    page = render(
        _HERE / "study.html", drawn=drawn, models=models, tiles=[], configurations={}, versions={}, **texts
    )
    write_whole(out / REPORT_FILE, page.encode())
    pictures = [(of.name, svg) for of, svg in drawn] + [
        (
            f"cross-site {number} {metric}",
            render(_HERE / "heat_map_svg.html", of=table, metric=metric, title=title),
        )
        for number, (title, table) in enumerate(models.items(), 1)
        for metric in table.metrics
    ]
    folder, taken = out / PICTURES_FOLDER, Counter[str]()
    for name, svg in pictures:
        folder.mkdir(FOLDER_MODE, exist_ok=True)
        stem = "-".join(re.findall("[a-z0-9]+", name.lower()))[:100]
        write_whole(folder / f"{stem}{'_' * taken[stem]}.svg", svg.encode())
        taken[stem] += 1
    return [f"The pictures are in {folder}"] if pictures else []


def _defined(table: ModelTable) -> ModelTable:
    return replace(table, metrics=tuple(filter(table.shades, table.metrics)))


def draw(of: StudyComparison) -> Figure:
    """A panel for each site. They are side by side as far as their settings leave room."""
    sites = [*dict.fromkeys(site for group in of.groups for site in group.members)]
    num_rows = math.ceil(len(sites) / min(8, max(1, 20 // len(of.groups))))
    figure, panels = new_figure(
        10,
        max(2.7, 0.6 + 1.4 * num_rows),
        num_rows=num_rows,
        num_columns=math.ceil(len(sites) / num_rows),
        share_axes=True,
    )
    for axes, site in zip(panels, sites, strict=False):
        _draw_site(axes, of, site)
    for axes in panels[len(sites) :]:
        axes.set_frame_on(False)
        axes.grid(visible=False)
    labelled = {line.get_label(): line for axes in panels for line in axes.lines}
    figure.legend(
        handles=[labelled[name] for name in MODELS.values() if name in labelled],
        loc="outside upper right",
        ncols=3,
        markerscale=1.8,
    )
    figure.supylabel(of.name, size="medium")
    if of.groups[1:]:
        figure.supxlabel("setting, as numbered in the table", size="medium")
    return figure


def _draw_site(axes: Axes, of: StudyComparison, site: str) -> None:
    count = len(of.groups)
    for place, ((prefix, name), (colour, marker)) in enumerate(zip(MODELS.items(), _LOOKS, strict=True), -1):
        points, means = [], {}
        for number, group in enumerate(of.groups, 1):
            x, values = number + 0.28 * place, [*group.told(prefix + of.figure, site).values()]
            points += [
                (x + 0.16 * ((at + 0.5) / len(values) - 0.5), y)
                for at, y in enumerate(values)
                if y is not None
            ]
            if spread := MeanAndRange.of(values):
                means[x] = spread.mean
        if points:
            size = 5 if count < 4 else 2.5
            axes.plot(*zip(*points, strict=True), marker, color=colour, ms=size, mew=0, alpha=0.7, label=name)
            axes.hlines([*means.values()], [x - 0.13 for x in means], [x + 0.13 for x in means], colour)
    ticks = range(1, count + 1, math.ceil(count / _MAX_TICKS)) if count > 1 else ()
    axes.set(title=site, xlim=(0.5, count + 0.5), xticks=ticks)
    axes.grid(visible=False, axis="x")
