"""Runs one arm of a scenario with `p2pcodistill simulate`, in virtual time and with late frames."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.sites.processes import ROOT, run_modules
from p2pcodistill.report.results import SUMMARY_FILE
from p2pcodistill.simulation.scenario.file import load_scenario_table

_SETTINGS = {
    "mode": "virtual",
    "group": {"num_threads": 1},
    "report": {"bars": ["final-loss"]},  # or else the summary has no table of arms
    "task": {"held_out_half": "first"},  # is reported; the sites judge each other by the other half
}
_LINK = {"between": "all", "bandwidth_mbit": 10, "latency_ms": 40, "jitter_ms": 4}


def simulate(scenario: str, arm: str, seed: int, tables: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """The sites' mean final `loss`, and the `bytes` that all have sent. `scenario` is a file in simulations/, of whose
    keys `tables` replaces some."""
    base = ROOT / "simulations" / scenario
    others = [each["name"] for each in load_scenario_table(base)["arms"] if each["name"] != arm]
    table = {"extends": str(base), "without_arms": others, "seeds": [seed], **_SETTINGS, **(tables or {})}
    table["links"] = [] if arm == "alone" else [_LINK]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / base.name).write_text(tomli_w.dumps(table), encoding="utf-8")
        run_modules([["p2pcodistill", "simulate", str(folder / base.name), "--runs", name]], folder, {})
        file = folder / "latest" / SUMMARY_FILE
        (row,) = json.loads(file.read_text(encoding="utf-8"))["comparison"]["arms"]
    return {"loss": round(row["final_loss"]["mean"], 4), "bytes": round(row["num_bytes"])}
