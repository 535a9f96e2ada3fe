"""Checks across the parts of a scenario, once its paths are known: data does not overlap, links follow edges."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.core.topology.build import build_topology, files_of
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.errors import ConfigError, TopologyError
from p2pcodistill.simulation.scenario.links import LinkConfig
from p2pcodistill.simulation.scenario.model import PAIR, ScenarioConfig
from p2pcodistill.simulation.scenario.tables import SiteConfig
from p2pcodistill.training.data.entries import have_overlap
from p2pcodistill.training.tasks.preflight import require_apart, require_unlabelled_apart


def refuse_overlaps(scenario: ScenarioConfig) -> None:
    """Raise DataError if a site would train on held-out data, and ConfigError if two sites share data that should be
    disjoint, or if one would hold out data that the other trains on. Paths are absolute.
    """
    of_sites = [path for site in scenario.sites for path in site.data]
    tasks = [scenario.task, *(scenario.of_arm(arm).task for arm in scenario.arms)]
    unlabelled = [path for task in tasks if isinstance(task, LanguageModelConfig) for path in task.unlabelled]
    require_apart([*scenario.data.paths, *of_sites, *unlabelled], scenario.data.held_out)
    if not scenario.data.held_out:
        require_unlabelled_apart(unlabelled, [*scenario.data.paths, *of_sites], "data.held_out")
    is_disjoint = any((arm.sharing or scenario.data.sharing) == "disjoint" for arm in scenario.arms)
    for one, other in itertools.combinations(scenario.sites, 2):
        if not is_disjoint and (scenario.data.held_out or set(one.data) == set(other.data)):
            continue
        for path, others in itertools.product(one.data, other.data):
            if have_overlap(path, others):
                inner = path if others.resolve() in path.resolve().parents else others
                both = f"the sites {one.name!r} and {other.name!r} both have {inner}, and"
                raise ConfigError(
                    f'{both} their data should be disjoint: give each its own, or set data.sharing to "same" or "first"'
                    if is_disjoint
                    else f"{both} each would be evaluated on some of what the other trains on: list the same data for all "
                    "sites, or common held-out data in data.held_out"
                )


def refuse_waiting(scenario: ScenarioConfig) -> None:
    """Raise ConfigError if all sites would wait for each other's checkpoints before they start."""
    for arm in scenario.arms:
        if scenario.of_arm(arm).codistillation.start != "fresh":
            raise ConfigError(
                "codistillation.start: all sites would wait for each other; "
                'set start = "teacher" only in the fault "join" of a newcomer'
            )


def check_graphs(scenario: ScenarioConfig) -> None:
    """Raise as `check_edges` does, for the scenario's topology and for that of each arm."""
    # Only nodes and scripts can be divided into pairs. Other arms take their links from the scenario's topology.
    is_divided = scenario.has_script or (
        scenario.synthetic is None and all(arm.of_kind.module is None for arm in scenario.arms)
    )
    if not (is_divided and scenario.topology == PAIR and len(scenario.sites) > 2):
        check_edges(scenario.topology, scenario.sites, scenario.links)
    for arm in scenario.arms:
        if not arm.has_graph:
            continue
        run, components = scenario.of_arm(arm), scenario.components_of(arm)
        if run.topology == PAIR and len(components[0]) % 2:
            raise TopologyError(
                f"the topology {PAIR!r} needs an even number of sites, and there are {len(components[0])}: change their "
                "number, or choose 'line'"
            )
        for link in run.links:
            if link.between != "all" and not any({*link.between} <= {*names} for names in components):
                raise ConfigError(
                    f"there is a link between {link.name}, which are in separate pairs: remove it, or choose a topology "
                    "that joins them"
                )
        for names in components:
            links = [link for link in run.links if link.between == "all" or link.between[0] in names]
            check_edges(run.topology, [site for site in run.sites if site.name in names], links)


def graph_notes(scenario: ScenarioConfig) -> list[str]:
    """What was merged, renamed or ignored in the graph files of the arms. Each line is there once."""
    notes: dict[str, None] = {}
    for arm in scenario.arms:
        if arm.has_graph and files_of((run := scenario.of_arm(arm)).topology):
            averages = arm.kind != "codistilled" or bool(run.codistillation.averaging_share)
            graph, has_global_model = scenario.graph_of(arm), run.global_model is not None
            if scenario.is_lockstep(arm) and graph.diagonal_at(0) is not None:
                averages = False
                notes[f"{arm.name} mixes by the entries of the matrix, including its diagonal"] = None
            notes |= dict.fromkeys(graph.notes(averages=averages, has_global_model=has_global_model))
    return [*notes]


def check_edges(spec: str, sites: Sequence[SiteConfig], links: Sequence[LinkConfig]) -> None:
    """Raise TopologyError if the topology `spec` does not fit the sites. Raise ConfigError for a link between sites that do
    not connect, and for neighbours behind NAT that have no common relay."""
    topology = build_topology(spec, [site.name for site in sites])
    settings = {site.name: site for site in sites}
    for link in links:
        if link.between == "all":
            continue
        first, second = link.between
        if settings[first].behind_nat and settings[second].behind_nat:
            raise ConfigError(
                f"there is a link between {first!r} and {second!r}, which are both behind NAT and cannot connect: remove it"
            )
        is_relay = second in settings[first].relays or first in settings[second].relays
        if not is_relay and second not in topology.neighbours_of(first):
            raise ConfigError(
                f"there is a link between {first!r} and {second!r}, which share no edge of the topology "
                f"{spec!r}: remove it, or choose a topology that joins them"
            )
    _check_relays(topology, settings)


def _check_relays(topology: Topology, settings: Mapping[str, SiteConfig]) -> None:
    for site in settings.values():
        for relay in site.relays:
            if relay == site.name or relay not in settings:
                others = ", ".join(name for name in settings if name != site.name)
                raise ConfigError(
                    f"the relay {relay!r} of {site.name!r} is not one of the other sites: {others}"
                )
            if settings[relay].behind_nat:
                raise ConfigError(
                    f"the relay {relay!r} of {site.name!r} is behind NAT: choose a site that can be reached"
                )
    hidden = {
        site.name: {
            peer
            for peer in (*topology.neighbours_of(site.name), *site.relays)
            if not settings[peer].behind_nat
        }
        for site in settings.values()
        if site.behind_nat
    }
    for first, second in itertools.combinations(hidden, 2):
        if second in topology.neighbours_of(first) and not hidden[first] & hidden[second]:
            raise ConfigError(
                f"the neighbours {first!r} and {second!r} are both behind NAT, and no site connects to both to relay "
                "between them: add a reachable site to the relays of both"
            )
