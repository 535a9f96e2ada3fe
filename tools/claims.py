"""Writes the tables of simulations/RESULTS.md from the stored summaries of the scenarios: `make docs`.

`simulations/reproduce.py` stores the summaries in `simulations/measured/claims/`. `tools/claims.toml` has the rows of each
table in words, and no result. The page asks for a table by its name:

    <!-- claims: churn -->
    <!-- end of claims -->
"""

from __future__ import annotations

import json
import re
import sys
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill.simulation.scenario.file import load_scenario_table
from simulations.reproduce import FILES, FOLDER, SUMMARIES
from tools import blocks

PAGE = FOLDER / "RESULTS.md"
_PLACEHOLDER = re.compile(r"\{(.+?)\}")
_SHARE = (100, "{:z.0f}% ± {:.0f}")
_NATS = (1, "{:+z.3f} ± {:.3f}")
_FORMATS = {
    "gap-closed": _SHARE,
    "steps-ratio": _SHARE,
    "seconds-ratio": _SHARE,
    "churn-ratio": _SHARE,
    "loss-ratio": (100, "{:.1f}% ± {:.1f}"),
    "final-loss": (1, "{:.3f} ± {:.3f}"),
    "loss-difference": _NATS,
    "excess_log_loss": _NATS,
    "accuracy": (100, "{:+z.1f} ± {:.1f}"),
}
"""For each measure, the factor and the format of a mean and its spread."""


@dataclass(frozen=True)
class Summary:
    """What a run of a scenario came to. `claims` are by `claim_key`, and `arms` by name."""

    command: str
    version: str
    commit: str
    hardware: str
    settings: str
    """The `settings_digest` of the scenario as it was run."""
    claims: dict[str, dict[str, Any]]
    arms: dict[str, dict[str, float | None]]

    def has(self, key: str) -> bool:
        return key in self.claims or key.removesuffix(" accuracy") in self.arms

    def figure(self, key: str, *, num_seeds: int) -> str:
        """What a placeholder stands for."""
        if key in self.arms:
            return f"{self.arms[key]['loss']:.3f}"
        arm, measure, *_ = key.split()
        if key not in self.claims:
            return f"{self.arms[arm][measure]:.0%}"
        outcome = self.claims[key]
        num_never = len(outcome.get("never", ()))
        if num_never == num_seeds:
            return "never reached"
        if "mean" not in outcome:
            return str(outcome["verdict"])
        factor, form = _FORMATS[measure]
        figure = form.format(factor * outcome["mean"], factor * outcome["half_range"])
        if num_never:
            return f"{figure} or more ({num_never} of {num_seeds} seeds never reached that loss)"
        return figure


def stored() -> dict[str, list[Summary]]:
    """The summaries of each scenario, the newest first. There are several if its arms were measured apart."""
    return {
        file.stem: [Summary(**run) for run in json.loads(file.read_text(encoding="utf-8"))]
        for file in sorted(SUMMARIES.glob("*.json"))
    }


def tables() -> dict[str, Any]:
    """The wording of the tables, by name."""
    return tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))


def keys_in(cells: Sequence[str]) -> list[str]:
    """The figures that a row asks for."""
    return _PLACEHOLDER.findall(" ".join(cells))


def run_of(cells: Sequence[str], runs: Sequence[Summary]) -> Summary:
    """The newest run that has all figures of a row. Those of different runs are not comparable."""
    for run in runs:
        if all(map(run.has, keys_in(cells))):
            return run
    raise LookupError(f"no stored run has all of {keys_in(cells)}: run `{runs[-1].command}`")


def with_claims(text: str, summaries: Mapping[str, Sequence[Summary]]) -> str:
    """The text of the page, with the figures of these summaries."""
    worded = tables()

    def block(name: str) -> list[str]:
        table = worded[name]
        rows = (
            _row(scenario, cells, run_of(cells, summaries[scenario])) for scenario, *cells in table["rows"]
        )
        return blocks.table([*table["columns"], "scenario, version"], *rows)

    return blocks.with_blocks(text, "claims", block)


def _row(scenario: str, cells: Sequence[str], run: Summary) -> list[str]:
    num_seeds = len(load_scenario_table(FILES[scenario])["seeds"])

    def figure(placeholder: re.Match[str]) -> str:
        return run.figure(placeholder[1], num_seeds=num_seeds)

    return [*(_PLACEHOLDER.sub(figure, cell) for cell in cells), f"`{scenario}`, {run.version}"]


if __name__ == "__main__":
    PAGE.write_text(with_claims(PAGE.read_text(encoding="utf-8"), stored()), encoding="utf-8")
    print(f"wrote {PAGE}", file=sys.stderr)
