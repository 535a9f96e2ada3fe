"""Reads edge lists, as people and spreadsheets write them.

A line has a teacher, a student and perhaps a weight, separated by spaces, tabs, commas or semicolons; or, instead of the
weight, a table of attributes as networkx writes it: `a b {'weight': 2.0}`. The first line may name the columns. What follows
`#` is a comment.
"""

from __future__ import annotations

import ast
import csv
import re
from typing import Any, TypeAlias

from p2pcodistill.core.topology.named import MAX_SITES
from p2pcodistill.errors import TopologyError

ListedEdge: TypeAlias = tuple[str, str, dict[str, Any]]
"""(teacher, student, attributes)."""

_SEPARATORS = "\t;, "
_SOURCES = frozenset({"source", "from"})
_TARGETS = frozenset({"target", "to"})
_DECIMAL_COMMA = re.compile(r"(\d+),(\d{1,2}|\d{4,})")
_CELL_WITH_COMMA = re.compile(r'[\t"]\d+,\d+(?=[\t"]|$)')
_GROUPED = re.compile(r'[\t;,"] *([1-9]\d{0,2}\.\d{3})(?= *(?:[\t;,"]|$))')
# What a spreadsheet writes into a cell that it could not compute, such as #DIV/0!, is no comment.
_COMMENT = re.compile(r"^\s*#.*|#(?!(?:[A-Z/0]+[!?]|N/A)(?:[\t;,]|$)).*")
_NO_EDGE = re.compile(r'[\s;,"]*|sep=.')
"""An empty row of a spreadsheet, or the line in which Excel names the separator."""


def parse_edge_list(text: str) -> list[ListedEdge]:
    """The edges in `text`. Raises TopologyError, which names the line that cannot be read.

    It stops at the first edge with which there are more than `MAX_SITES` sites.
    """
    lines = [(number, _COMMENT.sub("", line)) for number, line in enumerate(text.splitlines(), 1)]
    rows = [(number, line) for number, line in lines if not _NO_EDGE.fullmatch(line)]
    header = _header(rows[0][1]) if len(rows) > 1 else None
    edges: list[ListedEdge] = []
    sites: set[str] = set()
    has_decimal_commas = any(
        ";" in line or _CELL_WITH_COMMA.search(line) for _, line in rows if "{" not in line
    )
    for number, line in rows[header is not None :]:
        if has_decimal_commas and (grouped := _GROUPED.search(line)):
            raise TopologyError(
                f"line {number} has {grouped[1]}, where the point may separate thousands: write "
                f"{grouped[1].replace('.', '')} or {grouped[1]}0"
            )
        try:
            edges += [_edge(line.strip())] if header is None else _edges_of_row(line, *header)
        except ValueError, TypeError, SyntaxError, RecursionError, csv.Error:
            raise TopologyError(
                f"line {number} ({line.strip()[:60]!r}) is not a teacher, a student and perhaps a weight"
            ) from None
        sites.update(edges[-1][:2])
        if len(sites) > MAX_SITES:
            break
    return edges


def parse_number(text: str) -> float:
    """Some countries write 1,5 for 1.5. Raises ValueError, also for 1,500, which may be either of two numbers."""
    decimal = _DECIMAL_COMMA.fullmatch(text)
    return float(f"{decimal[1]}.{decimal[2]}" if decimal else text)


def _fields(line: str, separator: str) -> list[str]:
    """Without empty ones at the end."""
    line = " ".join(line.split()) if separator == " " else line
    cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    fields = [cell.strip().strip("'") for cell in cells]
    while fields and not fields[-1]:
        fields.pop()
    return fields


def _header(line: str) -> tuple[list[str], str] | None:
    """The names of the columns and what separates them, if `line` has them."""
    for separator in _SEPARATORS:
        names = _fields(line.lower()[: csv.field_size_limit()], separator)
        if _SOURCES.intersection(names) and _TARGETS.intersection(names):
            return names, separator
    return None


def _edges_of_row(line: str, columns: list[str], separator: str) -> list[ListedEdge]:
    """The edge of a row below a header, or both if it goes both ways."""
    fields = _fields(line, separator)
    table: dict[str, Any] = {name: value for name, value in zip(columns, fields, strict=False) if value}
    teacher, student = (
        table.pop(next(name for name in columns if name in names), None) for names in (_SOURCES, _TARGETS)
    )
    if not teacher or not student or len(fields) > len(columns):
        raise ValueError
    if "weight" in table:
        table["weight"] = parse_number(table["weight"])
    edge = (teacher, student, table)
    goes_back = table.get("type", "").lower() == "undirected"  # as Gephi writes
    return [edge, (student, teacher, table)] if goes_back else [edge]


def _edge(line: str) -> ListedEdge:
    """The edge of a line in a list without a header, where each line may have its own separator."""
    listed, brace, table = line.partition("{")
    for separator in _SEPARATORS:
        fields = _fields(listed.strip(), separator)
        if len(fields) > 1 and not any(re.search(r"\s", field) for field in fields[:2]):
            break
    teacher, student, *rest = fields
    if not teacher or not student or len(rest) > 1:
        raise ValueError
    attributes: dict[str, Any] = {"weight": parse_number(rest[0])} if rest else {}
    if brace:
        attributes |= ast.literal_eval(brace + table)
    return teacher, student, attributes
