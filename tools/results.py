"""Writes the tables of the stored comparisons into `simulations/COMPARISONS.md`: `make docs`.

A file in `simulations/measured/comparisons/` is the `comparison.json` of `p2pcodistill compare`, with a `title`, the
`command`, the `version`, the `commit` and the `hardware`, and perhaps an outside `baseline` (`simulations/baselines.py`).
The page names a kind of table, which is a function here, and the files for it. Their commands follow the table.

    <!-- results: methods heart crossner -->
    <!-- end of results -->
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

from tools.blocks import table, with_blocks

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "simulations/COMPARISONS.md"
ALL_SITES = "all sites"
OURS = "global-model"
_METHODS = {"alone": "alone", "fedavg": "FedAvg", OURS: "global model", "pooled": "pooled data"}
_NAMES = _METHODS | {
    "fedprox": "FedProx",
    "fedadam": "FedAdam",
    "slow-site": "global model, if one site is three times as slow",
    "late-site": "global model, if one site starts after the others have finished",
    "fedavg-shift": "FedAvg with the correction",
    "plain": "global model with neither",
    "shift": "global model with the correction",
    "importance": "global model with importance",
    "both": "global model with both",
}


@dataclass(frozen=True)
class Result:
    """A stored comparison. `values[site][arm]` has the `metric` for each seed."""

    title: str
    command: str
    version: str
    commit: str
    hardware: str
    seeds: list[int]
    metric: str
    num_training_rows: dict[str, int]
    num_test_rows: dict[str, int]
    values: dict[str, dict[str, list[float]]]
    log_losses: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    baseline: dict[str, Any] = field(default_factory=dict)

    @property
    def metric_name(self) -> str:
        return {"auc": "AUC", "f1": "F1", "rmse": "RMSE"}.get(self.metric, self.metric.replace("_", " "))

    def figure(self, arm: str) -> str:
        """On all test rows; empty if the arm was not run."""
        if arm not in self.values[ALL_SITES]:
            return ""
        return self._mean_and_spread(self.values[ALL_SITES][arm])

    @property
    def outside_figure(self) -> str:
        if not self.baseline:
            return ""
        return f"{self._mean_and_spread([self.baseline['value']])} ({self.baseline['name']})"

    @property
    def sites_better_alone(self) -> str:
        """How many sites beat the global model on their own test rows; empty if that was not measured."""
        sites = [arms for site, arms in self.values.items() if site != ALL_SITES and "alone" in arms]
        if not sites:
            return ""
        sign = -1 if self.metric in ("loss", "rmse") else 1
        num_better = sum(sign * fmean(arms["alone"]) > sign * fmean(arms[OURS]) for arms in sites)
        return f"{num_better} of {len(sites)}"

    def _mean_and_spread(self, values: Sequence[float]) -> str:
        half_range = (max(values) - min(values)) / 2
        if self.metric == "accuracy":
            return f"{fmean(values):.1%}" + f" ± {100 * half_range:.1f}" * (len(values) > 1)
        return f"{fmean(values):.3f}" + f" ± {half_range:.3f}" * (len(values) > 1)


def stored() -> dict[str, Result]:
    """The comparisons, by name."""
    files = sorted((ROOT / "simulations/measured/comparisons").glob("*.json"))
    return {file.stem: Result(**json.loads(file.read_text(encoding="utf-8"))) for file in files}


def methods(results: Sequence[Result]) -> Iterator[Sequence[str]]:
    """A row for each comparison, and a column for each usual method that one of them has."""
    rows = [
        {
            "data and model": result.title,
            "metric": result.metric_name,
            **{name: result.figure(arm) for arm, name in _METHODS.items()},
            "outside baseline": result.outside_figure,
            "sites that do better alone on their own rows": result.sites_better_alone,
            "version": result.version,
        }
        for result in results
    ]
    headings = [heading for heading in rows[0] if any(row[heading] for row in rows)]
    yield headings
    for row in rows:
        yield [row[heading] for heading in headings]


def arms(results: Sequence[Result]) -> Iterator[Sequence[str]]:
    """A row for each arm of comparisons on the same data. The sites' own models have another page."""
    yield "method", results[0].metric_name, "version"
    for result in results:
        for arm in result.values[ALL_SITES]:
            if arm != "own-model":
                yield _NAMES[arm], result.figure(arm), result.version


def columns(results: Sequence[Result]) -> Iterator[Sequence[str]]:
    """A column for each of several comparisons with the same arms."""
    yield f"{results[0].metric_name} of", *(f"{result.title}, {result.version}" for result in results)
    for arm in results[0].values[ALL_SITES]:
        yield _NAMES[arm], *(result.figure(arm) for result in results)


def with_results(text: str, results: Mapping[str, Result]) -> str:
    """The text of a page, with the figures of these results."""
    kinds = {each.__name__: each for each in (methods, arms, columns)}

    def block(kind: str, *names: str) -> list[str]:
        chosen = [results[name] for name in names]
        return [*table(*kinds[kind](chosen)), "", "```sh", *(result.command for result in chosen), "```"]

    return with_blocks(text, "results", block)


if __name__ == "__main__":
    PAGE.write_text(with_results(PAGE.read_text(encoding="utf-8"), stored()), encoding="utf-8")
    print(f"wrote {PAGE}", file=sys.stderr)
