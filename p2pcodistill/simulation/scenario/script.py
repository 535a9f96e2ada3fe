"""Scenarios whose sites run a user's script: what they cannot have, and the workers of each site."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.mirror.originals import mirrored
from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.arms.kinds import LOCKSTEP_FAULTS, LOCKSTEP_KEYS

if TYPE_CHECKING:
    from p2pcodistill.simulation.scenario.arms import ArmConfig
    from p2pcodistill.simulation.scenario.model import ScenarioConfig

_INSTEAD = "a script builds the model and reads the data itself: remove it, and give the script arguments"
_IMPATIENT = {"max_restarts": 0, "stop_grace_s": 2.0}
"""A crash should show at once. A job that was stopped begins anew, so its script has nothing to save."""


def check_script(scenario: ScenarioConfig, arm: ArmConfig) -> None:
    """Raise ConfigError for keys of the scenario or of this arm that would have no effect, with or without a script."""
    if not scenario.has_script:
        if scenario.cross_site:
            raise ConfigError(
                "cross_site needs a script that passes join test=: set group.script, or remove it"
            )
        if (
            scenario.group.script_arguments
            or arm.script_arguments
            or any(of.script_arguments for of in scenario.sites)
        ):
            raise ConfigError(
                "there are arguments for a script, but no script: set group.script, or remove them"
            )
        arm.require_keys(arm.of_kind.keys)
        return
    if arm.kind in LOCKSTEP_KEYS:
        _check_lockstep(scenario, arm)
    elif arm.kind not in ("codistilled", "alone"):
        raise ConfigError(
            f"the arm {arm.name!r} is {arm.kind}, which a script cannot be: choose codistilled, global-model, "
            f"{', '.join(LOCKSTEP_KEYS)} or alone"
        )
    for key in ("data", "task", "training"):
        if key in scenario.model_fields_set:
            raise ConfigError(f"[{key}] is for built-in tasks, and {_INSTEAD}")
    for key in ("task", "site_tasks", "training", "sharing", "initialisation"):
        if getattr(arm, key):
            raise ConfigError(f"the arm {arm.name!r} has {key}, but {_INSTEAD}")
    for site in scenario.sites:
        if site.data:
            raise ConfigError(f"the site {site.name!r} lists data, but {_INSTEAD}")


def _check_lockstep(scenario: ScenarioConfig, arm: ArmConfig) -> None:
    arm.require_keys(LOCKSTEP_KEYS[arm.kind], "built-in tasks")
    start = f"the arm {arm.name!r} is {arm.kind}, which runs without nodes"
    if scenario.mode != "virtual" or scenario.cross_site:
        raise ConfigError(
            f"{start}, in virtual time: that needs Linux, one rank per site, and neither --real-nodes nor --cross-site. "
            "Change that, or leave out the arm"
        )
    if scenario.sums is not None:
        raise ConfigError(f"{start}, and [sums] needs them: leave out one of the two")
    for fault in scenario.of_arm(arm).faults:
        if fault.kind not in LOCKSTEP_FAULTS:
            raise ConfigError(
                f"{start}, so it only has the faults {', '.join(LOCKSTEP_FAULTS)}: remove the fault {fault.kind!r}, or "
                "give the arm its own list of faults"
            )


def budget_shares(scenario: ScenarioConfig, arm: ArmConfig) -> dict[str, Any]:
    """The fields of a script's `Simulation` by which all arms train on equally many tokens.

    If the user has asked for a global model, each site of the other arms gets an equal share of its budget. Otherwise, the
    budget is each site's, and an extra global model pools these.
    """
    tables = [(each, table) for each in scenario.arms if (table := scenario.of_arm(each).global_model)]
    asked = [(each, table) for each, table in tables if each.name not in scenario.report.extra_arms]
    if scenario.of_arm(arm).global_model is not None:
        return {"num_budgets": 1 if asked else len(scenario.sites_of(arm))}
    for each, table in asked:
        return {"num_tokens": table.num_tokens, "num_shares": len(scenario.sites_of(each))}
    return {}


def script_group(scenario: ScenarioConfig, arm: ArmConfig, site: str, seed: int, folder: Path) -> GroupConfig:
    """The table `[group]` of a site with the run folder `folder`. `scenario` is as the arm runs it."""
    number = scenario.site_names.index(site)
    group = scenario.group
    arguments = [*group.script_arguments, *scenario.sites[number].script_arguments, *arm.script_arguments]
    known = {"name": site, "number": number, "num_sites": len(scenario.sites), "seed": seed, "folder": folder}
    # Not `format`: other braces belong to the script, as do those of `${seed}` and `{{seed}}`.
    field = re.compile(r"\{\{\w+\}\}|(?<!\$)\{(\w+)\}")
    arguments = [field.sub(lambda found: str(known.get(found[1], found[0])), each) for each in arguments]
    defaults = {key: value for key, value in _IMPATIENT.items() if key not in group.model_fields_set}
    if any(fault.kind == "leave" for fault in scenario.faults):  # such a site should save before it goes
        defaults.pop("stop_grace_s", None)
    script = group.script and mirrored(folder, group.script)
    return group.model_copy(update={**defaults, "script": script, "script_arguments": tuple(arguments)})
