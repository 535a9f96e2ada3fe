"""Writes the tables of simulations/RESULTS.md from the stored summaries of the scenarios: `make docs`.

`simulations/reproduce.py` stores a summary for each scenario in `simulations/summaries/`. `tools/claims.toml` has the
rows of each table in words, and no result. Figures and verdicts come from the summaries, and bounds from the scenario files.
The page asks for what stands between two comments:

    <!-- claims: topologies -->    a table of claims.toml; `origins` says where each summary comes from
    <!-- end of claims -->
"""

from __future__ import annotations

import json
import sys
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill.simulation.scenario.file import load_scenario_table
from simulations.reproduce import FOLDER, SUMMARIES, claim_key
from tools import blocks

PAGE = FOLDER / "RESULTS.md"


@dataclass(frozen=True)
class Summary:
    """What a run of a scenario came to. `claims` are by `claim_key`, and `arms` by name."""

    command: str
    commit: str
    hardware: str
    is_carried_over: bool
    """If so, no run wrote this summary: its rounded figures are those that `commit` put on the page."""
    settings: str
    """The `settings_digest` of the scenario as it was run."""
    claims: dict[str, dict[str, Any]]
    arms: dict[str, dict[str, float | None]]
    note: str = ""


@dataclass(frozen=True)
class Unit:
    """How the figures of a measure are written."""

    name: str
    factor: int = 100
    digits: int = 0
    is_share: bool = True

    def number(self, value: float) -> str:
        scaled = self.factor * value
        return f"{scaled:z.{self.digits}f}%" if self.is_share else f"{scaled:+z.{self.digits}f}"


_NATS = Unit("nats", factor=1, digits=3, is_share=False)
_UNITS = {
    "gap-closed": Unit("of its gain"),
    "steps-ratio": Unit("of the steps"),
    "seconds-ratio": Unit("of the time"),
    "churn-ratio": Unit("of the churn"),
    "loss-ratio": Unit("of the loss", digits=1),
    "loss-difference": _NATS,
    "excess_log_loss": _NATS,
    "accuracy": Unit("points of accuracy", digits=1, is_share=False),
}


def stored() -> dict[str, Summary]:
    """The summaries, by scenario."""
    files = sorted(SUMMARIES.glob("*.json"))
    return {file.stem: Summary(**json.loads(file.read_text(encoding="utf-8"))) for file in files}


def tables() -> dict[str, Any]:
    """The wording of the tables, by name."""
    return tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))


def with_claims(text: str, summaries: Mapping[str, Summary]) -> str:
    """The text of the page, with the figures of these summaries."""
    worded = tables()

    def block(name: str) -> list[str]:
        if name == "origins":
            return blocks.table(*_origins(summaries))
        table = worded[name]
        return blocks.table(*(_arms if "measure" in table else _claims)(table, summaries))

    return blocks.with_blocks(text, "claims", block)


def _claims(table: Mapping[str, Any], summaries: Mapping[str, Summary]) -> Iterator[list[str]]:
    """A claim that its scenario's summary lacks has no row until the scenario has run again."""
    yield ["scenario", "claim", "compared with", "figure", "bound", "verdict"]
    for name, rows in table.items():
        scenario = load_scenario_table(FOLDER / f"{name}.toml")
        claims = {claim_key(claim): claim for claim in scenario["claims"]}
        measured = {key: row for key, row in rows.items() if key in summaries[name].claims}
        for number, (key, (words, compared)) in enumerate(measured.items()):
            claim, outcome = claims[key], summaries[name].claims[key]
            unit = _UNITS[claim.get("metric", claim["measure"])]
            yield [
                "" if number else f"`{name}`",
                words,
                compared,
                _figure(outcome, unit, num_seeds=len(scenario["seeds"])),
                _bound(claim, unit),
                _verdict(outcome, unit),
            ]


def _verdict(outcome: Mapping[str, Any], unit: Unit) -> str:
    """A difference that is smaller than its spread reproduces nothing, even if its mean is within the bound."""
    verdict: str = outcome["verdict"]
    is_tie = verdict == "reproduced" and not unit.is_share and abs(outcome["mean"]) <= outcome["half_range"]
    return "a tie" if is_tie else verdict


def _figure(outcome: Mapping[str, Any], unit: Unit, *, num_seeds: int) -> str:
    never = outcome.get("never", ())
    if len(never) == num_seeds:
        return "that loss is never reached"
    if "mean" not in outcome:
        return ""
    figure = (
        f"{unit.number(outcome['mean'])} ± {unit.factor * outcome['half_range']:.{unit.digits}f} {unit.name}"
    )
    # Under such a seed, the figure is only a lower bound.
    return f"{figure} or more (never reached with seed {', '.join(never)})" if never else figure


def _bound(claim: Mapping[str, Any], unit: Unit) -> str:
    for key, words in (("at_most", "at most"), ("at_least", "at least")):
        if key in claim:
            bound = f"{words} {round(unit.factor * claim[key], 6):g}{'%' * unit.is_share}"
            return bound + " with every seed" * claim.get("beyond_spread", False)
    return ""


def _arms(table: Mapping[str, Any], summaries: Mapping[str, Summary]) -> Iterator[list[str]]:
    """The final loss or accuracy of arms: a row for each scenario, a column for each way of training."""
    yield ["scenario", *table["columns"]]
    for name, arms in table["rows"].items():
        figures = [summaries[name].arms[arm][table["measure"]] if arm else None for arm in arms]
        yield [
            f"`{name}`",
            *("" if figure is None else format(figure, table["format"]) for figure in figures),
        ]


def _origins(summaries: Mapping[str, Summary]) -> Iterator[list[str]]:
    """Scenarios of the same origin share a row."""
    yield ["scenarios", "origin", "commit", "hardware", "note"]
    shared: dict[tuple[str, ...], list[str]] = {}
    for name, summary in summaries.items():
        origin = "carried over" if summary.is_carried_over else "written by its run"
        commit = blocks.commits_as_code(summary.commit)
        shared.setdefault((origin, commit, summary.hardware, summary.note), []).append(f"`{name}`")
    for cells, names in shared.items():
        yield [", ".join(names), *cells]


if __name__ == "__main__":
    PAGE.write_text(with_claims(PAGE.read_text(encoding="utf-8"), stored()), encoding="utf-8")
    print(f"wrote {PAGE}", file=sys.stderr)
