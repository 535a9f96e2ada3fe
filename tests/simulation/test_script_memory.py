"""How many sites of a script fit, given what one of them has taken."""

from __future__ import annotations

import re
from typing import Any

import pytest

from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.synthetic import complete_table
from p2pcodistill.simulation.scripts.memory import Footprint, max_sites_at_once, require_room

GB = 10**9
ON_HOST = Footprint(num_trained=10**7, host_bytes=GB // 2, free_host_bytes=20 * GB)
ON_GPUS = Footprint(
    num_trained=1000,
    host_bytes=GB,
    free_host_bytes=100 * GB,
    gpu_bytes=6 * GB,
    free_gpu_bytes=16 * GB,
    gpus=("0", "1", "2"),
)


def scenario_of(num_sites: int, **arm: Any) -> ScenarioConfig:
    arms = [{"name": "a", "kind": "codistilled"} | arm]
    table = {
        "name": "lab",
        "mode": "virtual",
        "num_sites": num_sites,
        "group": {"script": "t.py"},
        "arms": arms,
    }
    return parse_model(ScenarioConfig, complete_table(table), source="")


def refusal(footprint: Footprint, num_sites: int, **arm: Any) -> str:
    scenario = scenario_of(num_sites, **arm)
    try:
        require_room(footprint, scenario, scenario.arms[0])
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("footprint", "arm", "memory", "expected"),
    [
        (ON_HOST, {"topology": "ring"}, "host", 31),
        (ON_HOST, {"topology": "full"}, "host", 16),
        (ON_HOST, {"topology": "ring", "kind": "global-model"}, "host", 16),
        (ON_GPUS, {"topology": "ring"}, "GPU", 6),  # two on each, although the sum would hold eight
    ],
)
def test_a_refusal_names_the_most_sites_that_fit(
    footprint: Footprint, arm: dict[str, str], memory: str, expected: int
) -> None:
    assert re.search(rf"{memory} memory.*at most {expected} sites", refusal(footprint, 64, **arm))
    assert refusal(footprint, expected + 1, **arm) and not refusal(footprint, expected, **arm)


@pytest.mark.parametrize("arm", [{"kind": "alone"}, {"topology": "pair"}])
def test_sites_that_can_run_in_turn_always_fit_but_not_all_at_once(arm: dict[str, str]) -> None:
    assert not refusal(ON_GPUS, 64, **arm)
    assert max_sites_at_once(ON_GPUS, scenario_of(64, **arm)) == 3


def test_gpus_in_exclusive_mode_are_not_shared() -> None:
    exclusive, three, four = ON_GPUS.model_copy(update={"is_exclusive": True}), scenario_of(3), scenario_of(4)
    require_room(exclusive, three, three.arms[0])
    require_room(exclusive.model_copy(update={"gpu_bytes": 0}), four, four.arms[0])
    with pytest.raises(ConfigError, match=r"3 GPU.* exclusive compute mode"):
        require_room(exclusive, four, four.arms[0])
    assert max_sites_at_once(exclusive, three) == 1 < max_sites_at_once(ON_GPUS, three)
