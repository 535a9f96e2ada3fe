"""Reads GML, GraphML and node-link JSON with networkx, also as yEd, Gephi, igraph, d3 and SNDlib write them."""

from __future__ import annotations

import io
import re
from dataclasses import replace
from typing import Any
from xml.etree import ElementTree

import networkx

from p2pcodistill.core.topology.listed import Attributes, ListedGraph, require_listed, require_within_limits
from p2pcodistill.core.words import counted
from p2pcodistill.errors import TopologyError

# Gephi writes its name without quotes, which GML does not allow, and weights as `value`.
_GEPHI = re.compile(r"^[ \t]*Creator\s+Gephi\s*$", re.MULTILINE)
# Strings and comments are passed over.
_TO_REWRITE = re.compile(
    r'"[^"]*"|#.*|(?<![\w.])(?:(?P<mantissa>\d++)(?=[eE][+-]?\d)|(?P<graph>graph\s*+\[))'
)


def parse_gml(text: str) -> ListedGraph:
    """Parse GML. In a directed graph, an edge with an arrowhead at each end goes both ways."""
    is_from_gephi = _GEPHI.search(text) is not None
    graph = networkx.parse_gml(_TO_REWRITE.sub(_for_networkx, _GEPHI.sub("", text)), label="id")
    if is_from_gephi:
        for _, _, attributes in graph.edges(data=True):
            attributes.setdefault("weight", attributes.get("value", 1.0))
    listed = replace(ListedGraph.of(graph), prefers_labels=True)
    back = [
        (b, a, has) for a, b, has in listed.links if _has_two_arrowheads(has) and not graph.has_edge(b, a)
    ]
    if not back:
        return listed
    note = f"added the way back to {counted(len(back), 'edge')} with two arrowheads"
    return replace(listed, links=[*listed.links, *back], notes=(note,))


def _for_networkx(found: re.Match[str]) -> str:
    if found["mantissa"]:  # C and Python write 1e-05, which networkx would read as 1 and a key `e`
        return f"{found[0]}.0"
    # networkx refuses parallel links unless the file declares them.
    return f"{found[0]} multigraph 1 " if found["graph"] else found[0]


def _has_two_arrowheads(attributes: Attributes) -> bool:
    """That is how SNDlib writes its bidirected links."""
    drawn = attributes.get("graphics")
    return isinstance(drawn, dict) and (
        drawn.get("arrow") == "both"
        or "none" not in (drawn.get(end, "none") for end in ("sourceArrow", "targetArrow"))
    )


def parse_graphml(content: bytes | str) -> ListedGraph:
    """Parse GraphML. Raises TopologyError if an edge ends at a node that is not listed."""
    # networkx would overwrite parallel links that have the same id, and numbers those whose key is None.
    options: dict[str, Any] = {"edge_key_type": lambda _: None, "force_multigraph": True}
    graph = (
        networkx.read_graphml(io.BytesIO(content), **options)
        if isinstance(content, bytes)
        else networkx.parse_graphml(content, **options)
    )
    require_listed(graph, [node.get("id") for node in ElementTree.fromstring(content).iterfind(".//{*}node")])
    return ListedGraph.of(graph)


def parse_node_link(table: Any) -> ListedGraph:
    """Parse a document of node-link JSON. Raises TopologyError if it is of another kind, or if its links are ambiguous."""
    key = "links" if isinstance(table, dict) and "links" in table else "edges"
    if not isinstance(table, dict) or not all(isinstance(table.get(name), list) for name in ("nodes", key)):
        found = ", ".join(map(repr, table)) if isinstance(table, dict) else "a list"
        raise TopologyError(
            'a graph is a matrix, [[0, 1], [1, 0]], or has the keys "nodes", [{"id": "berlin"}, ...], and "links", '
            f'[{{"source": "berlin", "target": "tokyo"}}, ...]; this one has {found[:60]}'
        )
    require_within_limits(len(table["nodes"]), len(table[key]))
    for number, link in enumerate(table[key], 1):
        if not isinstance(link, dict) or None in (link.get("source"), link.get("target")):
            raise TopologyError(f'entry {number} of "{key}" lacks an end: give it a "source" and a "target"')
    nodes = [node if isinstance(node, dict) else {"id": node} for node in table["nodes"]]
    ids = [node.get("id", position) for position, node in enumerate(nodes)]
    links = [link | {"key": None} for link in _by_id(table[key], ids, may_be_positions=key == "links")]
    # A multigraph without keys, so that no parallel link overwrites another. networkx 1 wrote the graph's own attributes
    # as a list, and none of them is used.
    document = table | {"nodes": nodes, key: links, "multigraph": True, "graph": {}}
    graph = networkx.node_link_graph(document, edges=key)
    require_listed(graph, [*networkx.node_link_graph(document | {key: []}, edges=key)])
    return ListedGraph.of(graph)


def _by_id(links: list[dict[str, Any]], ids: list[Any], *, may_be_positions: bool) -> list[dict[str, Any]]:
    """`links` with ids at their ends, where networkx 1 and d3 have the positions of the nodes."""
    known = set(map(repr, ids))  # networkx also writes lists

    def plain(end: Any) -> Any:
        """0 for 0.0 and "0", unless a node is called so."""
        return int(float(end)) if repr(end) not in known and re.fullmatch(r"\d{1,9}(\.0)?", str(end)) else end

    links = [link | {end: plain(link[end]) for end in ("source", "target")} for link in links]
    ends = [link[end] for link in links for end in ("source", "target")]
    are_positions = all(isinstance(end, int) and 0 <= end < len(ids) for end in ends)
    are_ids = all(repr(end) in known for end in ends)
    if not are_positions or (are_ids and not may_be_positions):
        return links
    if are_ids and any(ids[end] != end for end in ends):
        raise TopologyError(
            "its links can mean the ids of nodes, as in networkx 2, or their positions, as in networkx 1 and d3: use names "
            'as ids, or call the list "edges" if it has ids'
        )
    return [link | {end: ids[link[end]] for end in ("source", "target")} for link in links]
