"""Reads the networks of SNDlib, in its native format and in XML.

Only nodes and links are read. A network file does not say whether its links are directed, so they go both ways.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import IO, Any
from xml.etree import ElementTree

from p2pcodistill.core.topology.listed import ListedGraph, require_listed, require_within_limits
from p2pcodistill.errors import TopologyError

_NATIVE = re.compile(r"\s*\?SNDlib|(?:\s*+#.*+)*+\s*+(?:META|NODES)\s*\(")
_SECTION = re.compile(r"([A-Z_]+)\s*\(\s*(\))?")
_NODE = re.compile(r"([^\s()]++)\s*+(?:\(.*)?")
_LINK = re.compile(r"[^\s()]++\s*+\(\s*+([^\s()]++)\s++([^\s()]++)\s*+\).*")


def is_native(text: str) -> bool:
    """Whether `text` begins like a file in SNDlib's native format."""
    return _NATIVE.match(text) is not None


def parse_native(text: str) -> ListedGraph:
    """Parse the sections NODES and LINKS. Raises TopologyError."""
    entries: dict[str, list[Any]] = {"NODES": [], "LINKS": []}
    section, closed = None, set()
    for number, full_line in enumerate(text.splitlines(), 1):
        line = full_line.partition("#")[0].strip()
        if section is None:
            if (opened := _SECTION.fullmatch(line)) and not opened[2]:
                section = opened[1]
        elif line == ")":
            closed.add(section)
            section = None
            if closed >= entries.keys():
                break
        elif line and section in entries:
            found = (_NODE if section == "NODES" else _LINK).fullmatch(line)
            if found is None:
                example = "Berlin ( 13.4 52.5 )" if section == "NODES" else "L1 ( Berlin Hamburg )"
                raise TopologyError(f"line {number} ({line[:60]!r}) does not begin like {example!r}")
            entries[section].append(found.groups())
    if section in entries:
        raise TopologyError(f"it ends within the section {section}: copy it again")
    return _network([node for (node,) in entries["NODES"]], entries["LINKS"])


def parse_xml(file: IO[Any]) -> ListedGraph:
    """Parse the network's structure, and not the demands and paths after it, which can be a thousand times as long.

    Raises TopologyError, or the error of the XML parser.
    """
    for _, element in ElementTree.iterparse(file):
        if element.tag.rpartition("}")[2] == "networkStructure":
            return _network(
                [node.get("id", "") for node in element.iterfind("{*}nodes/{*}node")],
                [
                    (link.findtext("{*}source", "").strip(), link.findtext("{*}target", "").strip())
                    for link in element.iterfind("{*}links/{*}link")
                ],
            )
    raise TopologyError("it is neither GraphML nor a network of SNDlib, which has a <networkStructure>")


def _network(nodes: list[str], links: Iterable[tuple[str, str]]) -> ListedGraph:
    require_within_limits(len(nodes))
    listed = ListedGraph({node: {} for node in nodes}, [(a, b, {}) for a, b in links], is_directed=False)
    if not nodes or not listed.links:
        raise TopologyError(
            "it lacks nodes or links, as SNDlib's models, solutions and demand matrices do: give the file of the network"
        )
    require_listed((end for link in listed.links for end in link[:2]), nodes)
    return listed
