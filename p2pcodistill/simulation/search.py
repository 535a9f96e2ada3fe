"""The search for each arm's best settings in a grid, recorded in the run folder.

The trials form a scenario of their own, with one arm for each combination, which runs in the folder `search` of the run.
`search.json` has the results and the choice. The scenario then runs with the chosen settings, under other seeds. If the
held-out data are the same, final losses are slightly optimistic, and more so for arms with more trials: give all arms the
same number.
"""

from __future__ import annotations

import json
import math
from pathlib import Path
from statistics import mean
from typing import Any

from p2pcodistill.errors import GroupError
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.search import SearchConfig, Settings, trial_arms, with_settings
from p2pcodistill.simulation.scenario.tables import ReportConfig

SEARCH_FOLDER = "search"
SEARCH_FILE = "search.json"
CHOSEN_ON = "the held-out data that the result is reported on, under seeds of its own"


def search_scenario(scenario: ScenarioConfig) -> ScenarioConfig:
    """The scenario of the trials, without report settings and claims. `scenario` must have a search."""
    search = _search_of(scenario)
    arms = tuple(tried for tried, _, _ in trial_arms(search, scenario.arms).values())
    update: dict[str, Any] = {
        "arms": arms,
        "seeds": search.seeds,
        "search": None,
        "report": ReportConfig(),
        "claims": (),
    }
    if search.on_other_half:
        update["task"] = scenario.task.with_other_half()
    for key in ("links", "faults"):
        if all(key not in scenario.keys_of(arm) for arm in arms):
            update[key] = ()
    return scenario.model_copy(update=update)


def choose(scenario: ScenarioConfig, results: list[ArmResult], folder: Path) -> ScenarioConfig:
    """`scenario` with each arm's best settings: those with the lowest final held-out loss, as a mean over sites and seeds.

    Writes `search.json`. Raises GroupError if no trial of an arm has a finite loss.
    """
    search = _search_of(scenario)
    losses_of: dict[str, list[float]] = {}
    for result in results:
        losses_of.setdefault(result.name, []).append(_final_loss(result))
    loss_of = {name: mean(losses) for name, losses in losses_of.items()}
    tried: dict[str, list[tuple[float, str, Settings]]] = {}
    for name, (_, settings, arm) in trial_arms(search, scenario.arms).items():
        tried.setdefault(arm.name, []).append((loss_of[name], name, settings))
    chosen_on = "the other half of the held-out data" if search.on_other_half else CHOSEN_ON
    record: dict[str, Any] = {"seeds": search.seeds, "chosen_on": chosen_on, "arms": {}}
    chosen: dict[str, Settings] = {}
    for arm_name, trials in tried.items():
        loss, _, settings = min(trials, key=lambda trial: trial[0])
        if not math.isfinite(loss):
            raise GroupError(f"no trial of the arm {arm_name} has a finite loss: change search.grid")
        chosen[arm_name] = settings
        record["arms"][arm_name] = {
            "chosen": settings,
            "final_val_loss": loss,
            "num_trials": len(trials),
            "at_edge_of_grid": _at_edge(settings, [of for _, _, of in trials]),
            "tried": [
                {"trial": name, "settings": of, "final_val_loss": own if math.isfinite(own) else None}
                for own, name, of in trials
            ],
        }
    (folder / SEARCH_FILE).write_text(json.dumps(record, indent=2, allow_nan=False) + "\n", encoding="utf-8")
    arms = tuple(with_settings(arm, chosen.get(arm.name, {})) for arm in scenario.arms)
    return scenario.model_copy(update={"arms": arms, "search": None})


def describe_choice(folder: Path) -> list[str]:
    """One line for each arm with a search, from the `search.json` in `folder`; none without a search."""
    if not (folder / SEARCH_FILE).exists():
        return []
    record = json.loads((folder / SEARCH_FILE).read_text(encoding="utf-8"))
    lines = []
    for arm, found in record["arms"].items():
        settings = ", ".join(f"{key} = {value}" for key, value in found["chosen"].items())
        edge = found["at_edge_of_grid"]
        more = f"; a better {' or '.join(edge)} may lie beyond the values tried" if edge else ""
        loss = f"held-out loss {found['final_val_loss']:.3f}"
        lines.append(f"{arm} has the best of {len(found['tried'])} trials: {settings} ({loss}{more})")
    return lines


def _search_of(scenario: ScenarioConfig) -> SearchConfig:
    assert scenario.search is not None, "the caller checks this"
    return scenario.search


def _final_loss(result: ArmResult) -> float:
    """Mean over sites; infinite if any site has no finite loss. Sites that a fault removed do not count."""
    finished = [history for history in result.sites.values() if history.finished]
    losses = [history.final_val_loss for history in finished or result.sites.values()]
    known = [loss for loss in losses if loss is not None and math.isfinite(loss)]
    return sum(known) / len(known) if len(known) == len(losses) else math.inf


def _at_edge(chosen: Settings, tried: list[Settings]) -> list[str]:
    """The keys whose best value is the smallest or largest number that was tried. Of two values, both are."""
    keys = []
    for key, value in chosen.items():
        numbers = {of[key] for of in tried if type(of[key]) in (int, float)}  # without booleans
        if len(numbers) >= 2 and value in (min(numbers), max(numbers)):
            keys.append(key)
    return keys
