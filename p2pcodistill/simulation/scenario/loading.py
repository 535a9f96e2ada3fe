"""Loads a scenario file and prepares the scenario for running."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.base import entry_in
from p2pcodistill.core.config.strict import flags_of, override, parse_model
from p2pcodistill.core.topology.build import graph_path
from p2pcodistill.core.topology.numbering import numbered_sites
from p2pcodistill.errors import ConfigError, DataError, TopologyError
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.checks import check_graphs, refuse_overlaps, refuse_waiting
from p2pcodistill.simulation.scenario.file import load_scenario_table
from p2pcodistill.simulation.scenario.graphs import implied_sites, on_each_graph, with_named_sites
from p2pcodistill.simulation.scenario.groups import base_folder, in_its_group, listed_scenarios
from p2pcodistill.simulation.scenario.mode import with_script_mode
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.synthetic import complete_table

INSTALLED_SCENARIOS = Path(__file__).parents[2] / "scenarios"


def find_scenario(given: Path) -> Path:
    """The scenario file that `given` means: a path, or the name of one that is installed with the package, such as `pair`.

    Raises ConfigError if there is none.
    """
    given = in_its_group(given)
    if given.is_file():
        return given
    name = given.relative_to("simulations") if given.is_relative_to("simulations") else given
    installed = in_its_group(INSTALLED_SCENARIOS / (name if name.suffix == ".toml" else f"{name}.toml"))
    if not installed.is_file():
        known = sorted(listed_scenarios(INSTALLED_SCENARIOS))
        raise ConfigError(f"no such scenario file: {given}; those that come by name are {', '.join(known)}")
    return installed


def load_scenario(
    path: Path,
    overrides: Sequence[str] = (),
    *,
    data: Sequence[Path] = (),
    table: dict[str, Any] | None = None,
    graphs: Sequence[str] = (),
    real_nodes: bool | None = None,
) -> ScenarioConfig:
    """The scenario in the file `path`, ready to run: its paths are absolute, and the topology fits the sites.

    `overrides` are `dotted.key=value` assignments; relative paths in them mean the same as in the file. `data`, relative to
    the working directory, replaces all data in the file. `table` stands for the file's contents, if `path` is a script.
    One of `graphs` replaces the scenario's topology, and several are compared (see `on_each_graph`). So is one, if an arm
    is named after the topology that it would replace. A new simulation passes `real_nodes` (see `with_script_mode`).

    Raises ConfigError or TopologyError: one line that says what to do.
    """
    table = table or load_scenario_table(path)
    compares = len(graphs) > 1 or (bool(graphs) and _has_arm_of_topology(table))
    table = override(table | {"topology": graphs[0]} if graphs and not compares else table, overrides)
    if real_nodes is not None:
        table = with_script_mode(table, real_nodes=real_nodes)
    with _naming(path):
        if "sites" not in table and "num_sites" not in table:
            table |= _sites_of_topology(graphs, table.get("topology"), base_folder(path))
        table = complete_table(with_named_sites(table, graphs, base_folder(path)))
    if compares:
        table["topology"] = "full"  # fits any sites
    scenario = parse_model(ScenarioConfig, table, source=str(path), flags=flags_of(overrides))
    if compares:
        with _naming(path):
            table = on_each_graph(table, scenario, graphs)
        scenario = parse_model(ScenarioConfig, table, source=str(path))
    scenario = _resolve(scenario, base_folder(path))
    if data and scenario.synthetic is not None:
        raise ConfigError(f"{path}: nothing is trained with [synthetic]: leave out --data")
    if data and scenario.has_script:
        raise ConfigError(
            "a script reads its own data: leave out --data, or put it after -- if it is the script's"
        )
    if data:
        scenario = _replace_data(scenario, tuple(entry_in(Path(), given) for given in data))
    with _naming(path):
        refuse_overlaps(scenario)
        refuse_waiting(scenario)
        check_graphs(scenario)
    return scenario


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Begin the messages of errors with `path`."""
    try:
        yield
    except (ConfigError, DataError) as error:
        raise ConfigError(f"{path}: {error}") from None
    except TopologyError as error:
        raise TopologyError(f"{path}: {error}") from None


def _has_arm_of_topology(table: dict[str, Any]) -> bool:
    arms = table.get("arms")
    tables = [arm for arm in arms if isinstance(arm, dict)] if isinstance(arms, list) else []
    return any("topology" not in arm and arm.get("name") == table.get("topology", "") for arm in tables)


def _sites_of_topology(graphs: Sequence[str], own: object, base: Path) -> dict[str, Any]:
    """The sites that several `graphs` define, or else the scenario's `own` topology. Raises ConfigError if none does."""
    members = implied_sites(graphs, base) if len(graphs) > 1 else None
    if members is None and isinstance(own, str):
        members = implied_sites([own], base)
    if members is None:
        raise ConfigError(
            "there are no sites: list [[sites]], set num_sites, or choose a topology with a size, such as 'ring:8'"
        )
    if members == numbered_sites(len(members)):
        return {"num_sites": len(members)}
    return {"sites": [{"name": member} for member in members]}


def _resolve(scenario: ScenarioConfig, base: Path) -> ScenarioConfig:
    def below(paths: Sequence[Path]) -> tuple[Path, ...]:
        return tuple(entry_in(base, path) for path in paths)

    def located(arm: ArmConfig) -> ArmConfig:
        task = scenario.of_arm(arm).task.located_in(base).model_dump(mode="json")
        return arm.model_copy(update={"task": {key: task[key] for key in arm.task}})

    scenario = scenario.with_topology_files(lambda path: str(graph_path(path, base)))
    if scenario.has_script:
        group = scenario.group
        if shared := tuple(base / folder.expanduser() for folder in group.shared_folders):
            group = group.model_copy(update={"shared_folders": shared})
        if group.script is not None:
            group = group.model_copy(update={"script": base / group.script})
        return scenario.model_copy(update={"group": group})
    return scenario.model_copy(
        update={
            "sites": tuple(site.model_copy(update={"data": below(site.data)}) for site in scenario.sites),
            "task": scenario.task.located_in(base),
            "arms": tuple(located(arm) for arm in scenario.arms),
            "data": scenario.data.model_copy(
                update={"paths": below(scenario.data.paths), "held_out": below(scenario.data.held_out)}
            ),
        }
    )


def _replace_data(scenario: ScenarioConfig, paths: tuple[Path, ...]) -> ScenarioConfig:
    return scenario.model_copy(
        update={
            "sites": tuple(site.model_copy(update={"data": ()}) for site in scenario.sites),
            "data": scenario.data.model_copy(update={"paths": paths, "held_out": ()}),
        }
    )
