"""Which of the ways in which a script's sites have worked together they should take."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence

from p2pcodistill.report.against_alone import is_clearly_ahead, is_harmed
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.summary import Summary
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig

_OWN_ROWS = (
    "Each site was judged on its own validation rows. If the global model is also meant for the other sites' kinds of "
    "data, let the script validate on rows of all kinds."
)


def advice(scenario: ScenarioConfig, summary: Summary, arms: Sequence[ArmResult]) -> list[str]:
    """Which of several ways was best, and what the sites' files need for it."""
    ways = summary.get("ways", ())
    left_out = set(scenario.report.extra_arms) - {arm.name for arm in scenario.arms}
    if ways and left_out:
        return [f"The script failed in the arm {name}: see its group.log." for name in sorted(left_out)]
    with_global_model = {arm.name for arm in scenario.arms if scenario.of_arm(arm).global_model is not None}
    if len({entry["arm"] for entry in ways}) < 2:
        has_lost = any(of["arm"] in with_global_model and of["verdict"].endswith("worse") for of in ways)
        return [_OWN_ROWS] if has_lost else []
    is_open = any(entry["verdict"] == "unknown" for entry in ways)
    if summary["best_way"] is None:
        untried = "" if with_global_model else " A global model was not tried: add --global-model for that."
        return [] if is_open else [f"No way was better than training alone.{untried}"]
    arm = next(arm for arm in scenario.arms if arm.name == summary["best_way"])
    if not any(of["arm"] == arm.name and of["verdict"] == "better" for of in ways):
        return [
            f"No way was clearly better than training alone. More --seeds can tell whether {arm.name} is."
        ]
    best = f"The best way{' with a verdict' if is_open else ''} was {arm.name}"
    others = dict.fromkeys(
        of["arm"] for of in ways if of["arm"] != arm.name and of["verdict"].endswith("better")
    )
    if close := [
        other
        for other in others
        if not (is_clearly_ahead(arms, arm.name, other) or is_clearly_ahead(arms, other, arm.name))
    ]:
        best = f"The ways {', '.join(close)} and {arm.name} were too close to tell apart. Just ahead was {arm.name}"
    caveat = ""
    if any(of["arm"] == arm.name and is_harmed(of) for of in ways):
        caveat = ", though not every site should take part"
    table, flags = scenario.of_arm(arm).codistillation, {}
    if table.averaging_share == "auto":
        flags["averaging_share"] = "--average"
    if table.wait_s and (flags or not table.averaging_share):
        flags["wait_s"] = f"--wait {table.wait_s:g}"
    if flags:
        best += f", which p2pcodistill node {' '.join(flags.values())} selects"
    needs = [*_needs_of(scenario, arm, flags)]
    return [f"{best}{caveat}.", *([f"In each site's file, write {'; and '.join(needs)}"] if needs else [])]


def _needs_of(scenario: ScenarioConfig, arm: ArmConfig, flagged: Collection[str]) -> Iterator[str]:
    """What the sites' files need for this `arm`, beside the `flagged` keys of `[codistillation]`."""
    for name in ("codistillation", "frames", "global_model"):
        if getattr(scenario.of_arm(arm), name) is None:
            continue
        common = getattr(scenario, name)
        keys = {} if common is None else common.model_dump(mode="json", exclude_unset=True)
        keys |= getattr(arm, name) or {}
        left_out = flagged if name == "codistillation" else ()
        if lines := [f"{key} = {json.dumps(value)}" for key, value in keys.items() if key not in left_out]:
            yield f"under [{name}]: {', '.join(lines)}"
        elif name == "global_model":
            yield "the table [global_model]"
