"""Writes the tables of `simulations/OWN_MODELS.md` from what is stored in `simulations/own_models/`: `make docs`.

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
TOLERANCE = 0.03
"""A site has clearly lost if the interval of its loss lies more than this share above that of its lone model."""


def stored(name: str) -> Any:
    return json.loads((ROOT / "simulations/own_models" / f"{name}.json").read_text(encoding="utf-8"))


@dataclass(frozen=True)
class Site:
    """What is stored of a site, for each of its `seeds`."""

    name: str
    seeds: list[dict[str, Any]]

    def figures(self, model: str, metric: str = "loss", rows: str = "at_home") -> list[float]:
        """One for each seed. A site with a single class has no model of scikit-learn, and its lone one stands in."""
        names = (seed["recommended"] if model == "recommended" else model for seed in self.seeds)
        return [
            seed[rows].get(name, seed[rows]["lone"])[metric]
            for seed, name in zip(self.seeds, names, strict=True)
        ]

    def change(self, model: str) -> float:
        """How far the mean loss of `model` lies above that of the lone model, as a share."""
        return fmean(self.figures(model)) / fmean(self.figures("lone")) - 1

    @property
    def intervals(self) -> list[list[float]]:
        """Of the recommended model's `change`, for each seed that has one."""
        return [
            [end / seed["at_home"]["lone"]["loss"] for end in seed["interval_on_test_rows"]]
            for seed in self.seeds
            if seed["interval_on_test_rows"]
        ]

    @property
    def has_clearly_lost(self) -> bool:
        return any(low > TOLERANCE for low, _ in self.intervals)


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
    return f"{100 * share:+.1f} %".replace("-", "−")


def overview() -> Iterator[Sequence[str]]:
    yield (
        *("data", "sites", "alone", "alone, with scikit-learn", "global", "own", "recommended"),
        *("recommended beats alone at", "clearly loses at", 'told "gained"'),
    )

    def counts(sites: Sequence[Site]) -> list[str]:
        told = [[seed["interval_on_validation_rows"] for seed in site.seeds] for site in sites]
        return [
            str(sum(site.change("recommended") < 0 for site in sites)),
            str(sum(site.has_clearly_lost for site in sites)),
            str(sum(fmean(bool(ends) and ends[1] < 0 for ends in of_site) > 0.5 for of_site in told)),
        ]

    for name, title in DATA.items():
        sites = sites_of(name)
        alone, *together = (mean_of(sites, model) for model in ("lone", "global", "own", "recommended"))
        outside = mean_of(sites, "scikit-learn") if name in REGRESSIONS else ""
        yield title, str(len(sites)), alone, outside, *together, *counts(sites)
    sites = [site for name in DATA for site in sites_of(name)]
    yield "all", str(len(sites)), *[""] * 5, *counts(sites)


def losers() -> Iterator[Sequence[str]]:
    yield (
        "data",
        "site",
        "test rows",
        "recommended",
        "its loss against alone",
        "95 % interval",
        "the own model's",
    )
    for name, title in DATA.items():
        for site in sites_of(name):
            if site.change("recommended") >= 0:
                ends = (percent(fmean(end)) for end in zip(*site.intervals, strict=True))
                chosen = ", ".join(dict.fromkeys(seed["recommended"] for seed in site.seeds))
                figures = percent(site.change("recommended")), " to ".join(ends) or "none"
                if chosen == "lone":
                    figures = "the same", ""
                rows = f"{site.seeds[0]['num_test_rows']:,}"
                yield title, site.name, rows, chosen, *figures, percent(site.change("own"))


def entities() -> Iterator[Sequence[str]]:
    yield "F1 on the sentences of", "alone", "alone, after all steps", "global", "own"
    sites, models = sites_of("crossner"), ("lone", "unstopped", "global", "own")
    for title, chosen in [*((site.name, [site]) for site in sites), ("the site's own subject, mean", sites)]:
        yield title, *(mean_of(chosen, model, "f1") for model in models)
    on_all = (mean_of(sites, model, "f1", "on_all") if model != "unstopped" else "" for model in models)
    yield "all five subjects, mean", *on_all


def times() -> Iterator[Sequence[str]]:
    yield "data", "the own model's time, as a share of the run's"
    for name, title in NETWORKS.items():
        own_s, run_s = (
            sum(result[key] for result in stored(name)["sites"]) for key in ("own_model_s", "run_s")
        )
        yield title, f"{100 * own_s / run_s:.0f} %"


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
        shares = (f"{100 * counts.get('gained', 0) / sum(counts.values()):.1f} %" for counts in ways)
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
    tables = {each.__name__: each for each in (overview, losers, entities, times, verdicts)}

    def block(kind: str) -> Iterable[str]:
        if kind == "commands":
            return ["```sh", *(stored(name)["command"] for name in DATA), "```"]
        return table(*tables[kind]())

    return with_blocks(text, "own-models", block)


if __name__ == "__main__":
    PAGE.write_text(with_tables(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    print(f"wrote {PAGE}", file=sys.stderr)
