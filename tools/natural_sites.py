"""The table and the picture of the benchmark `natural_sites`. They show what its summary holds, and nothing else."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, TypeAlias

import numpy as np

from benchmarks.summary import Run, by_case_and_seed

PICTURE = Path(__file__).parent.parent / "docs/images/natural-sites.png"
_GREY, _BLUE = "#6b7580", "#0b6bcb"
_JOBS = {
    "speakers": "speakers, % wrong",
    "air": "air quality, 100 x squared error",
    "office": "Office-Caltech10, % wrong",
    "reviews": "reviews, % wrong",
}
_OURS = {
    "codistilled": "codistilled",
    "averaged": "`--average --wait`",
    "consensus": "its consensus model",
    "global": "global model",
}
_ARMS = {
    "alone": "alone",
    **_OURS,
    **{f"{arm}-nodes": f"{words}, real nodes" for arm, words in _OURS.items()},
    "fedavg": "FedAvg",
    "flower": "FedAvg by Flower",
    "tuned": "FedAvg, fine-tuned",
    "equal_server": "best simple server",
    "best_server": "the same, five epochs longer",
    "pooled": "pooled data",
}
_IN_TABLE = ("alone", "codistilled", "averaged", "global", "fedavg", "equal_server", "best_server", "pooled")

Seeds: TypeAlias = Mapping[int, Mapping[str, Any]]
Results: TypeAlias = Mapping[str, Mapping[str, Seeds]]


def results_of(runs: Sequence[Run]) -> Results:
    """The measured lines by job, arm and seed, in the order of the table."""
    lines = sorted(by_case_and_seed(runs, "natural_sites").items())
    lines += [
        (
            (case.replace("averaged", "consensus"), seed),
            {field: line[f"consensus_{field}"] for field in ("own", "new")},
        )
        for (case, seed), line in lines
        if "consensus_own" in line
    ]
    results: dict[str, dict[str, Seeds]] = {}
    for job in _JOBS:
        for arm in _ARMS:
            if seeds := {seed: line for (case, seed), line in lines if case == f"{job}-{arm}"}:
                results.setdefault(job, {})[arm] = seeds
    return results


def digest(results: Results) -> str:
    """Of all figures that the picture may show."""
    return hashlib.sha256(json.dumps(results).encode()).hexdigest()


def _errors(seeds: Seeds, field: str) -> list[float]:
    return [100 * fmean(line[field]) for line in seeds.values()]


def _worst(seeds: Seeds, alone: Seeds) -> float:
    """The largest rise of a site's own error over training alone, as a mean over the seeds that both have."""
    rises = [np.subtract(seeds[seed]["own"], alone[seed]["own"]) for seed in seeds if seed in alone]
    return float(100 * np.mean(rises, axis=0).max())


def _work(seeds: Seeds, alone: Seeds) -> float:
    return float(
        np.mean([np.divide(seeds[seed]["passes"], alone[seed]["passes"]) for seed in seeds if seed in alone])
    )


def table(results: Results) -> list[list[str]]:
    """The heading, and a row for each arm: its error on the sites' own data in each job, and figures of all jobs."""
    jobs = [
        {arm.removesuffix("-nodes"): seeds for arm, seeds in reversed([*each.items()])}
        for each in results.values()
    ]
    rows = [
        ["method", *(_JOBS[job] for job in results), "worst site against alone", "compute", "a site's upload"]
    ]
    for arm in (arm for arm in _IN_TABLE if all(arm in arms for arms in jobs)):
        sent = fmean(fmean(fmean(line.get("bytes", [0])) for line in arms[arm].values()) for arms in jobs)
        rows.append(
            [
                _ARMS[arm],
                *(f"{fmean(_errors(arms[arm], 'own')):.1f}" for arms in jobs),
                f"{max(_worst(arms[arm], arms['alone']) for arms in jobs):+z.1f}" * (arm != "alone"),
                f"{fmean(_work(arms[arm], arms['alone']) for arms in jobs):.2f}",
                f"{sent / 1e6:.1f} MB" * bool(sent),
            ]
        )
    return rows


def draw(results: Results) -> None:
    """Write a picture. A dot is the mean of an arm, on a line that spans its seeds."""
    from matplotlib.figure import Figure

    shown = [arm for arm in _ARMS if arm != "flower" and not arm.endswith("-nodes")]
    figure = Figure(figsize=(2.4 + 2.6 * len(results), 5.6), dpi=110, layout="constrained")
    panels = figure.subplots(2, len(results), sharey=True, squeeze=False)
    for row, field in zip(panels, ("own", "new"), strict=True):
        for axes, (job, arms) in zip(row, results.items(), strict=True):
            for place, arm in enumerate(shown):
                if seeds := arms.get(arm) or arms.get(f"{arm}-nodes"):
                    errors, colour = _errors(seeds, field), _BLUE if arm in _OURS else _GREY
                    axes.plot([min(errors), max(errors)], [place, place], color=colour, linewidth=2)
                    axes.plot(fmean(errors), place, "o", color=colour, markersize=7)
                    axes.annotate(
                        f"{fmean(errors):.1f}", (max(errors), place), (6, -3.5), textcoords="offset points"
                    )
            axes.margins(x=0.2, y=0.08)
            axes.locator_params(axis="x", nbins=4)
            axes.tick_params(axis="y", length=0)
            axes.spines[["top", "right", "left"]].set_visible(False)
            if field == "own":
                count = min(
                    filter(None, (len(arms.get(arm) or arms.get(f"{arm}-nodes", ())) for arm in shown))
                )
                title = _JOBS[job].replace(", ", f", {count} seed{'s' * (count > 1)}\n")
                axes.set_title(title, fontsize=10)
        row[0].set_ylabel("on a site's own data" if field == "own" else "on new sites", fontweight="bold")
    panels[0, 0].set_yticks(range(len(shown)), [_ARMS[arm].replace("`", "") for arm in shown])
    panels[0, 0].invert_yaxis()
    figure.supxlabel("mean and range of the seeds; lower is better, and blue is p2pcodistill", fontsize=10)
    figure.suptitle("Test error at unequal natural sites", fontweight="bold", fontsize=11)
    figure.savefig(PICTURE, metadata={"Description": digest(results)})
