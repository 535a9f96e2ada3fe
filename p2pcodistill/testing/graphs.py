"""The graph of a test: a name, a file or a networkx graph, and the sites that it implies."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli.node import settings_in
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.topology.build import build_topology, default_members, files_of
from p2pcodistill.core.topology.file_graph import from_networkx
from p2pcodistill.core.topology.numbering import are_numbered
from p2pcodistill.core.topology.saving import save_graph
from p2pcodistill.errors import ConfigError, UserError
from p2pcodistill.testing.commands import NAMES, Plan, options_of

_USUAL_NUM_SITES = 2


def placed_sites(
    sites: int | Iterable[str] | Mapping[str, Mapping[str, Any]] | None, topology: object, path: Path
) -> tuple[dict[str, Mapping[str, Any]], dict[str, Any]]:
    """Each site's name with its own options, and the keys that put all sites on the `topology`. A networkx graph is saved at
    `path`. Raises UserError."""
    if topology is None:
        return options_of(_USUAL_NUM_SITES if sites is None else sites), {}
    if not (sites is None or isinstance(sites, int)):
        options = options_of(sites)
        spec = _spec_of(topology, path, options)
        nodes = default_members(spec) if files_of(spec) else None
        return options, _keys(spec, nodes if nodes and {*nodes} <= {*options} else ())
    spec = _spec_of(topology, path, ())
    nodes = default_members(spec) or ()
    if (files_of(spec) or len(nodes) > len(NAMES)) and sites in (None, len(nodes)):
        return options_of(nodes), _keys(spec, nodes)
    return options_of((len(nodes) or _USUAL_NUM_SITES) if sites is None else sites), _keys(spec, ())


def print_graph_notes(plans: Collection[Plan]) -> None:
    """Print once what the nodes of these `plans` write into their logs about the files of their graph."""
    notes: dict[str, None] = {}
    for plan in plans:
        if not files_of(str(plan.table.get("topology", ""))):
            continue
        with contextlib.suppress(UserError):  # the node reports it, as it does all mistakes in its settings
            _, table, base_folder = settings_in(plan.command(plans))
            config = parse_model(NodeConfig, table, source="the test")
            graph = build_topology(config.topology, config.roster.placed, base_folder=base_folder)
            averages, has_global_model = (
                bool(config.codistillation.averaging_share),
                config.global_model is not None,
            )
            notes |= dict.fromkeys(graph.notes(averages=averages, has_global_model=has_global_model))
    for note in notes:
        print(f"p2pcodistill: {note}", file=sys.stderr)


def _keys(spec: str, nodes: tuple[str, ...]) -> dict[str, Any]:
    """Nodes sort their members by name, which would give site 10 the number 2."""
    return {"topology": spec} | ({"members": [*nodes]} if are_numbered(nodes) else {})


def _spec_of(topology: object, path: Path, members: Collection[str]) -> str:
    if isinstance(topology, str | os.PathLike):
        return str(os.fspath(topology))
    import networkx  # late: few tests need it

    if not isinstance(topology, networkx.Graph):
        raise ConfigError(
            f"topology is of the type {type(topology).__name__}: give a name, a path or a networkx graph"
        )
    graph = from_networkx(topology, members)
    if not graph.nodes:
        raise ConfigError("the networkx graph has no nodes: add one for each site")
    for note in graph.notes:
        print(f"p2pcodistill: {note}", file=sys.stderr)
    save_graph(path, graph.nodes, graph.edges, graph.links)
    return str(path)
