"""Writes the tables and pictures of the stored comparisons into `simulations/COMPARISONS.md`: `make docs`.

A file in `simulations/results/` is the `comparison.json` of `p2pcodistill compare`, with a `title`, the `command`, the
`commit` and the `hardware`, and perhaps a `description`, an outside `baseline` (`simulations/baselines.py`) and the
figure that is `published`. The page asks for what stands between two comments:

    <!-- results: overview -->
    <!-- end of results -->

`overview` has a row for each file, and `all` a section. The files of a folder in there make one table:
`columns FOLDER` has a column for each, and `rows FOLDER` a row.

Each file outside these folders also gets a picture, `docs/images/results-NAME.png`. It
records the digest of the figures that it shows.
"""

from __future__ import annotations

import hashlib
import json
import re
import statistics
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pcodistill.training.metrics.scores import few_rows_caveat
from tools.blocks import with_blocks

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "simulations/COMPARISONS.md"
ALL_SITES = "all sites"
OURS = "global-model"
_NAMES = {
    "alone": "each site alone",
    "fedavg": "FedAvg",
    "fedprox": "FedProx",
    "fedadam": "FedAdam",
    OURS: "global model",
    "pooled": "pooled data",
    "slow-site": "with a slow site",
    "late-site": "with a late site",
    "own-model": "own model",
    "flower": "Flower with FedAvg, from a random head",
    "flower-head": "Flower with FedAvg, from the same head",
    "no-step": "global model, without a step",
    "fedavg-shift": "FedAvg with the correction for label shift",
    "plain": "global model with shares by size",
    "shift": "the same with the correction for label shift",
    "importance": "the same with importance instead",
    "both": "the same with both",
}
_FIRST = ("banking77_minilm", "banking77_eight")
"""The results with the defaults and a usual model come before the others."""
_USUAL_ARMS = ("alone", "fedavg", OURS, "pooled")


@dataclass(frozen=True)
class Result:
    """A stored comparison. `values[site][arm]` has the `metric` for each seed."""

    name: str
    title: str
    command: str
    commit: str
    hardware: str
    seeds: list[int]
    metric: str
    num_training_rows: dict[str, int]
    num_test_rows: dict[str, int]
    values: dict[str, dict[str, list[float]]]
    description: str = ""
    log_losses: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    baseline: dict[str, Any] = field(default_factory=dict)
    published: dict[str, str] = field(default_factory=dict)
    """The `figure`, and the `source`: a sentence that says whose it is, and how its conditions differ."""
    release: str = ""
    """The release that was measured, if its head from sums was computed in another way than today's."""

    @property
    def bars(self) -> dict[str, list[float]]:
        """The figures on all test rows, by the name of each way of training."""
        bars = {_NAMES.get(arm, arm): values for arm, values in self.values[ALL_SITES].items()}
        return bars | (
            {f"pooled data, {self.baseline['name']}": [self.baseline["value"]]} if self.baseline else {}
        )

    @property
    def picture(self) -> Path:
        return ROOT / "docs/images" / f"results-{self.name}.png"

    @property
    def digest(self) -> str:
        """Of all that the picture shows."""
        shown = [self.title, self.caption, self.bars]
        return hashlib.sha256(json.dumps(shown).encode()).hexdigest()

    @property
    def metric_name(self) -> str:
        return {"auc": "AUC", "f1": "F1", "rmse": "RMSE"}.get(self.metric, self.metric.replace("_", " "))

    @property
    def caption(self) -> str:
        """What the figures for all sites are."""
        seeds = "one seed" if len(self.seeds) == 1 else f"mean of {len(self.seeds)} seeds ± half their range"
        better = ", lower is better" * (self.metric in ("loss", "rmse"))
        release = f", with {self.release}" if self.release else ""
        return f"{self.metric_name} on {self.num_test_rows[ALL_SITES]:,} test rows ({seeds}{better}){release}"

    def figure(self, values: Sequence[float] | None) -> str:
        """The mean over the seeds, with half their range. An accuracy is shown in percent."""
        if not values:
            return ""
        factor, digits, unit = (100, 1, "%") if self.metric == "accuracy" else (1, 3, "")
        spread = f" ± {factor * (max(values) - min(values)) / 2:.{digits}f}" if len(values) > 1 else ""
        return f"{factor * statistics.fmean(values):.{digits}f}{unit}{spread}"


def stored(folder: str = "") -> dict[str, Result]:
    """The comparisons in `simulations/results/`, or in a folder of it, by name."""
    files = sorted((ROOT / "simulations/results" / folder).glob("*.json"))
    files.sort(key=lambda file: _FIRST.index(file.stem) if file.stem in _FIRST else len(_FIRST))
    return {file.stem: Result(file.stem, **json.loads(file.read_text(encoding="utf-8"))) for file in files}


def with_results(text: str, results: dict[str, Result]) -> str:
    """The text of a page, with the figures of these results."""

    def block(kind: str, name: str = "") -> Iterable[str]:
        if kind == "all":
            return [line for result in results.values() for line in ("", *_section(result))][1:]
        if kind == "overview":
            return _overview(results.values())
        together = [*stored(name).values()]
        return [*{"columns": _columns, "rows": _rows}[kind](together), "", *_origin(together)]

    return with_blocks(text, "results", block)


def _row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def _overview(results: Iterable[Result]) -> Iterator[str]:
    yield _row("sites", "metric", *(_NAMES[arm] for arm in _USUAL_ARMS), "outside baseline", "published")
    yield "|---" * (4 + len(_USUAL_ARMS)) + "|"
    for result in results:
        arms = result.values[ALL_SITES]
        if OURS in arms:
            anchor = re.sub(r"[^\w -]", "", result.title.lower()).replace(" ", "-")
            arms = {"fedavg": arms.get("flower-head", [])} | arms
            figures = (result.figure(arms.get(arm)) for arm in _USUAL_ARMS)
            outside = result.figure([result.baseline["value"]]) if result.baseline else ""
            published = result.published.get("figure", "")
            release = f" (with {result.release})" if result.release else ""
            yield _row(
                f"[{result.title}](#{anchor}){release}", result.metric_name, *figures, outside, published
            )


def _columns(results: Sequence[Result]) -> Iterator[str]:
    def cell(result: Result, arm: str) -> str:
        losses = result.log_losses[ALL_SITES].get(arm)
        return (
            f"{result.figure(result.values[ALL_SITES][arm])} ({statistics.fmean(losses):.2f})"
            if losses
            else ""
        )

    yield _row("training", *(result.title for result in results))
    yield "|---" * (1 + len(results)) + "|"
    for arm in dict.fromkeys(arm for result in results for arm in result.values[ALL_SITES]):
        yield _row(_NAMES.get(arm, arm), *(cell(result, arm) for result in results))


def _rows(results: Sequence[Result]) -> Iterator[str]:
    yield _row("model", "data and run", "global model", "outside baseline")
    yield "|---" * 4 + "|"
    for result in results:
        ours = f"{result.metric_name} {result.figure(result.values[ALL_SITES][OURS])}"
        outside = f"{result.figure([result.baseline['value']])} ({result.baseline['name']})"
        yield _row(result.title, result.description, ours, outside)


def _origin(results: Sequence[Result]) -> Iterator[str]:
    commits = " and ".join(dict.fromkeys(f"`{result.commit}`" for result in results))
    hardware = " and ".join(dict.fromkeys(result.hardware for result in results))
    if release := next((result.release for result in results if result.release), ""):
        yield from (
            f"A head from sums is that of {release} here, a linear discriminant. Today's differs.",
            "",
        )
    yield from (f"Measured at {commits}, on {hardware}:", "", "```sh")
    yield from (*(result.command for result in results), "```")


def _by_site(result: Result) -> Iterator[str]:
    arms = result.values[ALL_SITES]
    yield _row("tested on", "training rows", "test rows", *(_NAMES.get(arm, arm) for arm in arms))
    yield "|---" * (3 + len(arms)) + "|"
    for site, by_arm in result.values.items():
        num_rows = result.num_test_rows[site]
        counts = (
            f"{result.num_training_rows[site]:,}",
            f"{num_rows:,}{' (few)' * bool(few_rows_caveat(num_rows))}",
        )
        yield _row(site, *counts, *(result.figure(by_arm.get(arm)) for arm in arms))


def _section(result: Result) -> Iterator[str]:
    yield from (f"## {result.title}", "")
    if result.description:
        yield from (result.description, "")
    yield from (f"![Bars of the {result.caption}](../docs/images/{result.picture.name})", "")
    yield from (f"The table gives the {result.metric_name}.", "", *_by_site(result), "")
    beside = [result.published["source"]] if result.published else []
    if result.baseline:
        outside = result.figure([result.baseline["value"]])
        beside.insert(0, f"With the pooled rows, {result.baseline['name']} has {outside}.")
    if beside:
        yield from (" ".join(beside), "")
    yield from _origin([result])


def draw(result: Result) -> None:
    """Write its picture: a bar for each way of training, and a dot for each seed."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import PercentFormatter

    arms, ours = result.bars, _NAMES[OURS]
    figure = Figure(figsize=(8, 1.1 + 0.36 * len(arms)), dpi=110, layout="constrained")
    axes = figure.subplots()
    for place, (arm, values) in enumerate(arms.items()):
        colour = "#0b6bcb" if arm.startswith(ours) else "#5c6570" if arm.startswith("pooled") else "#b4bbc4"
        axes.barh(place, statistics.fmean(values), height=0.68, color=colour)
        if len(values) > 1:
            axes.plot(values, [place] * len(values), "o", color="black", markersize=2.5)
        axes.annotate(
            result.figure(values),
            (max(values), place),
            xytext=(7, 0),
            textcoords="offset points",
            va="center",
            fontweight="bold" if arm == ours else "normal",
        )
    axes.set_yticks(range(len(arms)), [*arms])
    axes.invert_yaxis()
    if result.metric == "accuracy":
        axes.set_xlim(0, 1)
        axes.xaxis.set_major_formatter(PercentFormatter(1))
    axes.set_xlabel(result.caption)
    axes.tick_params(axis="y", length=0)
    axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(result.title, fontweight="bold", fontsize=11, wrap=True)
    figure.savefig(result.picture, metadata={"Description": result.digest})


def digest_in(picture: Path) -> str | None:
    """The digest of the figures that a picture shows; None if there is no picture."""
    from PIL import Image

    if not picture.exists():
        return None
    with Image.open(picture) as image:
        return image.info.get("Description")


if __name__ == "__main__":
    results = stored()
    for result in results.values():
        if digest_in(result.picture) != result.digest:
            draw(result)
            print(f"wrote {result.picture}", file=sys.stderr)
    PAGE.write_text(with_results(PAGE.read_text(encoding="utf-8"), results), encoding="utf-8")
    print(f"wrote {PAGE}", file=sys.stderr)
