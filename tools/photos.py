"""The picture of the benchmark `photos`, which `benchmark_tables.py` draws from its summary."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from benchmarks.summary import Run, by_case_and_seed

PICTURE = Path(__file__).parent.parent / "docs/images/photos.png"
_GREY, _BLUE = "#9aa3ad", "#0b6bcb"
_WAYS = {
    "alone": ("each site alone", _GREY),
    "codistilled": ("p2pcodistill", _BLUE),
    "averaged": ("p2pcodistill with --average", _BLUE),
    "flower": ("Flower's FedAvg, with a server", _GREY),
    "pooled": ("all photos in one place", _GREY),
}


def accuracies_of(runs: Sequence[Run]) -> dict[str, list[float]]:
    """By way, the like sites' mean test accuracy under each seed, in percent."""
    lines = sorted(by_case_and_seed(runs, "photos").items())
    return {way: [100 * line["value"] for (case, _), line in lines if case == f"like-{way}"] for way in _WAYS}


def digest(accuracies: Mapping[str, Sequence[float]]) -> str:
    """Of all figures that the picture shows."""
    return hashlib.sha256(json.dumps(accuracies).encode()).hexdigest()


def draw(accuracies: Mapping[str, Sequence[float]]) -> None:
    """Write the picture: a dot for the mean of each way, on a line that spans its seeds."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.0), dpi=110, layout="constrained")
    axes = figure.subplots()
    for place, (way, (_, colour)) in enumerate(_WAYS.items()):
        each = accuracies[way]
        axes.plot([min(each), max(each)], [place, place], color=colour, linewidth=2)
        axes.plot(fmean(each), place, "o", color=colour, markersize=10)
        axes.annotate(f"{fmean(each):.1f}", (max(each), place), (10, -4), textcoords="offset points")
    axes.set_yticks(range(len(_WAYS)), [words for words, _ in _WAYS.values()])
    axes.invert_yaxis()
    axes.margins(x=0.1, y=0.12)
    axes.set_xlabel(f"test accuracy in % (mean and range of {min(map(len, accuracies.values()))} seeds)")
    axes.tick_params(axis="y", length=0)
    axes.spines[["top", "right", "left"]].set_visible(False)
    figure.suptitle("Four sites with 1000 small photos of CIFAR-10 each", fontweight="bold", fontsize=11)
    figure.savefig(PICTURE, metadata={"Description": digest(accuracies)})
