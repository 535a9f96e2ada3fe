"""Chooses the site names of a graph's nodes: their labels if all of these can be names, and otherwise their ids."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Hashable, Sequence

from p2pcodistill.core.identity import is_site_name
from p2pcodistill.core.topology.listed import ListedGraph
from p2pcodistill.errors import TopologyError

_NUMBERED = re.compile(r"(?:n|v|node)?[-_ ]?\d+")
_LABELS = ("label", "name")
_SAVED_INTEGER = re.compile(r"\d\.\d+e\+0\d")  # as numpy.savetxt writes it
_MAX_NAME_CHARACTERS = 63


def site_names(graph: ListedGraph, members: Collection[str]) -> tuple[list[str], str | None]:
    """A name for each node, and a clause that says why these are not the names that the graph has, if they are not.

    Ids that are names themselves, and not mere numbers, come before labels. Whichever of them are the `members` come first
    of all. Raises TopologyError.
    """
    ids = [str(node) for node in graph.nodes]
    labels = {key: _labels(graph, key) for key in _LABELS}
    given = [names for names in labels.values() if any(names)]
    first = [labels["label"]] if graph.prefers_labels and any(labels["label"]) else []
    # Labels that only repeat the ids in another order would silently give each site the place of another.
    others = [names for names in given if set(names) != set(ids)]
    are_numbered = all(map(_NUMBERED.fullmatch, ids))
    preferred = [*first, *others] if are_numbered else first
    usable = [names for names in (*preferred, ids, *others) if _obstacle(names) is None]
    if not usable:
        return _made_from_ids(graph)
    names = next((names for names in usable if set(names) == set(members)), usable[0])
    if preferred and names is ids and usable[0] is ids:
        return ids, f"the sites are named by the nodes' ids ({_first_of(ids)}), as {_obstacle(preferred[0])}"
    return names, None


def _labels(graph: ListedGraph, key: str) -> list[str]:
    """Empty for a node without one."""
    return ["" if has.get(key) is None else str(has[key]).strip() for has in graph.nodes.values()]


def _obstacle(labels: Sequence[str]) -> str | None:
    """Why `labels` cannot be the names of sites; None if they can."""
    for label, count in Counter(labels).items():
        if not label:
            return "not all nodes have a label"
        if not is_site_name(label):
            return f"the label {label[:40]!r} is not a valid site name"
        if count > 1:
            return f"{count} nodes have the label {label!r}"
    return None


def _made_from_ids(graph: ListedGraph) -> tuple[list[str], str]:
    """The nearest valid name for each id, or else the nodes' positions."""
    names = [_nearest_name(node) for node in graph.nodes]
    changed = [(node, name) for node, name in zip(graph.nodes, names, strict=True) if str(node) != name]
    if _obstacle(names) is None:
        node, name = changed[0]
        more = f", and {len(changed) - 1:,} more likewise" if len(changed) > 1 else ""
        return names, f"renamed {str(node)[:40]!r} to {name} to make it a valid site name{more}"
    first: dict[str, Hashable] = {}
    for node, name in zip(graph.nodes, names, strict=True):
        if not graph.lists_nodes and name and (other := first.setdefault(name, node)) != node:
            raise TopologyError(
                f"it has both {str(other)[:40]!r} and {str(node)[:40]!r}, which would be the site {name}: spell each "
                "site in one way, with ASCII letters and digits"
            )
    names = [str(position) for position in range(len(names))]
    return names, (
        f"the sites are numbered in the order of the nodes ({_first_of(names)}), as their ids, such as "
        f"{str(changed[0][0] if changed else next(iter(graph.nodes)))[:40]!r}, give no distinct valid site names"
    )


def _nearest_name(node: Hashable) -> str:
    """`Sao-Paulo` for `São Paulo`, and `0-1` for `(0, 1)`. Empty if nothing is left."""
    text = " ".join(map(str, node)) if isinstance(node, tuple) else str(node)
    if is_site_name(text):
        return text
    if _SAVED_INTEGER.fullmatch(text) and float(text).is_integer():
        return str(int(float(text)))
    if type(node).__repr__ is object.__repr__ and type(node).__str__ is object.__str__:
        return ""  # its text is an address in memory
    letters = "".join(each for each in unicodedata.normalize("NFKD", text) if not unicodedata.combining(each))
    return "-".join(re.findall(r"[A-Za-z0-9][A-Za-z0-9_.]*", letters))[:_MAX_NAME_CHARACTERS]


def _first_of(names: Sequence[str]) -> str:
    return ", ".join(names[:3]) + ", ..." * (len(names) > 3)
