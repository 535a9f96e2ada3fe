"""The picture of the benchmark `photos`, which `benchmark_tables.py` draws from its summary."""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import TypeAlias

from benchmarks.summary import Run, by_case_and_seed

GRAPHS_PICTURE = Path(__file__).parent.parent / "docs/images/photo-graphs.png"
_GREY, _BLUE = "#9aa3ad", "#0b6bcb"
_LEVELS = {"alone": "each site alone", "pooled": "all photos in one place"}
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
    """Of all figures that the picture may show."""
    return hashlib.sha256(json.dumps(means).encode()).hexdigest()


def draw_graphs(means: Means) -> None:
    """Write a picture of accuracy against upload, with lines for the ways that send nothing."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.0, 4.0), dpi=110, layout="constrained")
    axes = figure.subplots()
    for way, words in _LEVELS.items():
        level = fmean(means[f"ring-{way} all"])
        axes.axhline(level, color=_GREY, linestyle="--")
        axes.annotate(f"{words}: {level:.1%}", (0, level), (6, 4), textcoords="offset points")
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
