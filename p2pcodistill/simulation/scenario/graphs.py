"""What the graphs of `simulate --topology` make of a scenario's table: its sites, and an arm for each graph."""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.core.topology.build import default_members, files_of, map_files
from p2pcodistill.core.topology.numbering import numbered_sites
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import PAIR, ScenarioConfig
from p2pcodistill.simulation.scenario.synthetic import MAX_SITES

_MAX_NAME_CHARACTERS = 36
"""An arm's name has room for these, and for a number that tells it from another."""


def implied_sites(graphs: Sequence[str], base: Path) -> tuple[str, ...] | None:
    """The sites of the first of the `graphs` that has some of its own; None if they fit any number. Beside other graphs,
    `pair` does. Files are in `base`. Raises TopologyError."""
    implied = [
        default_members(graph, base_folder=base) for graph in graphs if graph != PAIR or len(graphs) == 1
    ]
    return next(filter(None, implied), None)


def with_named_sites(table: dict[str, Any], graphs: Sequence[str], base: Path) -> dict[str, Any]:
    """`table`, in which sites that are only counted take their names from a file of the `graphs` with as many sites."""
    num_sites = table.get("num_sites")
    if not isinstance(num_sites, int) or num_sites > MAX_SITES or "sites" in table:
        return table
    for graph in filter(files_of, graphs):
        nodes = default_members(graph, base_folder=base, num_sites=num_sites) or ()
        if nodes != numbered_sites(num_sites):
            others = {key: value for key, value in table.items() if key != "num_sites"}
            return others | {"sites": [{"name": node} for node in nodes]}
    return table


def on_each_graph(table: dict[str, Any], scenario: ScenarioConfig, graphs: Sequence[str]) -> dict[str, Any]:
    """The `table` of `scenario`, in which each arm that follows the scenario's topology runs on each of the `graphs`.

    Arms with a topology of their own are left out; if all have one, the first takes the `graphs`. Claims on arms that are
    gone are left out, too. A lone arm is added if there is none, unless the scenario is already a comparison of graphs,
    as with `--arms`. The first one gets all sites that are compared with it. Raises ConfigError.
    """
    for graph in graphs:
        if graphs.count(graph) > 1:
            raise ConfigError(f"--topology has {graph} twice: list it once")
    if scenario.synthetic is not None:
        raise ConfigError(
            "nothing is trained with [synthetic], so no graph has a gain: give --topology one graph"
        )
    with_graph = [arm for arm in scenario.arms if arm.has_graph]
    if not with_graph and scenario.report.compares_graphs:
        return table
    if not with_graph:
        raise ConfigError("no arm has a topology: add one of the kind codistilled, or leave out --topology")
    repeated = [arm for arm in with_graph if arm.topology is None] or with_graph[:1]
    taken = {arm.name for arm in scenario.arms if not arm.has_graph}
    baseline = next((arm for arm in scenario.arms if arm.kind == "alone"), None)
    num_sites = max(len(scenario.sites_of(arm)) for arm in repeated)
    is_ambiguous = len(repeated) > 1 or any(map(scenario.is_lockstep, scenario.arms))
    arms: dict[str, list[dict[str, Any]]] = {}
    for arm in scenario.arms:
        own = _table_of(arm)
        if arm is baseline and len(scenario.sites_of(arm)) < num_sites:
            own["num_sites"] = num_sites
        arms[arm.name] = [] if arm.has_graph else [own]
        for graph in graphs if arm in repeated else ():
            name = _free_name(_name_of(graph) + f"-{arm.name}" * is_ambiguous, taken)
            taken.add(name)
            arms[arm.name].append(own | {"name": name, "topology": graph})
    lone = [{"name": _free_name("alone", taken), "kind": "alone"}]
    gone = {arm.name for arm in with_graph}
    table = table | {
        "arms": [
            *itertools.chain(*arms.values()),
            *lone * (baseline is None and not scenario.report.compares_graphs),
        ],
        "claims": [
            written
            for written, claim in zip(table.get("claims", ()), scenario.claims, strict=True)
            if gone.isdisjoint((claim.arm, claim.towards, *claim.against))
        ],
        "report": {"curves": ["steps", "seconds", "bytes"]}
        | table.get("report", {})
        | {"compares_graphs": True},
    }
    if scenario.search is None:
        return table
    search, grid = table.pop("search"), []
    for written, searched in zip(search["grid"], scenario.search.grid, strict=True):
        names = [arm["name"] for name in searched.arms for arm in arms[name]]
        grid += [written | {"arms": names}] if names or not searched.arms else []
    return table | ({"search": search | {"grid": grid}} if grid else {})


def _table_of(arm: ArmConfig) -> dict[str, Any]:
    return arm.model_dump(mode="json", exclude_unset=True)


def _name_of(graph: str) -> str:
    """Such as `torus-2x3` for `torus:2x3`, and `ours` for `graphs/ours.graphml`."""
    words = re.findall(r"[A-Za-z0-9][A-Za-z0-9_.]*", map_files(graph, lambda path: Path(path).stem))
    return "-".join(words) or "graph"


def _free_name(name: str, taken: Collection[str]) -> str:
    name = name[:_MAX_NAME_CHARACTERS]
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return next(each for each in names if each not in taken)
