"""What came of the ways in which a script's sites have worked together: who taught whom, and which way to take."""

from __future__ import annotations

import json
from collections.abc import Sequence

from p2pcodistill.core.telemetry.state.ending import tell_averaging, tell_teaching
from p2pcodistill.core.words import named
from p2pcodistill.report.against_alone import is_clearly_ahead
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.summary import Summary
from p2pcodistill.simulation.scenario.model import ScenarioConfig

_OWN_ROWS = (
    "Each site was judged on its own validation rows. If the global model is also meant for the other sites' kinds of "
    "data, let the script validate on rows of all kinds."
)


def teaching(arms: Sequence[ArmResult]) -> list[str]:
    """What the nodes say of their teachers in the end, under the first seed: a line for each site.

    Advice, which follows the first sentence of a finding, is only given once."""
    lines: list[str] = []
    for arm in arms:
        if arm.seed != arms[0].seed or arm.has_global_model:
            continue
        for site, history in arm.sites.items():
            learning = history.state.learning
            told = tell_teaching(site, history.state) + tell_averaging(site, history.state) or [
                f"{name} taught {named(site)} in {num_steps} steps"
                for name, teacher in learning.teachers.items()
                if (num_steps := learning.num_taught_steps(teacher))
            ]
            line = ""
            for finding in told:
                fact, _, remedy = finding.partition(". ")
                is_repeated = any(remedy in earlier for earlier in (*lines, line))
                line += f" Site {fact if is_repeated else finding}."
            if line:
                lines.append(f"{arm.name}, seed {arm.seed}:{line}")
    return lines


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
    needs = []
    for name in ("codistillation", "frames", "global_model"):
        if getattr(scenario.of_arm(arm), name) is not None:
            common = getattr(scenario, name)
            keys = {} if common is None else common.model_dump(mode="json", exclude_unset=True)
            keys |= getattr(arm, name) or {}
            if lines := ", ".join(f"{key} = {json.dumps(value)}" for key, value in keys.items()):
                needs.append(f"under [{name}]: {lines}")
            elif name == "global_model":
                needs.append("the table [global_model]")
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
    if any(of["arm"] == arm.name and of["verdict"].endswith(("worse", "diverged")) for of in ways):
        caveat = ", though not every site should take part"
    how = (
        f"In each site's file, write {'; and '.join(needs)}"
        if needs
        else "The sites' files need no line for it."
    )
    if (table := scenario.of_arm(arm).codistillation).averaging_share == "auto":
        wait = f" --wait {table.wait_s:g}" if table.wait_s else ""
        best += f", which p2pcodistill node --average{wait} selects"
    elif table.wait_s and not table.averaging_share:
        best += f", which p2pcodistill node --wait {table.wait_s:g} selects"
    return [f"{best}{caveat}.", how]
