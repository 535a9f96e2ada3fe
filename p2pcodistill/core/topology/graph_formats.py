"""Reads GML, GraphML and node-link JSON with networkx, and finds the names of sites in what yEd, Gephi, igraph and d3 write.

Some of these number the nodes, and keep the names of sites in a label.
"""

from __future__ import annotations

import difflib
import io
import json
import re
from collections import Counter
from collections.abc import Collection
from typing import TYPE_CHECKING, Any
from xml.etree import ElementTree

import networkx

from p2pcodistill.core.identity import is_site_name
from p2pcodistill.errors import TopologyError

if TYPE_CHECKING:
    Graph = networkx.Graph[Any]

_NUMBERED = re.compile(r"(?:n|v|node)?[-_ ]?\d+")
_LABELS = ("label", "name")
# Gephi writes its name without quotes, which GML does not allow, and weights as `value`.
_GEPHI = re.compile(r"^\s*Creator\s+Gephi\s*$", re.MULTILINE)
# C and Python write 1e-05, which networkx would read as 1 and a key `e`. Strings and comments are passed over.
_WITHOUT_POINT = re.compile(r'"[^"]*"|#.*|(?<![\w.])(\d++)(?=[eE][+-]?\d)')


def parse_gml(text: str) -> Graph:
    """Parse GML. Nodes are called by their labels, if all have one, or by their ids."""
    is_from_gephi = _GEPHI.search(text) is not None
    text = _WITHOUT_POINT.sub(lambda found: f"{found[1]}.0" if found[1] else found[0], _GEPHI.sub("", text))
    graph = networkx.parse_gml(text, label="id")
    if is_from_gephi:
        for _, _, attributes in graph.edges(data=True):
            attributes.setdefault("weight", attributes.get("value", 1.0))
    labels = {node: str(has["label"]) for node, has in graph.nodes.items() if has.get("label") is not None}
    return _relabelled(graph, labels) if len(labels) == len(graph) else graph


def parse_graphml(content: bytes | str) -> Graph:
    """Parse GraphML. Raises TopologyError if an edge ends at a node that is not listed."""
    graph: Graph = (
        networkx.read_graphml(io.BytesIO(content))
        if isinstance(content, bytes)
        else networkx.parse_graphml(content)
    )
    _require_listed(
        graph, [node.get("id") for node in ElementTree.fromstring(content).iterfind(".//{*}node")]
    )
    return graph


def parse_node_link(text: str) -> Graph:
    """Parse node-link JSON. Raises TopologyError if it is another kind of JSON, or if its links are ambiguous."""
    table = json.loads(text)
    key = "links" if isinstance(table, dict) and "links" in table else "edges"
    if not isinstance(table, dict) or not all(isinstance(table.get(name), list) for name in ("nodes", key)):
        found = ", ".join(map(repr, table)) if isinstance(table, dict) else "a list"
        raise TopologyError(
            'a node-link file has the keys "nodes", [{"id": "berlin"}, ...], and "links", [{"source": "berlin", "target": '
            f'"tokyo"}}, ...]; this one has {found[:60]}'
        )
    for number, link in enumerate(table[key], 1):
        if not isinstance(link, dict) or None in (link.get("source"), link.get("target")):
            raise TopologyError(f'entry {number} of "{key}" lacks an end: give it a "source" and a "target"')
    nodes = [node if isinstance(node, dict) else {"id": node} for node in table["nodes"]]
    ids = [node.get("id", position) for position, node in enumerate(nodes)]
    links = _by_id(table[key], ids, may_be_positions=key == "links")
    # A multigraph, because others would merge edges that are listed twice. networkx 1 wrote the graph's own attributes as a
    # list, and none of them is used.
    document = table | {"nodes": nodes, key: links, "multigraph": True, "graph": {}}
    graph: Graph = networkx.node_link_graph(document, edges=key)
    _require_listed(graph, [*networkx.node_link_graph(document | {key: []}, edges=key)])
    return graph


def _require_listed(graph: Graph, ids: list[Any]) -> None:
    """networkx makes a new node of a misspelt end of an edge. A file that lists no nodes at all is a list of edges."""
    known = set(ids)
    if ids and (strangers := [node for node in graph if node not in known]):
        by_name = {str(each).lower(): each for each in ids}
        near = difflib.get_close_matches(str(strangers[0]).lower()[:100], by_name, n=1)
        advice = f"correct it to {by_name[near[0]]!r:.60}" if near else "correct it"
        raise TopologyError(
            f"an edge ends at {strangers[0]!r:.60}, which is the id of no node: {advice}, or add it to the nodes"
        )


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


def name_by_label(graph: Graph, members: Collection[str]) -> Graph:
    """`graph` with its nodes called by their labels, if their ids are only numbers, and not the names of `members`."""
    ids = [str(node) for node in graph]
    if set(ids) == set(members) or not all(map(_NUMBERED.fullmatch, ids)):
        return graph
    for key in _LABELS:
        labels = {
            node: str(has[key]).strip() for node, has in graph.nodes.items() if has.get(key) is not None
        }
        if len(labels) == len(graph) and all(map(is_site_name, labels.values())):
            return _relabelled(graph, labels)
    return graph


def _relabelled(graph: Graph, labels: dict[Any, str]) -> Graph:
    for label, count in Counter(labels.values()).items():
        if count > 1:
            raise TopologyError(f"{count} nodes are called {label!r}: give each its own label")
    return networkx.relabel_nodes(graph, labels)
