"""Reads adjacency and mixing matrices from CSV, JSON and `.npy`.

In an adjacency matrix, row i teaches column j, as in networkx. A mixing matrix W, whose rows or columns sum to 1, stands for
x <- W x, so there row i learns from column j. The diagonal holds self-loops.
"""

from __future__ import annotations

import csv
import io
import itertools
import math
import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

from p2pcodistill.core.topology.edge_lists import SEPARATORS, Row, names_columns, split_line
from p2pcodistill.core.topology.listed import Link, ListedGraph, parse_number, require_within_limits
from p2pcodistill.core.words import counted
from p2pcodistill.errors import TopologyError

type _Entry = tuple[int, int, float]
"""Row, column and a value other than 0."""

_MAX_EDGE_COLUMNS = 3
_ROUNDING_ERROR = 1e-12
"""Entries below this share of the largest are what arithmetic leaves of a 0."""
_SUM_TOLERANCE = 0.025
"""Weights are often written with two digits, such as six times 0.17."""
_WORDS = {"": 0.0, "false": 0.0, "true": 1.0}
_INTEGER = re.compile(r"\d+(?:\.0+(?:e\+00)?)?")
_NAME_KEYS = ("nodes", "names", "labels", "sites", "columns")


def parse_npy(data: bytes) -> ListedGraph:
    """Parse what `numpy.save` writes. Raises TopologyError, or ValueError if it is damaged."""
    import numpy as np  # late: a node needs it for nothing else

    file = io.BytesIO(data)
    is_first_version = np.lib.format.read_magic(file) == (1, 0)
    read = np.lib.format.read_array_header_1_0 if is_first_version else np.lib.format.read_array_header_2_0
    shape, _, dtype = read(file)
    if dtype.kind not in "biuf":
        held = "pickled objects, which are never loaded" if dtype.hasobject else dtype.name
        raise TopologyError(f"it holds {held}: save a dense array of real numbers")
    if len(shape) != 2 or shape[0] != shape[1]:
        advice = ", and list the files of a schedule as files:A,B" if len(shape) == 3 else ""
        raise TopologyError(f"its array has the shape {shape}: save one square matrix{advice}")
    require_within_limits(shape[0])
    matrix = np.load(io.BytesIO(data), allow_pickle=False)
    require_within_limits(len(matrix), int(np.count_nonzero(matrix)))
    rows, columns = matrix.nonzero()
    values = matrix[rows, columns].astype(float)
    return _graph(range(len(matrix)), [*zip(rows.tolist(), columns.tolist(), values.tolist(), strict=True)])


def matrix_in_json(document: Any) -> ListedGraph | None:
    """The matrix in a JSON document, or None if it has none. Raises TopologyError.

    It is a list of rows, alone or in an object that may also name the nodes; or an object of columns, as pandas writes it.
    """
    if _is_rows(document):
        return _from_cells(range(len(document)), document)
    if not isinstance(document, dict) or not document or document.keys() & {"links", "edges"}:
        return None
    if all(isinstance(column, dict) and column.keys() == document.keys() for column in document.values()):
        return _from_cells([*document], [[column[row] for column in document.values()] for row in document])
    keys = [key for key, value in document.items() if key not in (*_NAME_KEYS, "index") and _is_rows(value)]
    if len(keys) > 1 and "matrix" not in keys:
        raise TopologyError(
            f'{keys[0][:40]!r} and {keys[1][:40]!r} could both be its matrix: call one "matrix"'
        )
    if not keys:
        return None
    rows = document["matrix" if "matrix" in keys else keys[0]]
    nodes = next((document[key] for key in _NAME_KEYS if isinstance(document.get(key), list | dict)), None)
    if nodes is None:
        return _from_cells(range(len(rows)), rows)
    names = [
        str(node.get("id", node.get("name", position)) if isinstance(node, dict) else node)
        for position, node in enumerate(nodes)
    ]
    if isinstance(document.get("index"), list):
        rows = _in_order_of(names, [*map(str, document["index"])], rows)
    return _from_cells(names, rows)


def matrix_in_table(lines: Sequence[Row]) -> ListedGraph | None:
    """The matrix in the lines of a CSV file, or None if they are rather an edge list. Raises TopologyError.

    The first row, the first column or both may name the nodes.
    """
    if len(lines) < 2:
        return None
    last = lines[-1][1]
    separator = next((each for each in SEPARATORS if each in last.strip(" ")), " ")
    if "{" in last or not any(map(_is_number, _cells(last, separator)[1:])):
        return None
    width = len(_cells(last, separator))
    # Sites may be called like the columns of an edge list. Then the last of them also names the last row.
    if _cells(last, separator)[0] != _cells(lines[0][1], separator)[-1] and any(
        names_columns(line) for _, line in lines[:3]
    ):
        return None
    if width <= _MAX_EDGE_COLUMNS and not width - 1 <= len(lines) <= width + 1:
        return None
    require_within_limits(min(width, len(lines)) - 1)
    table = [_cells(line, separator) for _, line in lines]
    while all(len(row) > 1 and not row[-1] for row in table):
        table = [row[:-1] for row in table]
    if width <= _MAX_EDGE_COLUMNS and len(table[0]) == 1:  # a count
        return None
    try:
        names, rows = _names_and_rows(table)
        if len(table[-1]) <= _MAX_EDGE_COLUMNS and table[0][0] and _are_edges(table, rows):
            return None
        return _from_cells(names, rows)
    except TopologyError:
        if len(table[-1]) <= _MAX_EDGE_COLUMNS and not any(
            _is_fraction(cell) for row in table for cell in row[:2]
        ):
            return None
        raise


def _cells(line: str, separator: str) -> list[str]:
    if '"' not in line:
        return line.split(separator.strip(" ") or None)
    if separator == " ":
        return split_line(line, separator)
    return next(csv.reader([line], delimiter=separator, skipinitialspace=True))


def _names_and_rows(table: list[list[str]]) -> tuple[Sequence[Any], list[list[str]]]:
    """The names of the nodes, and the rows of numbers."""
    header, width = [cell.strip() for cell in table[0]], len(table[-1])
    index = [row[0].strip() for row in table]
    # The first cell can also be an entry: an empty one for 0, or a faulty one.
    are_named = width > 2 and (
        not any(map(_is_number, header[1:]))
        or (_are_names(header[1:]) and _are_names(index[1:]))
        or (set(header[1:]) == set(index[1:]) and len(set(header)) == width)
    )
    has_corner = (
        len(header) == width == len(table) and are_named and not (header[0] and _is_number(header[0]))
    )
    if has_corner or len(header) + 1 == width == len(table):  # R leaves out the corner
        names = header[has_corner:]
        return names, _in_order_of(names, index[1:], [row[1:] for row in table[1:]])
    if len(table) == width + 1 and _are_names(header):
        return header, table[1:]
    if len(table) == width - 1 and _are_names(index):
        return index, [row[1:] for row in table]
    return range(len(table)), table


def _are_names(cells: list[str]) -> bool:
    """Numbers only are if they count the nodes: otherwise, they are entries of a matrix that is not square."""
    counts = [[str(number + start) for number in range(len(cells))] for start in (0, 1)]
    return cells in counts or not any(map(_is_number, cells))


def _in_order_of[Cells](columns: list[str], index: list[str], rows: list[Cells]) -> list[Cells]:
    """`rows`, whose names are `index`, in the order of the `columns`. Rows that are only counted stay as they are."""
    for spelt in (str, str.lower):
        by_name = dict(zip(map(spelt, index), rows, strict=False))
        if by_name.keys() == set(map(spelt, columns)) and len(by_name) == len(rows):
            return [by_name[spelt(name)] for name in columns]
    if any(index == [str(number + start) for number in range(len(index))] for start in (0, 1)):
        return rows
    odd = min(
        set(index) ^ set(columns) or {name for name, count in Counter(index).items() if count > 1}, default=""
    )
    raise TopologyError(
        f"its rows and columns name different nodes, such as {odd[:40]!r}: name each once in both"
    )


def _are_edges(table: list[list[str]], rows: list[list[str]]) -> bool:
    """Whether a table of two or three columns is an edge list, although it has the shape of a matrix.

    A matrix has a diagonal of zeros, or fractions where an edge list has nodes, or would be a list with self-loops.
    """
    are_pairs = all(len(row) == 2 and _is_number(row[0]) for row in table)
    if not are_pairs and all(_value(row[index]) == 0 for index, row in enumerate(rows) if index < len(row)):
        return False
    return not any(
        _is_fraction(row[0]) or _is_fraction(row[1]) or row[0] == row[1] for row in table if row[1:]
    )


def _is_fraction(cell: str) -> bool:
    return bool(_value(cell)) and not _INTEGER.fullmatch(cell.strip())


def _is_number(cell: str) -> bool:
    return _value(cell) is not None


def _value(cell: Any) -> float | None:
    """None if it is not a number. An empty cell is 0."""
    try:
        if not isinstance(cell, str):
            return 0.0 if cell is None else float(cell)
        text = cell.strip().lower()
        return _WORDS[text] if text in _WORDS else parse_number(text)
    except TypeError, ValueError, OverflowError:
        return None


def _is_rows(value: Any) -> bool:
    return (
        isinstance(value, list)
        and bool(value)
        and all(
            isinstance(row, list) and not any(isinstance(cell, dict | list) for cell in row[:1])
            for row in value
        )
    )


def _from_cells(names: Sequence[Any], rows: Sequence[Sequence[Any]]) -> ListedGraph:
    if len(names) != len(rows):
        raise TopologyError(
            f"it names {counted(len(names), 'node')}, but its matrix has {counted(len(rows), 'row')}"
        )
    entries: list[_Entry] = []
    for row, cells in enumerate(rows):
        if len(cells) != len(rows):
            raise TopologyError(
                f"its matrix has {counted(len(rows), 'row')}, but row {row + 1} has {counted(len(cells), 'column')}: "
                "give a square matrix without titles or totals, or an edge list with the columns source and target"
            )
        try:
            spellings = set(cells)  # most cells are equal, so each is parsed once
        except TypeError:
            raise TopologyError(f"row {row + 1} of its matrix has lists or objects: give numbers") from None
        values = {cell: value for cell in spellings if (value := _value(cell)) != 0}
        for column in itertools.compress(itertools.count(), map(values.__contains__, cells)):
            if (value := values[cells[column]]) is None:
                raise TopologyError(f"{_place(row, column)} is not a number: {str(cells[column])[:40]!r}")
            entries.append((row, column, value))
        require_within_limits(len(rows), len(entries))
    return _graph(names, entries)


def _place(row: int, column: int) -> str:
    return f"the entry in row {row + 1} and column {column + 1} of its matrix"


def _graph(names: Sequence[Any], entries: list[_Entry]) -> ListedGraph:
    for name, count in Counter(names).items():
        if count > 1:
            raise TopologyError(f"{count} of its nodes are called {name[:40]!r}: give each its own name")
    noise = _ROUNDING_ERROR * max((value for _, _, value in entries if value < math.inf), default=0)
    weights = {(row, column): value for row, column, value in entries if not abs(value) < noise}
    for (row, column), value in weights.items():
        if row != column and not 0 < value < math.inf:
            raise TopologyError(
                f"{_place(row, column)} is {value:g}: write 0 for no edge, and a positive weight for an edge"
            )
    notes = []
    if len(weights) < len(entries):
        notes.append(f"read {counted(len(entries) - len(weights), 'rounding error')} below {noise:.0e} as 0")
    is_mixing = _is_stochastic(len(names), weights)
    if not all(
        math.isclose(value, weights.get((b, a), 0), rel_tol=1e-6) for (a, b), value in weights.items()
    ):
        notes.append(
            "read as a mixing matrix, in which row i learns from column j"
            if is_mixing
            else "read as a directed adjacency matrix, in which row i teaches column j"
        )
    attributes = {value: {"weight": value} for value in set(weights.values())}  # shared, as few are distinct
    links: list[Link] = [
        (names[b], names[a], attributes[value]) if is_mixing else (names[a], names[b], attributes[value])
        for (a, b), value in weights.items()
    ]
    return ListedGraph({name: {} for name in names}, links, notes=tuple(notes), is_mixing_matrix=is_mixing)


def _is_stochastic(size: int, weights: dict[tuple[int, int], float]) -> bool:
    """Whether all rows or all columns sum to 1. Zeros and ones, as in a one-way ring, do not count."""
    of_rows, of_columns = [0.0] * size, [0.0] * size
    for (row, column), value in weights.items():
        of_rows[row] += value
        of_columns[column] += value
    return any(value != 1 for value in weights.values()) and any(
        all(abs(total - 1) <= _SUM_TOLERANCE for total in sums) for sums in (of_rows, of_columns)
    )
