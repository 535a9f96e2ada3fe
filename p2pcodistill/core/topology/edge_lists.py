"""Reads edge lists, as people, spreadsheets and programs write them.

A line has a teacher, a student and perhaps a weight, separated by spaces, tabs, commas or semicolons; or, instead of the
weight, a table of attributes as networkx writes it: `a b {'weight': 2.0}`. The list may begin with the numbers of nodes and
edges, and with the names of the columns. What follows `#` is a comment, and so is a line that begins with `%`.
"""

from __future__ import annotations

import ast
import csv
import itertools
import re
import unicodedata
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from p2pcodistill.core.topology.header_detection import is_count, read_first_line
from p2pcodistill.core.topology.listed import Link, ListedGraph, parse_number, require_within_limits
from p2pcodistill.core.words import counted
from p2pcodistill.errors import TopologyError

type Row = tuple[int, str]
"""A line that is not empty, after its number."""

SEPARATORS = "\t;, "
_OF_NODE = r"[ _]?(?:node|site)?[ _]?(?:id)?"
_SOURCE = re.compile(rf"(?:source|from|src|origin|teacher|sender){_OF_NODE}")
_TARGET = re.compile(rf"(?:target|to|dst|dest|destination|student|receiver){_OF_NODE}")
_NEVER_SITES = frozenset({"source", "from", "target", "to"})
_ATTRIBUTE = re.compile(r"w|weights?|(?:bandwidth|latency|loss|cost|distance|capacity)(?:[ _(].*)?")
_PLAIN_EDGE = re.compile(r"([\w.-]++)[ \t,;]([\w.-]++)(?: \{\})?")
_TUPLES = re.compile(r"(\([^()]*+\))[ \t,;]++(\([^()]*+\))[ \t,;]*+(.*)")
_NUMPY_SCALAR = re.compile(r"\b(?:np|numpy)\.\w++(?:\(([^()]*+)\)|(?<=\.True_)|(?<=\.False_))")
_CELL_WITH_COMMA = re.compile(r'[\t"]\d+,\d+(?=[\t"]|$)')
_GROUPED = re.compile(r'[\t;,"] *([1-9]\d{0,2}\.\d{3})(?= *(?:[\t;,"]|$))')
# What a spreadsheet writes into a cell that it could not compute, such as #DIV/0!, is no comment.
_COMMENT = re.compile(r"^\s*#.*|#(?!(?:[A-Z/0]+[!?]|N/A)(?:[\t;,]|$)).*")
_NO_EDGE = re.compile(r'[\s;,"]*|sep=.|\s*%.*')
"""An empty row of a spreadsheet, the line in which Excel names the separator, or a comment."""


class _Header(NamedTuple):
    columns: list[str]
    separator: str
    source: str
    target: str


def rows_of(text: str) -> list[Row]:
    """The lines of a table, without comments and empty rows."""
    text = unicodedata.normalize("NFC", text)  # an accent can be written in two ways that look the same
    lines = (_COMMENT.sub("", line) if "#" in line else line for line in text.splitlines())
    return [(number, line) for number, line in enumerate(lines, 1) if not _NO_EDGE.fullmatch(line)]


def parse_edge_list(rows: Sequence[Row], *, may_be_undirected: bool = False) -> ListedGraph:
    """The directed graph in `rows`. Raises TopologyError, which names the line that cannot be read.

    If the list `may_be_undirected` and begins with the number of its nodes, each edge goes both ways, as in decentralizepy.
    """
    require_within_limits(0, len(rows) - 3)
    counts = [*itertools.takewhile(lambda row: is_count(row[1].strip(SEPARATORS)), rows[:2])]
    if not counts and len(rows) > 2 and names_columns(rows[1][1]) and _only_counts(rows[0][1]):
        counts = [rows[0]]
    links, notes = _links(rows[len(counts) :], may_have_counts=not counts)
    nodes = [*dict.fromkeys(end for link in links for end in link[:2])]
    notes += _lookalikes(nodes)
    if counts:
        nodes += _without_edges(counts, nodes, len(links), may_count_edges=not may_be_undirected)
    if len(counts) == 1 and may_be_undirected:
        listed = {link[:2] for link in links}
        if back := [(b, a, attributes) for a, b, attributes in links if (b, a) not in listed]:
            links += back
            notes.append(f"added the way back to {counted(len(back), 'edge')}, as decentralizepy does")
    return ListedGraph({node: {} for node in nodes}, links, notes=tuple(notes), lists_nodes=False)


def names_columns(line: str) -> bool:
    """Whether `line` has the words of an edge list's header."""
    return _header(line) is not None


def split_line(line: str, separator: str) -> list[str]:
    """The fields of `line`, without empty ones at the end."""
    line = " ".join(line.split()) if separator == " " else line
    cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    fields = [cell.strip().strip("'") for cell in cells]
    while fields and not fields[-1]:
        fields.pop()
    return fields


def _lookalikes(nodes: list[str]) -> list[str]:
    """A clause on two names that only differ in case or in a final point. In an edge list, a typo makes a new site."""
    first: dict[str, str] = {}
    for node in nodes:
        if (other := first.setdefault(node.lower().rstrip("."), node)) != node:
            return [f"{other[:40]!r} and {node[:40]!r} are two sites: spell them alike if they are one"]
    return []


def _only_counts(line: str) -> bool:
    return all(map(is_count, re.split(f"[{SEPARATORS}]+", line.strip(SEPARATORS))))


def _where(row: Row) -> str:
    return f"line {row[0]} ({row[1].strip()[:60]!r})"


def _links(rows: Sequence[Row], *, may_have_counts: bool) -> tuple[list[Link], list[str]]:
    """The links in `rows`, of which the first may be a header, and a clause on that one if it could be read otherwise."""
    if not rows:
        return [], []
    first, header = rows[0], _header(rows[0][1])
    if header and len(rows) > 1:
        names = {header.source, header.target}
        # Sites may be called teacher and student. Then other lines have these words, too.
        is_repeated = any(
            not names.isdisjoint(re.split(r"""[\s;,"']""", line.lower())) for _, line in rows[1:]
        )
        if not is_repeated or names <= _NEVER_SITES or _ATTRIBUTE.fullmatch(header.columns[-1]):
            clause = f"read {_where(first)} as the names of the columns, although a site is called like one"
            return _parsed(rows[1:], lambda line: _links_of_row(line, header)), [clause] * is_repeated
    links = _parsed(rows, lambda line: [_link(line)], may_have_header=True)
    below = [link[:2] for link in links[1:]]
    if header:
        is_clear = header.source == "teacher" and not below
        if is_clear or set(links[0][:2]) <= {end for ends in below for end in ends}:
            return links, []
        return links, [f"read {_where(first)} as an edge: remove it if it is a header"]
    if not below or "{" in first[1] or (_only_counts(first[1]) and not may_have_counts):
        return links, []
    is_header, note = read_first_line(_where(first), _fields(first[1]), below)
    return links[is_header:], [note] if note else []


def _parsed(
    rows: Sequence[Row], parse: Callable[[str], list[Link]], *, may_have_header: bool = False
) -> list[Link]:
    links: list[Link] = []
    sites: set[str] = set()
    has_decimal_commas = any(
        ";" in line or ("," in line and _CELL_WITH_COMMA.search(line)) for _, line in rows if "{" not in line
    )
    for number, line in rows:
        if has_decimal_commas and (grouped := _GROUPED.search(line)):
            raise TopologyError(
                f"line {number} has {grouped[1]}, where the point may separate thousands: write "
                f"{grouped[1].replace('.', '')} or {grouped[1]}0"
            )
        try:
            links += parse(line)
        except ValueError, TypeError, SyntaxError, RecursionError, csv.Error:
            problem = "is not a teacher, a student and perhaps a weight"
            if number != rows[0][0] and names_columns(line):
                problem = "names the columns, but is not the first line: remove what stands above it"
            elif number == rows[0][0] and may_have_header:
                problem += ": remove it if it is a title, or call the columns source and target"
            raise TopologyError(f"{_where((number, line))} {problem}") from None
        sites.update(links[-1][:2])
        require_within_limits(len(sites) - 2)  # the first line may yet turn out to be a header
    return links


def _without_edges(
    counts: list[Row], nodes: list[str], num_links: int, *, may_count_edges: bool
) -> list[str]:
    """The nodes that a list counts, but that have no edge. Raises TopologyError if the counts do not fit the list."""
    num_nodes, *others = (int(count) for _, line in counts for count in re.findall(r"\d+", line))
    if others and num_links not in (others[-1], 2 * others[-1], others[-1] / 2):
        raise TopologyError(
            f"{_where(counts[-1])} counts {counted(others[-1], 'edge')}, but {num_links:,} follow: correct or remove it"
        )
    if num_nodes == len(nodes) or (may_count_edges and not others and num_nodes == num_links):
        return []
    require_within_limits(num_nodes)
    for start in (0, 1):
        numbered = dict.fromkeys(map(str, range(start, start + num_nodes)))
        if numbered.keys() >= (listed := set(nodes)):
            return [node for node in numbered if node not in listed]
    raise TopologyError(
        f"{_where(counts[0])} counts {counted(num_nodes, 'node')}, but the edges have {len(nodes):,}: correct or remove it"
    )


def _header(line: str) -> _Header | None:
    """The columns that `line` names, if it has the usual words for the two ends, or for an attribute after them."""
    for separator in SEPARATORS:
        names = split_line(line.lower()[: csv.field_size_limit()], separator)
        ranked = sorted(names, key=lambda name: name not in _NEVER_SITES)
        source, target = (next(filter(end.fullmatch, ranked), None) for end in (_SOURCE, _TARGET))
        if source and target:
            return _Header(names, separator, source, target)
        if len(names) > 2 and names[0] != names[1] and all(names) and _ATTRIBUTE.fullmatch(names[2]):
            is_end_missing = any(name != "w" and _ATTRIBUTE.fullmatch(name) for name in names[:2])
            if is_end_missing or any(map(is_count, names[:2])) or (names[2] == "w" and len(names) > 3):
                return None
            columns = ["weight" if name in ("w", "weights") else name for name in names[2:]]
            return _Header([*names[:2], *columns], separator, *names[:2])
    return None


def _links_of_row(line: str, header: _Header) -> list[Link]:
    """The link of a row below a header, or two if it goes both ways."""
    listed, brace, _ = line.partition("{")
    if brace and len(split_line(listed, header.separator)) == 2 and header.columns[0] == header.source:
        return [_link(line)]
    fields = split_line(line, header.separator)
    table: dict[str, Any] = {
        name: value for name, value in zip(header.columns, fields, strict=False) if value
    }
    teacher, student = table.pop(header.source, None), table.pop(header.target, None)
    if not teacher or not student or len(fields) > len(header.columns):
        raise ValueError
    if "weight" in table:
        table["weight"] = parse_number(table["weight"])
    link = (teacher, student, table)
    goes_back = table.get("type", "").lower() == "undirected"  # as Gephi writes
    return [link, (student, teacher, table)] if goes_back else [link]


def _link(line: str) -> Link:
    """The link of a line in a list without a header, where each line may have its own separator."""
    if plain := _PLAIN_EDGE.fullmatch(line):
        return plain[1], plain[2], {}
    listed, brace, table = line.strip().partition("{")
    teacher, student, *rest = _fields(listed)
    if not teacher or not student or len(rest) > 1:
        raise ValueError
    attributes: dict[str, Any] = {"weight": parse_number(rest[0])} if rest else {}
    if brace:
        attributes |= ast.literal_eval(brace + _NUMPY_SCALAR.sub(lambda found: found[1] or "None", table))
    return teacher, student, attributes


def _fields(line: str) -> list[str]:
    """Split `line` so that neither of its names has a separator in it, or else at the first separator that it has."""
    line = line.strip()
    if tuples := _TUPLES.fullmatch(line):  # the nodes of networkx's grids
        return [*filter(None, tuples.groups())]
    splits = [fields for each in SEPARATORS if each in line and len(fields := split_line(line, each)) > 1]
    clean = (fields for fields in splits if not re.search(r"[\s;,]", fields[0] + fields[1]))
    return next(clean, splits[0] if splits else [])
