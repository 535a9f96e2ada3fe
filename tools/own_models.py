"""Writes the tables of `simulations/OWN_MODELS.md` from what is stored in `simulations/measured/own_models/`: `make docs`.

`python -m simulations.own_model` and `python -m simulations.verdict` store those files. The page asks for a table by the
name of its function here:

    <!-- own-models: overview -->
    <!-- end of own-models -->
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from tools.blocks import table, with_blocks

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "simulations/OWN_MODELS.md"
REGRESSIONS = {
    "ist": "International Stroke Trial",
    "gusto": "GUSTO-I",
    "heart": "Fed-Heart-Disease",
    "azpro": "azpro, length of stay",
}
NETWORKS = {"crossner": "CrossNER", "medquad": "MedQuAD", "office_caltech": "Office-Caltech10"}
DATA = REGRESSIONS | NETWORKS


def stored(name: str) -> Any:
    return json.loads((ROOT / "simulations/measured/own_models" / f"{name}.json").read_text(encoding="utf-8"))


@dataclass(frozen=True)
class Site:
    """What is stored of a site, for each of its `seeds`."""

    name: str
    seeds: list[dict[str, Any]]

    def figures(self, model: str, metric: str = "loss") -> list[float]:
        """One for each seed. A site with a single class has no model of scikit-learn, and its lone one stands in."""
        names = (seed["recommended"] if model == "recommended" else model for seed in self.seeds)
        return [
            seed["at_home"].get(name, seed["at_home"]["lone"])[metric]
            for seed, name in zip(self.seeds, names, strict=True)
        ]

    def change(self, model: str) -> float:
        """How far the mean loss of `model` lies above that of the lone model, as a share."""
        return fmean(self.figures(model)) / fmean(self.figures("lone")) - 1

    @property
    def is_told_of_gain(self) -> bool:
        """Whether its validation rows show a gain, under most seeds."""
        intervals = (seed["interval_on_validation_rows"] for seed in self.seeds)
        return fmean(bool(ends) and ends[1] < 0 for ends in intervals) > 0.5


def sites_of(name: str) -> list[Site]:
    by_site = defaultdict(list)
    for result in stored(name)["sites"]:
        by_site[result["site"]].append(result)
    return [Site(*each) for each in by_site.items()]


def mean_of(sites: Sequence[Site], *which: str) -> str:
    """The mean over the sites of `Site.figures`; of several seeds, their mean ± half their range."""
    by_seed = [fmean(each) for each in zip(*(site.figures(*which) for site in sites), strict=True)]
    mean = fmean(by_seed)
    digits = 2 if mean >= 10 else 4 if mean < 0.25 and len(by_seed) == 1 else 3
    return f"{mean:.{digits}f}" + f" ± {(max(by_seed) - min(by_seed)) / 2:.{digits}f}" * (len(by_seed) > 1)


def percent(share: float) -> str:
    return f"{100 * share:+.1f}%".replace("-", "−")


def overview() -> Iterator[Sequence[str]]:
    yield (
        *("data", "alone", "alone, with scikit-learn", "global", "own", "recommended"),
        *("sites that beat training alone", "sites told that they gained", "version"),
    )
    for name, title in DATA.items():
        sites = sites_of(name)
        alone, *together = (mean_of(sites, model) for model in ("lone", "global", "own", "recommended"))
        outside = mean_of(sites, "scikit-learn") if name in REGRESSIONS else ""
        gaining = f"{sum(site.change('recommended') < 0 for site in sites)} of {len(sites)}"
        told = str(sum(site.is_told_of_gain for site in sites))
        yield title, alone, outside, *together, gaining, told, stored(name)["version"]


def losers() -> Iterator[Sequence[str]]:
    yield "data", "the site's test rows", "its own model's loss against alone", "recommended model"
    for name, title in DATA.items():
        site = max(sites_of(name), key=lambda site: site.change("own"))
        if site.change("own") > 0:
            chosen = ", ".join(dict.fromkeys(seed["recommended"] for seed in site.seeds))
            rows = f"{site.seeds[0]['num_test_rows']:,}"
            yield title, rows, percent(site.change("own")), chosen.replace("lone", "alone")


def entities() -> Iterator[Sequence[str]]:
    yield "metric", "alone, stopped early", "alone, after all steps", "global", "own"
    sites = sites_of("crossner")
    yield "F1", *(mean_of(sites, model, "f1") for model in ("lone", "unstopped", "global", "own"))


def times() -> str:
    shares = []
    for name in NETWORKS:
        sites = stored(name)["sites"]
        shares.append(sum(site["own_model_s"] for site in sites) / sum(site["run_s"] for site in sites))
    return f"A network's own model adds {min(shares):.0%} to {max(shares):.0%} to the run's processor time."


def verdicts() -> Iterator[Sequence[str]]:
    yield (
        "truth",
        "rows",
        "columns",
        "true loss against alone",
        "cross-validated",
        "a held-out eighth",
        "400 further rows",
    )
    for case in stored("verdict"):
        ways = (case[way] for way in ("cross-validated", "eighth", "further"))
        shares = (f"{100 * counts.get('gained', 0) / sum(counts.values()):.1f}%" for counts in ways)
        change = round(case["joint_loss"] / case["lone_loss"] - 1, 3)
        yield (
            case["name"],
            str(case["num_rows"]),
            str(case["num_columns"]),
            percent(change) if change else "0",
            *shares,
        )


def with_tables(text: str) -> str:
    """The text of a page, with the stored figures."""
    tables = {each.__name__: each for each in (overview, losers, entities)}

    def block(kind: str) -> Iterable[str]:
        if kind == "commands":
            return ["```sh", *(stored(name)["command"] for name in DATA), "```"]
        if kind == "times":
            return [times()]
        if kind == "verdicts":
            version = stored("verdict")[0]["version"]
            return [*table(*verdicts()), "", f"`python -m simulations.verdict` measured this with {version}."]
        return table(*tables[kind]())

    return with_blocks(text, "own-models", block)


if __name__ == "__main__":
    PAGE.write_text(with_tables(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    print(f"wrote {PAGE}", file=sys.stderr)
