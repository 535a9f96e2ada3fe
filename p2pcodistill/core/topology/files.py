"""Reads graph files. The suffix selects the reader, and the content does where formats share a suffix."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Collection
from pathlib import Path

from p2pcodistill.core.files.encoding import declared_encoding, decode
from p2pcodistill.core.topology import sndlib
from p2pcodistill.core.topology.edge_lists import parse_edge_list, rows_of
from p2pcodistill.core.topology.file_graph import FileGraph, from_listed
from p2pcodistill.core.topology.listed import ListedGraph, TooLargeError, require_within_limits
from p2pcodistill.core.topology.matrix_files import matrix_in_json, matrix_in_table, parse_npy
from p2pcodistill.core.words import printable
from p2pcodistill.errors import TopologyError

FILE_SUFFIXES = (".edgelist", ".edges", ".csv", ".tsv", ".txt", ".graphml", ".gml", ".json", ".xml", ".npy")
MAX_TOPOLOGY_FILE_BYTES = 32 << 20
"""Enough for a matrix of 1,000 sites as `numpy.savetxt` writes it."""
_GML_NODE = re.compile(r"\bnode\s*\[")
_XML_NODE = re.compile(rb"<node\s")


def is_graph_file(spec: str) -> bool:
    """Whether a topology's name is that of a graph file."""
    return spec.lower().endswith(FILE_SUFFIXES)


def read_graph_file(path: Path, members: Collection[str] = ()) -> FileGraph:
    """Read the graph in the file `path`. Raises TopologyError, which names the file.

    If the nodes have both ids and labels, those that are the names of `members` name the sites.
    """
    kind = path.name.rpartition(".")[2].lower()
    content: bytes | str = (data := _read_bytes(path))
    # Without a byte-order mark, XML declares its encoding itself.
    if kind != "npy" and (kind not in ("graphml", "xml") or declared_encoding(data)[0]):
        content = decode(data, path, error=TopologyError)
    try:
        graph = _parse_text(content, kind) if isinstance(content, str) else _parse_bytes(content, kind)
    except TooLargeError as error:
        raise TopologyError(f"{path} {error}") from None
    except Exception as error:  # networkx and numpy pass on the errors of their parsers
        reason = printable(str(error).partition("\n")[0], max_characters=400)
        raise TopologyError(f"{path} is not a valid {kind} file: {reason}") from None
    return from_listed(graph, members, source=str(path))


def _read_bytes(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_TOPOLOGY_FILE_BYTES + 1)
    except FileNotFoundError, ValueError:
        raise TopologyError(f"no topology file {path}") from None
    except OSError as error:
        raise TopologyError(f"cannot read the topology file {path}: {error.strerror}") from None
    if len(data) > MAX_TOPOLOGY_FILE_BYTES:
        raise TopologyError(
            f"{path} is larger than {MAX_TOPOLOGY_FILE_BYTES >> 20} MiB, which is the limit of a topology file: save "
            "a large graph as an edge list"
        )
    if not data.strip():
        raise TopologyError(f"{path} is empty: list the edges in it")
    return data


def _parse_bytes(data: bytes, kind: str) -> ListedGraph:
    if kind == "npy":
        return parse_npy(data)
    require_within_limits(len(_XML_NODE.findall(data)))  # before parsing, which takes seconds
    if kind == "xml" and b"<graphml" not in data:
        return sndlib.parse_xml(io.BytesIO(data))
    from p2pcodistill.core.topology.graph_formats import parse_graphml

    return parse_graphml(data)


def _parse_text(text: str, kind: str) -> ListedGraph:
    if kind in ("edgelist", "edges"):
        return parse_edge_list(rows_of(text), may_be_undirected=kind == "edges")
    if kind in ("csv", "tsv", "txt"):
        if sndlib.is_native(text):
            return sndlib.parse_native(text)
        rows = rows_of(text)
        return matrix_in_table(rows) or parse_edge_list(rows)
    if kind == "xml" and "<graphml" not in text:
        return sndlib.parse_xml(io.StringIO(text))
    # Imported here, so that other nodes start without the cost of networkx.
    from p2pcodistill.core.topology import graph_formats

    if kind == "json":
        document = json.loads(text)
        return matrix_in_json(document) or graph_formats.parse_node_link(document)
    if kind == "gml":
        require_within_limits(len(_GML_NODE.findall(text)))
        return graph_formats.parse_gml(text)
    return graph_formats.parse_graphml(text)
