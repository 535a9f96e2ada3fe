"""Decides whether a new simulation of a script runs in virtual time or on real nodes.

The decision is written into the scenario as `mode`. A stored scenario without that key has run on real nodes.
"""

from __future__ import annotations

from typing import Any

from p2pcodistill.core.words import printable
from p2pcodistill.simulation.scenario.model import ScenarioConfig


def with_script_mode(table: dict[str, Any], *, real_nodes: bool) -> dict[str, Any]:
    """The `table` of a scenario, with the `mode` of its script, if it has one.

    The default is virtual time. With `real_nodes`, or with several ranks per site, the step times are dropped.
    """
    group = table.get("group")
    if not isinstance(group, dict) or group.keys().isdisjoint({"script", "module"}):
        return table
    if real_nodes or group.get("num_ranks", 1) != 1:
        return {key: value for key, value in table.items() if key != "virtual"} | {"mode": "processes"}
    return {"mode": "virtual"} | table


def mode_in_words(scenario: ScenarioConfig, why_real_nodes: str | None) -> str:
    """The first line that a simulation of a script prints."""
    start = f"Simulating {printable(scenario.title)} at {len(scenario.sites)} sites"
    if scenario.mode == "processes":
        return f"{start} on real nodes" + (
            f", because {why_real_nodes}. Step times do not apply." if why_real_nodes else "."
        )
    times_s = [*map(scenario.virtual.step_time_s_of, scenario.site_names)]
    span = " to ".join(f"{time_s:g}" for time_s in sorted({min(times_s), max(times_s)}))
    return f"{start} in virtual time, with {span} s per step."
