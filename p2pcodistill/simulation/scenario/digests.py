"""A digest of all that decides how an arm runs, which tells whether a corrected scenario has changed that arm."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from p2pcodistill.core.config.codistillation import CHOSEN_PACE
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.script import budget_shares

_OF_NO_ARM = {"name", "description", "seeds", "arms", "search", "report", "claims", "num_sites", "topology"}
_OF_EXCHANGES = {"codistillation", "frames", "links", "cross_site"}


def arm_digest(scenario: ScenarioConfig, arm: ArmConfig) -> str:
    """The same wherever a key stands, be it in the arm or above. Of a graph, its edges and links count, and not its name."""
    run = scenario.of_arm(arm)
    is_lone = arm.kind in ("alone", "pooled")
    said: dict[str, Any] = {
        "run": run.model_dump(mode="json", exclude=_OF_NO_ARM | (_OF_EXCHANGES if is_lone else set())),
        "arm": arm.model_dump(mode="json", exclude=ScenarioConfig.model_fields.keys() - {"num_sites"}),
        "local": run.codistillation.local,
        "budget": budget_shares(scenario, arm) if scenario.has_script else None,
    }
    if not is_lone:
        graph = scenario.graph_of(arm) if arm.has_graph else scenario.links_graph()
        said["graph"] = [graph.digest.hex(), sorted(map(repr, graph.links.items()))]
        if run.codistillation.wait_s:  # such sites choose the pace, unless it is set
            said["pace"] = sorted(CHOSEN_PACE & run.codistillation.model_fields_set)
    return hashlib.sha256(json.dumps(said, sort_keys=True).encode()).hexdigest()
