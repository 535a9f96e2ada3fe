"""Which of the ways in which a script's sites have worked together they should take."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from p2pcodistill.core.config.codistillation import USUAL_MIN_EXCHANGES
from p2pcodistill.report.against_alone import best_arms, is_harmed
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.summary import Summary
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig

_OWN_ROWS = (
    "Each site was judged on its own validation rows. If the global model is also meant for the other sites' kinds of "
    "data, let the script validate on rows of all kinds."
)


def advice(scenario: ScenarioConfig, summary: Summary, arms: Sequence[ArmResult]) -> list[str]:
    """Which ways were left out, which of the others was best, and the flags and keys that select it."""
    if not (ways := summary.get("ways")):
        return []
    left_out = [name for name in scenario.report.extra_arms if all(arm.name != name for arm in scenario.arms)]
    told = [f"The arm {name} is left out, because the sites could not train that way." for name in left_out]
    with_global_model = {arm.name for arm in scenario.arms if scenario.of_arm(arm).global_model is not None}
    if len({entry["arm"] for entry in ways}) < 2 and not left_out:
        has_lost = any(of["arm"] in with_global_model and of["verdict"].endswith("worse") for of in ways)
        return [_OWN_ROWS] if has_lost else []
    if best := best_arms(ways, arms):
        return told + _on_best(scenario, ways, best, arms)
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
    flags, tables = _selection(scenario, arm)
    budgets = [history.state.budget for run in arms if run.name == name for history in run.sites.values()]
    if name in scenario.report.extra_arms and (budget := next(filter(None, budgets), None)):
        tables["global_model"]["num_tokens"] = budget.spent.budget_tokens  # it has pooled those of the script
    if flags:
        line += f", which p2pcodistill node {' '.join(flags)} selects"
    if any(map(is_harmed, own)):
        line += ", though not every site should take part"
    needs = [
        f"under [{table}]: {', '.join(f'{key} = {json.dumps(value)}' for key, value in keys.items())}"
        for table, keys in tables.items()
        if keys
    ]
    return [f"{line}.", *([f"In each site's file, write {'; and '.join(needs)}"] if needs else [])]


def _selection(scenario: ScenarioConfig, arm: ArmConfig) -> tuple[list[str], dict[str, dict[str, Any]]]:
    """The flags with which a node trains as in this `arm`, and by table, the keys that it needs beside them."""
    run, flags, tables = scenario.of_arm(arm), [], {}
    for name in ("codistillation", "frames", "global_model"):
        common = getattr(scenario, name) if getattr(run, name) is not None else None
        keys = {} if common is None else common.model_dump(mode="json", exclude_unset=True)
        tables[name] = keys | (getattr(arm, name) or {})
    keys, model = tables["codistillation"], run.global_model
    if model is not None:
        flags.append("--global-model")
        keys.pop("wait_s", None)
        if model.has_outer_optimizer:
            flags.append(f"--outer-optimizer {tables['global_model'].pop('outer_optimizer')}")
        is_usual = keys.get("min_exchanges") == USUAL_MIN_EXCHANGES and "exchange_interval_steps" not in keys
        if model.wait_s and is_usual:
            flags.append(f"--wait {model.wait_s:g}")
            del keys["min_exchanges"]
            tables["global_model"].pop("wait_s", None)
        return flags, tables
    if keys.get("averaging_share") == "auto":
        flags.append("--average")
        del keys["averaging_share"]
    if keys.get("wait_s") and not keys.get("averaging_share"):
        flags.append(f"--wait {keys.pop('wait_s'):g}")
    return flags, tables
