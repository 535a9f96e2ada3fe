"""Graphs whose nodes are numbered: node k is site number k, wherever the file first mentions it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from p2pcodistill.core.topology.file_graph import FileGraph

_NUMBERED = re.compile(r"([^0-9]*)([0-9]+)")
_PREFIXES_OF_IDS = ("", "n")
"""Nodes with these only have numbers. GraphML writes `n0`."""


def numbered_sites(num_sites: int) -> tuple[str, ...]:
    """The names of sites that are only given by their number, as in `ring:8`."""
    return tuple(map(str, range(num_sites)))


def _numbers(nodes: Sequence[str]) -> tuple[str, dict[str, int]] | None:
    """The common prefix of names such as `3` or `site3`, and the number of each; None for other names."""
    found = [match for node in nodes if (match := _NUMBERED.fullmatch(node))]
    if len(found) < len(nodes) or len({match[1] for match in found}) != 1:
        return None
    return found[0][1], {match[0]: int(match[2]) for match in found}


def are_numbered(nodes: Sequence[str]) -> bool:
    """Whether these names only differ in a number at their end."""
    return _numbers(nodes) is not None


def in_order_of_numbers(nodes: Sequence[str]) -> tuple[str, ...]:
    """`nodes` in the order of their numbers if they `are_numbered`, and otherwise as they are."""
    found = _numbers(nodes)
    return tuple(nodes if found is None else sorted(nodes, key=found[1].__getitem__))


def on_members(
    graph: FileGraph, members: Sequence[str], *, all_nodes: Sequence[str], source: str
) -> FileGraph:
    """`graph` with the `members` in the places of its nodes, if it names no member, and `all_nodes` are as many and counted
    from 0 or 1. These are those of all such files of a schedule, which may each leave some out. Any other graph is returned
    as it is."""
    prefix, numbers = _numbers(all_nodes) or (None, {})
    if prefix not in _PREFIXES_OF_IDS or not {*members}.isdisjoint(graph.nodes):
        return graph
    if sorted(numbers.values()) not in ([*range(len(members))], [*range(1, len(members) + 1)]):
        return graph
    names = dict(zip(in_order_of_numbers(all_nodes), members, strict=True))
    first = ", ".join(f"{node} is {name}" for node, name in [*names.items()][:3]) + ", ..." * (len(names) > 3)
    clause = f"its numbered nodes are the sites in their order ({first})"
    return replace(
        graph,
        nodes=tuple(members),
        edges=tuple((names[teacher], names[student], weight) for teacher, student, weight in graph.edges),
        links={(names[teacher], names[student]): link for (teacher, student), link in graph.links.items()},
        diagonal=graph.diagonal and {names[node]: weight for node, weight in graph.diagonal.items()},
        notes=("; ".join([*graph.notes, clause]) if graph.notes else f"{source}: {clause}",),
    )
