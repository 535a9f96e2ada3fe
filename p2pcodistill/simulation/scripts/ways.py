"""Which of the ways in which a script's sites have worked together they should take."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from p2pcodistill.report.against_alone import best_arms, is_harmed
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.summary import Summary
from p2pcodistill.simulation.deploying import way_of
from p2pcodistill.simulation.scenario.model import ScenarioConfig

_OWN_ROWS = (
    "Each site was judged on its own validation rows. If the global model is also meant for the other sites' kinds of "
    "data, let the script validate on rows of all kinds."
)


def advice(
    scenario: ScenarioConfig, summary: Summary, arms: Sequence[ArmResult], graph_flags: Sequence[str] = ()
) -> list[str]:
    """Which ways were left out, which of the others was best, and the flags and keys that select it with its graph."""
    if not (ways := summary.get("ways")):
        return []
    left_out = [name for name in scenario.report.extra_arms if all(arm.name != name for arm in scenario.arms)]
    told = [f"The arm {name} is left out, because the sites could not train that way." for name in left_out]
    with_global_model = {arm.name for arm in scenario.arms if scenario.of_arm(arm).global_model is not None}
    if len({entry["arm"] for entry in ways}) < 2 and not left_out:
        has_lost = any(of["arm"] in with_global_model and of["verdict"].endswith("worse") for of in ways)
        return [_OWN_ROWS] if has_lost else []
    if best := best_arms(ways, arms):
        return told + _on_best(scenario, ways, best, arms, graph_flags)
    if any(entry["verdict"] == "unknown" for entry in ways):
        return told
    untried = (
        "" if with_global_model or left_out else " A global model was not tried: add --global-model for that."
    )
    return [*told, f"No way was better than training alone.{untried}"]


def _on_best(
    scenario: ScenarioConfig,
    ways: Sequence[Mapping[str, Any]],
    best: Sequence[str],
    arms: Sequence[ArmResult],
    graph_flags: Sequence[str],
) -> list[str]:
    """What to say of the first of the `best` ways."""
    name, *close = best
    own = [of for of in ways if of["arm"] == name]
    if not any(of["verdict"] == "better" for of in own):
        return [f"No way was clearly better than training alone. More --seeds can tell whether {name} is."]
    is_open = any(entry["verdict"] == "unknown" for entry in ways)
    line = f"The best way{' with a verdict' if is_open else ''} was {name}"
    if close:
        is_timed = all(of["time_ratio"] for of in ways if of["arm"] in best)
        line = f"The ways {', '.join(close)} and {name} were too close to tell apart. " + (
            f"Since it took the least time, the best way was {name}" if is_timed else f"Just ahead was {name}"
        )
    arm = next(arm for arm in scenario.arms if arm.name == name)
    flags, tables = way_of(scenario, arm)
    budgets = [history.state.budget for run in arms if run.name == name for history in run.sites.values()]
    if name in scenario.report.extra_arms and (budget := next(filter(None, budgets), None)):
        tables["global_model"]["num_tokens"] = budget.spent.budget_tokens  # it has pooled those of the script
    if flags := [*flags, *graph_flags]:
        line += f", which p2pcodistill node {shlex.join(flags)} selects"
    if any(map(is_harmed, own)):
        line += ", though not every site should take part"
    needs = [
        f"under [{table}]: {', '.join(f'{key} = {json.dumps(value)}' for key, value in keys.items())}"
        for table, keys in tables.items()
        if keys
    ]
    return [f"{line}.", *([f"In each site's file, write {'; and '.join(needs)}"] if needs else [])]
