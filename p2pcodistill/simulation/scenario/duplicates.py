"""Removes arms that repeat another one under a different name, as `ring` and `full` do for three sites."""

from __future__ import annotations

from collections.abc import Hashable

from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.digests import arm_digest
from p2pcodistill.simulation.scenario.model import ScenarioConfig


def without_duplicates(scenario: ScenarioConfig) -> ScenarioConfig:
    """A comparison of graphs with only the first of the arms that have the same graph and settings.

    `report.duplicate_arms` records the others. An arm that a claim refers to is kept.
    """
    if not scenario.report.compares_graphs:
        return scenario
    claimed = {name for claim in scenario.claims for name in (claim.arm, claim.towards, *claim.against)}
    originals: dict[Hashable, str] = {}
    duplicates = {}
    for arm in scenario.arms:
        if arm.has_graph:
            original = originals.setdefault(_identity(scenario, arm), arm.name)
            if original != arm.name and arm.name not in claimed:
                duplicates[arm.name] = original
    if not duplicates:
        return scenario
    report = scenario.report.model_copy(
        update={"duplicate_arms": scenario.report.duplicate_arms | duplicates}
    )
    arms = tuple(arm for arm in scenario.arms if arm.name not in duplicates)
    changes: dict[str, object] = {"arms": arms, "report": report}
    if search := scenario.search:
        grid = tuple(
            each.model_copy(update={"arms": tuple(name for name in each.arms if name not in duplicates)})
            for each in search.grid
        )
        changes["search"] = search.model_copy(update={"grid": grid})
    return scenario.model_copy(update=changes)


def _identity(scenario: ScenarioConfig, arm: ArmConfig) -> Hashable:
    """Equal for two arms that train alike, also after a search."""
    grid = scenario.search.grid if scenario.search else ()
    return arm_digest(scenario, arm), tuple(arm.name in each.arms for each in grid)


def duplicate_notes(scenario: ScenarioConfig) -> list[str]:
    """A line for each arm that stands for others."""
    duplicates = scenario.report.duplicate_arms
    return [
        f"With {len(scenario.sites_of(arm))} sites, {', '.join([arm.name, *names[:-1]])} and {names[-1]} are the same "
        f"graph, so it runs once, as {arm.name}."
        for arm in scenario.arms
        if (names := [name for name, original in duplicates.items() if original == arm.name])
    ]
