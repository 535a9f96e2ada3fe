"""What to do after a script's training modes have been compared: which to take, and how a real node selects it."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from p2pcodistill.report.against_alone import against_alone
from p2pcodistill.report.arms import ArmResult, without_repeated_seeds
from p2pcodistill.report.modes import compare_modes, mode_lines
from p2pcodistill.report.summary import Summary
from p2pcodistill.simulation.deploying import node_settings, only_simulated_line, worse_line
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.named_arms import DEFAULT_GLOBAL_MODEL, PLAIN_GLOBAL_MODEL

_OWN_EXAMPLES = (
    "Each site was evaluated on its own validation examples. If the global model is also meant for the other sites' "
    "distributions, let the script validate on examples of all of them."
)


def is_worse(ranking: Mapping[str, Any] | None, name: str) -> bool:
    """Whether this arm has diverged, or has ended with a higher mean validation loss than the local-only baseline."""
    rows = [row for row in ranking["arms"] if row["arm"] == name] if ranking and ranking["alone"] else []
    return any(row["against_alone"] == "diverged" or (row["gain_ratio"] or 0) < 0 for row in rows)


def with_plain_global_model(
    scenario: ScenarioConfig, read_results: Callable[[], Sequence[ArmResult]]
) -> ScenarioConfig | None:
    """The `scenario` with one more arm if its default global model is worse than the baseline; otherwise None. That may be
    the fault of the outer optimizer, which the user has not chosen."""
    arms, extra = {arm.name: arm for arm in scenario.arms}, scenario.report.extra_arms
    if DEFAULT_GLOBAL_MODEL not in arms.keys() & extra or PLAIN_GLOBAL_MODEL in {*arms, *extra}:
        return None
    results = without_repeated_seeds(read_results())
    baseline = next((arm.name for arm in scenario.arms if arm.kind == "alone"), None)
    if not is_worse(compare_modes(results, baseline, against_alone(results, baseline)), DEFAULT_GLOBAL_MODEL):
        return None
    default = arms[DEFAULT_GLOBAL_MODEL]
    keys = {key: value for key, value in (default.global_model or {}).items() if key != "outer_optimizer"}
    listed = [*scenario.arms]
    listed.insert(
        listed.index(default) + 1,
        default.model_copy(update={"name": PLAIN_GLOBAL_MODEL, "global_model": keys}),
    )
    report = scenario.report.model_copy(update={"extra_arms": (*extra, PLAIN_GLOBAL_MODEL)})
    return scenario.model_copy(update={"arms": tuple(listed), "report": report})


def advice(
    scenario: ScenarioConfig, summary: Summary, arms: Sequence[ArmResult], graph_flags: Sequence[str] = ()
) -> list[str]:
    """Which modes were left out, which of the others is recommended, and the flags and keys that select it."""
    if not (ways := summary.get("ways")):
        return []
    left_out = [name for name in scenario.report.extra_arms if all(arm.name != name for arm in scenario.arms)]
    lines = [f"The arm {name} is left out, because the script failed in that mode." for name in left_out]
    with_global_model = {arm.name for arm in scenario.arms if scenario.of_arm(arm).global_model is not None}
    if len({entry["arm"] for entry in ways}) < 2 and not left_out:
        has_lost = any(of["arm"] in with_global_model and of["verdict"].endswith("worse") for of in ways)
        return [_OWN_EXAMPLES] if has_lost else []
    if (ranking := summary.get("modes")) is None:
        return lines
    lines += mode_lines(ranking)
    if is_worse(ranking, ranking["cheapest"]):  # it may be better at one site
        lines.append(worse_line(ranking["cheapest"]))
    elif ranking["cheapest"] is not None:
        lines += _selection(scenario, ranking["cheapest"], arms, graph_flags)
    elif ranking["best"] is not None and not (with_global_model or left_out):
        lines.append("A global model was not tried: choose it with --global-model, or in --arms.")
    return lines


def _selection(
    scenario: ScenarioConfig, name: str, arms: Sequence[ArmResult], graph_flags: Sequence[str]
) -> list[str]:
    """How real nodes train as the arm of this `name` did."""
    arm = next(arm for arm in scenario.arms if arm.name == name)
    if arm.kind != "codistilled":
        return [only_simulated_line(arm)]
    flags, tables = node_settings(scenario, arm, graph_flags)
    budgets = [history.state.budget for run in arms if run.name == name for history in run.sites.values()]
    if name in scenario.report.extra_arms and (budget := next(filter(None, budgets), None)):
        tables["global_model"]["num_tokens"] = budget.spent.budget_tokens  # it has pooled those of the script
    needs = [
        f"under [{table}]: {', '.join(f'{key} = {json.dumps(value)}' for key, value in keys.items())}"
        for table, keys in tables.items()
        if keys
    ]
    return [
        f"At real sites: {shlex.join(['p2pcodistill', 'node', *flags])}",
        *([f"In each site's file, write {'; and '.join(needs)}"] if needs else []),
    ]
