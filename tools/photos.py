"""The two pictures of the benchmark `photos`, which `benchmark_tables.py` draws from its summary."""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import TypeAlias

from benchmarks.summary import Run, by_case_and_seed

WAYS_PICTURE = Path(__file__).parent.parent / "docs/images/photos.png"
GRAPHS_PICTURE = WAYS_PICTURE.with_name("photo-graphs.png")
_GREY, _BLUE = "#9aa3ad", "#0b6bcb"
_WAYS = {
    "alone": ("each site alone", _GREY),
    "codistilled": ("codistilled", _BLUE),
    "averaged": ("codistilled, with --average", _BLUE),
    "global": ("the global model", _BLUE),
    "flower": ("Flower's FedAvg, with a server", _GREY),
    "pooled": ("all photos in one place", _GREY),
}
_PANELS = {
    "like sites": ("iid", "all"),
    "skewed sites,\non their own mix of classes": ("dirichlet", "own"),
    "skewed sites,\non all classes": ("dirichlet", "all"),
}
_GRAPHS = ("ring", "torus", "exponential", "full")

Means: TypeAlias = Mapping[str, Sequence[float]]


def means_of(runs: Sequence[Run]) -> Means:
    """By "JOB-WAY FIELD", the mean of the sites under each seed: accuracies, and uploads in megabytes."""
    means = defaultdict(list)
    for (case, _), line in sorted(by_case_and_seed(runs, "photos").items()):
        for field, scale in (("own", 1), ("all", 1), ("bytes", 1e-6)):
            if field in line:
                means[f"{case} {field}"].append(scale * fmean(line[field]))
    return dict(means)


def digest(means: Means) -> str:
    """Of all figures that the pictures may show."""
    return hashlib.sha256(json.dumps(means).encode()).hexdigest()


def draw_ways(means: Means) -> None:
    """Write a picture with a dot for the mean of each way, on a line that spans its seeds."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9.0, 3.5), dpi=110, layout="constrained")
    panels, counts = figure.subplots(ncols=len(_PANELS), sharey=True), []
    for axes, (title, (job, field)) in zip(panels, _PANELS.items(), strict=True):
        for place, (way, (_, colour)) in enumerate(_WAYS.items()):
            each = means[f"{job}-{way} {field}"]
            counts.append(len(each))
            axes.plot([min(each), max(each)], [place, place], color=colour, linewidth=2)
            axes.plot(fmean(each), place, "o", color=colour, markersize=9)
            axes.annotate(f"{fmean(each):.1%}", (max(each), place), (8, -4), textcoords="offset points")
        axes.locator_params(axis="x", nbins=4, steps=[1, 5, 10])
        axes.xaxis.set_major_formatter("{x:.0%}")
        axes.set_title(title, fontsize=10)
        axes.margins(x=0.2, y=0.1)
        axes.tick_params(axis="y", length=0)
        axes.spines[["top", "right", "left"]].set_visible(False)
    panels[0].set_yticks(range(len(_WAYS)), [words for words, _ in _WAYS.values()])
    panels[0].invert_yaxis()
    figure.supxlabel(f"test accuracy (mean and range of {min(counts)} seeds)", fontsize=10)
    figure.suptitle("Four sites with 8000 photos of CIFAR-10 in all", fontweight="bold", fontsize=11)
    figure.savefig(WAYS_PICTURE, metadata={"Description": digest(means)})


def draw_graphs(means: Means) -> None:
    """Write a picture of accuracy against upload, with lines for the ways that send nothing."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.0, 4.0), dpi=110, layout="constrained")
    axes = figure.subplots()
    for way in ("alone", "pooled"):
        level = fmean(means[f"ring-{way} all"])
        axes.axhline(level, color=_GREY, linestyle="--")
        axes.annotate(f"{_WAYS[way][0]}: {level:.1%}", (0, level), (6, 4), textcoords="offset points")
    for index, graph in enumerate(_GRAPHS):
        point = fmean(means[f"{graph}-averaged bytes"]), fmean(means[f"{graph}-averaged all"])
        axes.plot(*point, "o", color=_BLUE, markersize=9)
        offset = (7, -12 if index < 2 else 5)
        axes.annotate(f"{graph}: {point[1]:.1%}", point, offset, textcoords="offset points", color=_BLUE)
    axes.margins(x=0.2, y=0.1)
    axes.yaxis.set_major_formatter("{x:.0%}")
    axes.set_xlim(left=0)
    axes.set_xlabel("a site's upload in megabytes")
    axes.set_ylabel("test accuracy")
    axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("Sixteen sites with 500 photos each, and --average", fontweight="bold", fontsize=11)
    figure.savefig(GRAPHS_PICTURE, metadata={"Description": digest(means)})
