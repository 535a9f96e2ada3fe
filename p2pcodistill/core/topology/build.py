"""Builds a `Topology` from what users write: a name, a file, or a list of them.

Nodes, simulations, tests and the command `topology` all get their graphs from `build_topology`.

ring            ring:8          torus:4x4        graph.json          a fixed graph
one-peer-exponential            random-matching:7                    a named schedule
alternating:ring,full           files:day.json,night.json            graphs used in turn
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from p2pcodistill.core.topology.files import FILE_SUFFIXES, is_graph_file, read_graph_file
from p2pcodistill.core.topology.graph import Edge, LinkAttributes, Topology
from p2pcodistill.core.topology.named import is_named, named_phases, num_sites_of, unknown_name
from p2pcodistill.core.topology.numbering import in_order_of_numbers, numbered_sites, on_members
from p2pcodistill.errors import TopologyError

_SHIPPED = Path(__file__).parents[2] / "topologies"
_LIST_PREFIXES = ("alternating:", "files:")
_HOW_TO_SAY_MORE = (
    "alternating:A,B,...",
    "files:A,B,...",
    f"or a graph file ending in {', '.join(FILE_SUFFIXES)}",
)


def build_topology(spec: str, members: Sequence[str], *, base_folder: Path = Path()) -> Topology:
    """Build the topology `spec` over `members`.

    `spec` is the name of a graph or schedule (see `named`), the path of a graph file (see `files`), where relative paths
    start from `base_folder`, or `alternating:` or `files:` followed by a list of them. The numbered nodes of a file stand
    for the `members` in their order, unless they are their names. Raises TopologyError.
    """
    members = tuple(members)
    if len(members) <= 1:  # a site on its own needs no graph, whatever `spec` says
        return Topology(members, [], source=spec)
    phases: list[Sequence[Edge]] = []
    links: dict[tuple[str, str], LinkAttributes] = {}
    notes: list[str] = []
    diagonals: list[dict[str, float] | None] = []
    parts = _parts(spec)
    files = {
        part: read_graph_file(graph_path(part, base_folder), members) for part in filter(is_graph_file, parts)
    }
    unnamed = [file for file in files.values() if {*members}.isdisjoint(file.nodes)]
    all_nodes = [*dict.fromkeys(node for file in unnamed for node in file.nodes)]
    for part in parts:
        if part in files:
            path = graph_path(part, base_folder)
            file = on_members(files[part], members, all_nodes=all_nodes, source=str(path))
            for ends, link in file.links.items():
                if links.setdefault(ends, link) != link:
                    raise TopologyError(
                        f"{path}: the link {ends[0]} -> {ends[1]} has other attributes in an earlier file"
                    )
            phases.append(file.edges)
            notes += file.notes
            diagonals.append(file.diagonal)
            continue
        named = [
            [(members[a], members[b], 1.0) for a, b in pairs] for pairs in named_phases(part, len(members))
        ]
        if len(parts) > 1 and len(named) > 1:
            raise TopologyError(f"{spec}: {part!r} is itself a schedule: only list fixed graphs")
        phases += named
        diagonals.append(None)
    source = str(graph_path(spec, base_folder)) if is_graph_file(spec) and len(parts) == 1 else spec
    return Topology(
        members, *phases, source=source, links=links, notes=[*dict.fromkeys(notes)], diagonals=diagonals
    )


def default_members(
    spec: str, *, base_folder: Path = Path(), num_sites: int | None = None
) -> tuple[str, ...] | None:
    """The sites that `spec` itself implies: `0` to `7` for `ring:8`, the nodes of a file, or None if it takes any number.

    Numbered nodes are in the order of their numbers, and others in that of the file. With `num_sites`, the result has so
    many sites, which are numbered unless a file names as many. Raises TopologyError.
    """
    numbered = numbered_sites(num_sites or 0)
    members: tuple[str, ...] = ()
    for part in _parts(spec):
        if is_graph_file(part):
            members = (*members, *read_graph_file(graph_path(part, base_folder), numbered).nodes)
    members = in_order_of_numbers([*dict.fromkeys(members)])
    if num_sites is not None:
        return members if len(members) == num_sites else numbered
    sizes = [num_sites_of(part) or 0 for part in _parts(spec) if not is_graph_file(part)]
    return members or numbered_sites(max(sizes, default=0)) or None


def located(spec: str, base_folder: Path) -> str:
    """`spec` with the absolute paths of the files that it means in `base_folder`."""
    return map_files(spec, lambda file: str(graph_path(file, base_folder).absolute()))


def graph_path(file: str, base_folder: Path) -> Path:
    """The path that `file` means. The project's topologies/ are found from any folder that has no such file."""
    path, shipped = base_folder / file, _SHIPPED / Path(file).name
    is_by_name = Path(file).parent in (Path(), Path(_SHIPPED.name))
    return shipped if is_by_name and not os.path.lexists(path) and os.path.lexists(shipped) else path


def files_of(spec: str) -> tuple[str, ...]:
    """The paths of the graph files in `spec`, as they are written there."""
    return tuple(part for part in _listed(spec)[1] if is_graph_file(part))


def map_files(spec: str, change: Callable[[str], str]) -> str:
    """Apply `change` to every path of a graph file in `spec`. Other specs, even invalid ones, are returned unchanged."""
    prefix, parts = _listed(spec)
    return prefix + ",".join(change(part) if is_graph_file(part) else part for part in parts)


def _parts(spec: str) -> list[str]:
    """The names and files that `spec` lists, or `spec` itself if it is not a list. Raises TopologyError."""
    prefix, parts = _listed(spec)
    if prefix and len(parts) < 2:
        example = "alternating:ring,full" if prefix == "alternating:" else "files:day.json,night.json"
        raise TopologyError(
            f"the topology {spec!r} lists fewer than two graphs: write, for example, {example}"
        )
    for part in parts:
        if is_graph_file(part):
            continue
        if prefix == "files:":
            raise TopologyError(f"{spec}: {part!r} does not end in {', '.join(FILE_SUFFIXES)}")
        if not is_named(part):
            raise unknown_name(part, _HOW_TO_SAY_MORE)
    return parts


def _listed(spec: str) -> tuple[str, list[str]]:
    """The prefix `alternating:` or `files:` and the list that follows it; for other specs, an empty prefix and the spec."""
    prefix = next((prefix for prefix in _LIST_PREFIXES if spec.startswith(prefix)), "")
    return (prefix, _split(spec.removeprefix(prefix))) if prefix else ("", [spec])


def _split(text: str) -> list[str]:
    """Split a list at its commas, except for those in a path with folders, or in a name such as `random-regular:16,3`."""
    parts: list[str] = []
    pieces = text.split(",")
    for index, piece in enumerate(pieces):
        is_in_path = (
            bool(parts)
            and os.sep in parts[-1]
            and not is_graph_file(parts[-1])
            and any(map(is_graph_file, pieces[index:]))
        )
        if is_in_path or (parts and piece.replace(".", "", 1).isdecimal()):
            parts[-1] += f",{piece}"
        else:
            parts.append(piece)
    return parts
