"""How real nodes run an arm of a simulation: the flags of `node`, and the arm's graph with the sites' names."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.core.config.codistillation import USUAL_MIN_EXCHANGES
from p2pcodistill.core.config.strict import StrictModel, parse_model
from p2pcodistill.core.topology.build import build_topology, files_of
from p2pcodistill.core.topology.named import DEFAULT_TOPOLOGY
from p2pcodistill.core.topology.numbering import are_numbered
from p2pcodistill.core.topology.saving import save_topology
from p2pcodistill.core.topology.statistics import hub_of
from p2pcodistill.errors import ConfigError, UserError
from p2pcodistill.simulation.jobs import seeded_training
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.site_file import read_site_settings

GRAPH_STEM = "recommended-graph"
MAX_SAVED_GRAPHS = 16
"""A named schedule with more graphs is only given by its name and the order of the members."""
MAX_LISTED_MEMBERS = 16
"""A longer list would fill the last screen."""
_NEAREST_MODES = {
    "fedavg": "a global model",
    "diloco": "a global model with the outer optimizer nesterov",
    "synchronous": "a global model with a short exchange interval",
    "gossip-averaging": "averaging, which gives each site a personalised model",
}


class Deployment:
    """Real nodes for this `arm`, which has a graph and is codistilled. Saves that graph in `folder`."""

    def __init__(self, scenario: ScenarioConfig, arm: ArmConfig, folder: Path) -> None:
        self._scenario, self._arm = scenario, arm
        self._spec, self._graph = arm.topology or scenario.topology, scenario.graph_of(arm)
        self._components = scenario.components_of(arm)
        is_saved = len(self._components) == 1 and (
            self._graph.period <= MAX_SAVED_GRAPHS or files_of(self._spec)
        )
        self._files = save_topology(self._graph, folder, GRAPH_STEM) if is_saved else []

    @property
    def graph_flags(self) -> list[str]:
        """The words that select the graph at every node; none for the default."""
        spec, members = self._spec, self._graph.members
        if files_of(spec):
            spec = "files:" * (len(self._files) > 1) + ",".join(map(str, self._files))
        flags = [] if spec == DEFAULT_TOPOLOGY else ["--topology", spec]
        lists_members = len(members) <= MAX_LISTED_MEMBERS and self._needs_members()
        return [*flags, *(_assignment("members", members) if lists_members else ())]

    def _needs_members(self) -> bool:
        """Nodes sort their members by name, which may give another graph, or give site 10 the number 2."""
        members = self._graph.members
        if len(self._components) > 1 or members == tuple(sorted(members)):
            return False
        if are_numbered(members):
            return True
        if files_of(self._spec):  # the saved ones name the sites
            return False
        by_name = build_topology(self._spec, sorted(members))
        return any(by_name.schedule_of(name) != self._graph.schedule_of(name) for name in members)

    def graph_lines(self) -> list[str]:
        """Where the graph is, and what is special about it."""
        if len(self._components) > 1:
            pairs = "; ".join(map(" and ".join, self._components[:4])) + "; ..." * (len(self._components) > 4)
            return [
                f"Each pair is a run of its own, in which a site only lists its partner as a peer: {pairs}."
            ]
        hub = hub_of(self._graph)
        told = [f"The hub of the star is {hub}."] if hub else []
        if len(members := self._graph.members) > MAX_LISTED_MEMBERS and self._needs_members():
            order = ", ".join([*members[:3], "...", members[-1]])
            told.append(f"In each site's file, list the members in the order of the simulation: {order}.")
        if self._files:
            files = f"{self._files[0]}{f' to {self._files[-1].name}' * (len(self._files) > 1)}"
            needed = ", of which every site needs a copy," * bool(files_of(self._spec))
            told.append(f"The graph with the sites' names{needed} is in {files}")
        return told

    def lines(self) -> list[str]:
        """The `graph_lines`, and the flags that run the arm."""
        scenario, arm = self._scenario, self._arm
        flags, tables = node_settings(scenario, arm, self.graph_flags)
        for table, keys in tables.items():
            flags += [word for key, value in keys.items() for word in _assignment(f"{table}.{key}", value)]
        own = "script"
        if not scenario.has_script:
            run, seed = scenario.of_arm(arm), scenario.seeds[0]
            training = seeded_training(run.training, arm, seed, run.codistillation.averaging_share)
            if training.initialisation_seed is not None:
                flags += _assignment("training.initialisation_seed", training.initialisation_seed)
            own = f"[task] and [training], as in {arm.name}-seed{seed}/nodes/"
        flags += ["--", *arm.script_arguments] if arm.script_arguments else []
        preparation = f"give each node its name, its peers and its {own}"
        if flags and not flags[0].startswith("-"):
            preparation = f"give each site a file like {flags[0]}, with its own name, peers and script"
        return [
            *self.graph_lines(),
            f"To run {arm.name} at real sites, {preparation}, and:",
            f"  {shlex.join(['p2pcodistill', 'node', *flags])}",
        ]


def only_simulated_line(arm: ArmConfig) -> str:
    """What to say of an arm whose kind nodes cannot run, in place of flags."""
    nearest = (
        f" The nearest training mode is {_NEAREST_MODES[arm.kind]}." if arm.kind in _NEAREST_MODES else ""
    )
    return f"Real nodes cannot run {arm.name}: its kind {arm.kind} only exists in simulations.{nearest}"


def worse_line(name: str) -> str:
    """What to say of an arm that has lost against the baseline, in place of flags."""
    return f"In the mean, {name} was worse than the local-only baseline, so no deployment is suggested."


def node_settings(
    scenario: ScenarioConfig, arm: ArmConfig, graph_flags: Sequence[str]
) -> tuple[list[str], dict[str, dict[str, Any]]]:
    """`way_of` with the `graph_flags`. If the simulation was given a site's file, and that suits the arm, the words start
    with the file, and leave out what it says."""
    flags, tables = way_of(scenario, arm)
    run, file = scenario.of_arm(arm), scenario.report.site_file
    try:
        said = file and read_site_settings(file, {"script": str(run.group.program)}, ()).table
    except UserError:  # the file is gone, or has been spoilt since
        said = None
    if file is None or not said:
        return [*flags, *graph_flags], tables
    has_global_model, shares = "global_model" in said, said.get("codistillation", {}).get("averaging_share")
    if (has_global_model and run.global_model is None) or (shares and not run.codistillation.averaging_share):
        return [*flags, *graph_flags], tables  # no flag undoes that mode
    optimizer = said.get("global_model", {}).get("outer_optimizer")
    wait_s = said.get("global_model" if run.global_model else "codistillation", {}).get("wait_s")
    implied = [
        *[["--average"]] * (shares == "auto"),
        *[["--global-model"]] * has_global_model,
        *[["--cross-site"]] * bool(said.get("cross_site")),
        *[["--set", "sums={}"]] * ("sums" in said),
        *([["--outer-optimizer", optimizer]] if optimizer else []),
        *([["--wait", f"{wait_s:g}"]] if wait_s else []),
    ]
    if [site["name"] for site in said.get("sites", ())] == [*run.sites_of(arm)]:
        implied.append([*_assignment("members", run.sites_of(arm))])
        with contextlib.suppress(UserError):
            if (
                build_topology(said.get("topology", DEFAULT_TOPOLOGY), run.sites_of(arm)).digest
                == run.graph_of(arm).digest
            ):
                graph_flags = ()
    if "topology" in said and run.topology == DEFAULT_TOPOLOGY != said["topology"]:
        graph_flags = ["--topology", DEFAULT_TOPOLOGY, *graph_flags]
    if said.get("topology") == run.topology:
        implied.append(["--topology", run.topology])
    words = [*flags, *graph_flags]
    for each in implied:
        if at := [index for index in range(len(words)) if words[index : index + len(each)] == each]:
            del words[at[0] : at[0] + len(each)]
    for name, keys in tables.items():
        tables[name] = {key: value for key, value in keys.items() if said.get(name, {}).get(key) != value}
    return [str(file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file), *words], tables


def remove_saved_graph(folder: Path) -> None:
    """After a correction, an earlier recommendation no longer holds."""
    for path in folder.glob(f"{GRAPH_STEM}*.json"):
        path.unlink()


def _assignment(key: str, value: object) -> Sequence[str]:
    return "--set", f"{key}={json.dumps(value, separators=(',', ':'), ensure_ascii=False)}"


def way_of(scenario: ScenarioConfig, arm: ArmConfig) -> tuple[list[str], dict[str, dict[str, Any]]]:
    """The flags with which a node trains as in this `arm`, and by table, the keys that it needs beside them."""
    run, tables = scenario.of_arm(arm), {}
    flags = ["--cross-site"] if run.cross_site else []
    for name in ("codistillation", "frames", "global_model", "sums"):
        table = getattr(run, name)
        tables[name] = {} if table is None else _keys_of(run, name, table)
    if run.sums is not None and not tables["sums"]:
        flags += ["--set", "sums={}"]
    keys, model = tables["codistillation"], run.global_model
    if model is not None:
        flags.append("--global-model")
        keys.pop("wait_s", None)
        if keys.get("averaging_share") != "auto":  # it is for the scenario's other arms
            keys.pop("averaging_share", None)
        if model.has_outer_optimizer:
            tables["global_model"].pop("outer_optimizer", None)
            flags += ["--outer-optimizer", model.outer_optimizer]
        is_usual = keys.get("min_exchanges") == USUAL_MIN_EXCHANGES and "exchange_interval_steps" not in keys
        if model.wait_s and is_usual:
            flags += ["--wait", f"{model.wait_s:g}"]
            del keys["min_exchanges"]
            tables["global_model"].pop("wait_s", None)
        return flags, tables
    if keys.get("averaging_share") == "auto":
        flags.append("--average")
        del keys["averaging_share"]
        if keys.get("burn_in_steps") == 0:  # the flag implies it
            del keys["burn_in_steps"]
    if keys.get("wait_s") and not keys.get("averaging_share"):
        flags += ["--wait", f"{keys.pop('wait_s'):g}"]
    return flags, tables


def _keys_of(run: ScenarioConfig, name: str, table: StrictModel) -> dict[str, Any]:
    """The keys that the `table` of this `name` sets. A built-in task's scenario has its defaults written out, so there, all
    are left out that make no difference."""
    keys = table.model_dump(mode="json", exclude_unset=True, exclude_none=True)
    if run.has_script:
        return keys
    suggested = {*run.task.suggested().get(name, ()), *run.task.suggested_with_global_model().get(name, ())}
    if run.global_model is not None:
        suggested.add("exchange_interval_steps")  # its default may be another one there
    for key in [key for key in keys if key not in suggested]:
        others = {each: value for each, value in keys.items() if each != key}
        with contextlib.suppress(ConfigError):  # the others need this key
            if parse_model(type(table), others, source=name).model_dump() == table.model_dump():
                keys = others
    return keys
