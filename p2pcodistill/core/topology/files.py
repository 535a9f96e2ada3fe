"""Reads graph files: edge lists, GraphML, GML or node-link JSON, depending on the suffix.

Edges can have the attributes `weight`, `bandwidth_mbit`, `latency_ms` and `loss_ratio`; others are ignored. In an undirected
graph, every edge goes both ways.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.core.files.encoding import declared_encoding, decode
from p2pcodistill.core.topology.edge_lists import parse_edge_list, parse_number
from p2pcodistill.core.topology.graph import Edge, LinkAttributes
from p2pcodistill.core.topology.named import MAX_SITES
from p2pcodistill.errors import TopologyError

if TYPE_CHECKING:
    import networkx

FILE_SUFFIXES = (".edgelist", ".graphml", ".gml", ".json")
MAX_TOPOLOGY_FILE_BYTES = 4 << 20
_NODES = {".gml": re.compile(rb"\bnode\s*\["), ".graphml": re.compile(rb"<node\s")}
"""Counted before the file is parsed, which takes seconds."""
_LINK_ATTRIBUTES = ("bandwidth_mbit", "latency_ms", "loss_ratio")


def is_graph_file(spec: str) -> bool:
    """Whether a topology's name is that of a graph file."""
    return spec.lower().endswith(FILE_SUFFIXES)


@dataclass(frozen=True, slots=True)
class FileGraph:
    """The content of a graph file: nodes in order, directed edges, and the attributes of links by (teacher, student)."""

    nodes: tuple[str, ...]
    edges: tuple[Edge, ...]
    links: dict[tuple[str, str], LinkAttributes]


def read_graph_file(path: Path, members: Collection[str] = ()) -> FileGraph:
    """Read the graph in the file `path`. Raises TopologyError, which names the file.

    Nodes that are only numbered are called by their labels, unless the numbers are the names of `members`.
    """
    graph = _parse(path, members)
    _require_few_sites(len(graph), path)
    edges: list[Edge] = []
    links: dict[tuple[str, str], LinkAttributes] = {}
    for a, b, own_attributes in graph.edges(data=True):
        given = graph.graph.get("edge_default", {}) | own_attributes  # GraphML has defaults
        attributes = {_plain(name): value for name, value in given.items()} | given
        teacher, student = str(a), str(b)
        where = f"{path}: the %s of {teacher} -> {student}"
        weight = _number(attributes.get("weight", 1.0), where % "weight")
        ends = [(teacher, student)]
        if not graph.is_directed() and teacher != student:
            ends.append((student, teacher))
        edges += [(*pair, weight) for pair in ends]
        if any(name in attributes for name in _LINK_ATTRIBUTES):
            link = _link(attributes, where)
            if any(links.get(pair, link) != link for pair in ends):
                raise TopologyError(f"{path}: {teacher} -> {student} is listed twice, with different links")
            links |= dict.fromkeys(ends, link)
    return FileGraph(tuple(str(node) for node in graph.nodes), tuple(edges), links)


def _require_few_sites(num_sites: int, path: Path) -> None:
    if num_sites > MAX_SITES:
        raise TopologyError(
            f"{path} has more than {MAX_SITES:,} sites, which is the limit of a run: remove some"
        )


def _plain(name: object) -> str:
    """`latency_ms` for `Latency (ms)`."""
    return "_".join(re.findall(r"[a-z0-9]+", str(name).lower()))


def _link(attributes: dict[str, Any], where: str) -> LinkAttributes:
    values = {
        name: _number(attributes[name], where % name) for name in _LINK_ATTRIBUTES if name in attributes
    }
    link = LinkAttributes(**values)
    if link.bandwidth_mbit is not None and not (0 < link.bandwidth_mbit < math.inf):
        raise TopologyError(
            f"{where % 'bandwidth_mbit'} must be greater than 0, not {link.bandwidth_mbit}: leave it out for no limit"
        )
    if not 0 <= link.latency_ms < math.inf:
        raise TopologyError(f"{where % 'latency_ms'} must be 0 or more, not {link.latency_ms}")
    if not 0 <= link.loss_ratio < 1:
        raise TopologyError(f"{where % 'loss_ratio'} must be from 0 to below 1, not {link.loss_ratio}")
    return link


def _number(value: Any, what: str) -> float:
    try:
        return parse_number(value) if isinstance(value, str) else float(value)
    except TypeError, ValueError:
        raise TopologyError(f"{what} is not a number: {str(value)[:40]!r}") from None


def _parse(path: Path, members: Collection[str]) -> networkx.Graph[Any]:
    # Imported here, so that nodes with a named topology start without the cost of networkx.
    import networkx

    from p2pcodistill.core.topology import graph_formats

    try:
        if path.stat().st_size > MAX_TOPOLOGY_FILE_BYTES:
            raise TopologyError(
                f"{path} is larger than {MAX_TOPOLOGY_FILE_BYTES >> 20} MiB: it is not a topology file"
            )
        data = path.read_bytes()
    except FileNotFoundError:
        raise TopologyError(f"no topology file {path}") from None
    except OSError as error:
        raise TopologyError(f"cannot read the topology file {path}: {error.strerror}") from None
    suffix = path.suffix.lower()
    if not data.strip():
        raise TopologyError(f"{path} is empty: list the edges in it")
    if suffix in _NODES:
        _require_few_sites(len(_NODES[suffix].findall(data)), path)
    # Without a byte-order mark, XML declares its encoding itself.
    is_xml = suffix == ".graphml" and not declared_encoding(data)[0]
    text = "" if is_xml else decode(data, path, error=TopologyError)
    try:
        if suffix == ".edgelist":
            # Directed, because 'a b' means that a teaches b.
            listed: networkx.MultiDiGraph[Any] = networkx.MultiDiGraph()
            listed.add_edges_from(parse_edge_list(text))
            return listed
        if suffix == ".graphml":
            graph = graph_formats.parse_graphml(data if is_xml else text)
        else:
            graph = (graph_formats.parse_gml if suffix == ".gml" else graph_formats.parse_node_link)(text)
        return graph_formats.name_by_label(graph, members)
    except Exception as error:  # networkx passes on the errors of its parsers
        reason = str(error).partition("\n")[0]
        raise TopologyError(f"{path} is not a valid {path.suffix[1:]} file: {reason}") from None
