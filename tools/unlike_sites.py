"""The picture of the benchmark `unlike_sites`, which `benchmark_tables.py` draws from its summary."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import TypeAlias

from benchmarks.summary import Run, by_case_and_seed

PICTURE = Path(__file__).parent.parent / "docs/images/unlike-sites.png"
_RULES = {
    "paper": ("distillation weight 1, as in the paper", "#9aa3ad"),
    "fitted": ("fitted distillation weights, the default", "#0b6bcb"),
}
_ROWS = {
    "a large model beside a small one": ["unequal-large"],
    "the small model": ["unequal-small"],
    "a site with code beside one with prose": ["subjects-code"],
    "the site with prose": ["subjects-prose"],
    "two sites that exchange rarely": ["rare-first", "rare-second"],
    "two of four sites; a third has shuffled labels": ["four-first", "four-second"],
    "the fourth, with a tenth of the data": ["four-small"],
    "two sites with little data": ["scarce-first", "scarce-second"],
}

Losses: TypeAlias = Mapping[str, Mapping[str, Sequence[float]]]


def losses_of(runs: Sequence[Run]) -> Losses:
    """By row and rule, the test loss under each seed. Sites that are alike share a row, which has their mean."""
    lines = by_case_and_seed(runs, "unlike_sites")
    seeds = sorted({seed for _, seed in lines})
    return {
        row: {
            rule: [mean(lines[site, seed]["losses"][rule] for site in sites) for seed in seeds]
            for rule in ("alone", *_RULES)
        }
        for row, sites in _ROWS.items()
    }


def _changes(losses: Mapping[str, Sequence[float]], rule: str) -> list[float]:
    return [loss - alone for loss, alone in zip(losses[rule], losses["alone"], strict=True)]


def digest(losses: Losses) -> str:
    """Of all figures that the picture shows."""
    return hashlib.sha256(json.dumps(losses).encode()).hexdigest()


def draw(losses: Losses) -> None:
    """Write the picture: bars that begin at the loss of the same site alone."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.6, 4.8), dpi=110, layout="constrained")
    axes = figure.subplots()
    for offset, (rule, (words, colour)) in zip((-0.19, 0.19), _RULES.items(), strict=True):
        changes = [_changes(of_row, rule) for of_row in losses.values()]
        ranges = [[abs(end(each) - mean(each)) for each in changes] for end in (min, max)]
        places = [place + offset for place in range(len(losses))]
        bars = axes.barh(
            places, [*map(mean, changes)], 0.36, xerr=ranges, color=colour, label=words, error_kw={"lw": 0.8}
        )
        axes.bar_label(bars, [f"{mean(each):+z.3f}" for each in changes], padding=3, fontsize=8)
    axes.axvline(0, color="black", linewidth=1, label="the same site alone")
    axes.set_yticks(range(len(losses)), list(losses))
    axes.invert_yaxis()
    axes.margins(x=0.15)
    seeds = f"mean and range of {len(changes[0])} seeds" if len(changes[0]) > 1 else "one seed"
    axes.set_xlabel(
        "test loss on the site's own kind of text, minus its loss alone\n"
        f"(nats a byte, lower is better; {seeds})"
    )
    axes.tick_params(axis="y", length=0)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.legend(loc="upper left", frameon=False)
    figure.suptitle("Unlike sites codistil tiny language models", fontweight="bold", fontsize=11)
    figure.savefig(PICTURE, metadata={"Description": digest(losses)})
