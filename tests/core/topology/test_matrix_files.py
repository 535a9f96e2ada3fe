"""Adjacency and mixing matrices as NumPy, pandas, R and spreadsheets save them."""

import json
import pickle

import numpy as np
import pytest

from p2pcodistill.core.topology.files import read_graph_file
from p2pcodistill.errors import TopologyError

DIRECTED = np.array([[0, 2, 0, 0], [0, 0, 1, 1], [0, 0, 0, 1], [1, 0, 0, 0]])
EDGES = {(0, 1, 2), (1, 2, 1), (1, 3, 1), (2, 3, 1), (3, 0, 1)}
ROWS = DIRECTED.tolist()
NAMES = ["ash", "elm", "oak", "yew"]


def table(rows, separator=","):
    return "".join(separator.join(map(str, row)) + "\n" for row in rows)


def indexed(names):
    return [[name, *row] for name, row in zip(names, ROWS, strict=True)]


def read(tmp_path, name, content):
    path = tmp_path / name
    if isinstance(content, str):
        path.write_text(content)
    elif path.suffix == ".npy":
        np.save(path, content)
    elif path.suffix == ".json":
        path.write_text(json.dumps(content))
    else:
        np.savetxt(path, content, delimiter="," if path.suffix == ".csv" else " ")
    return read_graph_file(path)


@pytest.mark.parametrize(
    ("name", "content", "nodes"),
    [
        ("g.npy", DIRECTED, "0123"),
        ("g.npy", np.asfortranarray(DIRECTED, dtype=">f2"), "0123"),
        ("g.csv", DIRECTED, "0123"),
        ("g.txt", DIRECTED, "0123"),
        ("g.tsv", table([[cell or "" for cell in row] for row in ROWS], "\t"), "0123"),
        ("g.csv", table([[f"{cell},0" for cell in row] for row in ROWS], ";"), "0123"),
        ("g.csv", table([[*row, ""] for row in ROWS]), "0123"),
        ("g.csv", table([range(4), *ROWS]), "0123"),
        ("g.csv", table([["", *range(4)], *indexed(range(4))]), "0123"),
        ("g.csv", table([NAMES, *ROWS]), NAMES),
        ("g.csv", table(indexed(NAMES)), NAMES),
        ("g.csv", table([NAMES, *indexed(NAMES)]), NAMES),
        ("g.csv", table([["", *NAMES], *indexed(range(1, 5))]), NAMES),
        ("g.csv", table([["site", *NAMES], *indexed(NAMES)[::-1]]), NAMES),
        ("g.csv", table([["", *NAMES], *indexed(map(str.upper, NAMES))]), NAMES),
        ("g.json", ROWS, "0123"),
        ("g.json", {"W": ROWS, "seed": 1}, "0123"),
        ("g.json", {"nodes": {name: {} for name in NAMES}, "matrix": ROWS}, NAMES),
        ("g.json", {"columns": NAMES, "index": NAMES[::-1], "data": ROWS[::-1]}, NAMES),
        ("g.json", {a: {b: ROWS[i][j] for i, b in enumerate(NAMES)} for j, a in enumerate(NAMES)}, NAMES),
    ],
)
def test_a_row_of_an_adjacency_matrix_teaches_the_columns(tmp_path, name, content, nodes):
    graph = read(tmp_path, name, content)
    assert graph.nodes == tuple(nodes)
    assert set(graph.edges) == {(nodes[a], nodes[b], weight) for a, b, weight in EDGES}
    assert "row i teaches column j" in graph.notes[0]


def test_a_row_of_a_mixing_matrix_learns_from_the_columns(tmp_path):
    graph = read(tmp_path, "g.csv", "0.67,0.33,0\n0,0.5,0.5\n0.33,0.33,0.33\n")
    assert set(graph.edges) == {("1", "0", 0.33), ("2", "1", 0.5), ("0", "2", 0.33), ("1", "2", 0.33)}
    assert "row i learns from column j; left out 3 self-loops" in graph.notes[0]


def test_a_one_way_ring_of_ones_is_an_adjacency_matrix(tmp_path):
    assert ("0", "1", 1) in read(tmp_path, "g.npy", np.roll(np.eye(3, dtype=bool), 1, axis=1)).edges


def test_rounding_errors_are_no_edges(tmp_path):
    graph = read(tmp_path, "g.npy", np.array([[0, 1, 1e-17], [1, 0, 1], [-1e-17, 1, 0]]))
    assert len(graph.edges) == 4 and "2 rounding errors" in graph.notes[0]


@pytest.mark.parametrize(
    ("text", "edges"),
    [
        ("0,1\n1,0\n", "01 10"),
        ("0,1\n1,2\n", "01 12"),
        ("0,1\n1,2\n2,0\n", "01 12 20"),
        ("1,2\n0,2\n1,0\n", "12 02 10"),
        ("0,1\n0,1\n1,0\n", "01 10"),
        ("a,b\n0,1\n1,0\n", "ab ba"),
        ("0.5,0.5\n0.5,0.5\n", "01 10"),
        ("0,1,0\n1,0,1\n0,1,0\n", "01 10 12 21"),
        (",1,1\n1,,1\n1,1,\n", "01 02 10 12 20 21"),
        ("1,1,0\n1,1,1\n0,1,1\n", "01 10 12 21"),
        ("0,1,0.5\n1,2,0.5\n2,0,0.5\n", "01 12 20"),
        ("0,1,2\n1,2,1\n2,3,1\n3,0,1\n", "01 12 23 30"),
        ("a,b,1\nb,a,1\n", "ab ba"),
        ("a,b,1\nb,c,1\nc,a,1\n", "ab bc ca"),
        ("source,target\n0,1\n1,0\n", "01 10"),
        (",source,target\n0,0,1\n1,1,2\n", "01 12"),
        ("3\n0,1\n1,2\n", "01 12"),
        (",teacher,student\nteacher,0,1\nstudent,0,0\n", "teacherstudent"),
    ],
)
def test_small_edge_lists_and_small_matrices_are_told_apart(tmp_path, text, edges):
    assert {a + b for a, b, _ in read(tmp_path, "g.csv", text).edges} == set(edges.split())


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("g.csv", table(ROWS[:3]), "3 rows, but row 1 has 4 columns"),
        ("g.csv", table([*ROWS, ROWS[0]]), "5 rows, but row 1 has 4 columns"),
        ("g.csv", table(ROWS).replace("2", "#N/A"), "row 1 and column 2 .* '#N/A'"),
        ("g.csv", table([["", *NAMES], *indexed([*NAMES[:3], "fir"])]), "different nodes, such as 'fir'"),
        ("g.csv", table([["a", "a", "b", "c"], *ROWS]), "2 of its nodes are called 'a'"),
        ("g.csv", table(ROWS).replace("0", "n/a", 1), "row 1 and column 1 .* 'n/a'"),
        ("g.csv", "0,-1,1\n1,0,1\n1,1,0\n", "row 1 and column 2 .* is -1"),
        ("g.json", {"nodes": NAMES[:3], "matrix": ROWS}, "names 3 nodes, but its matrix has 4 rows"),
        ("g.json", {"a": ROWS, "b": ROWS}, "could both be its matrix"),
        ("g.json", [[0, [1]], [1, 0]], "row 1 of its matrix has lists"),
        ("g.npy", np.array([[0, np.nan], [1, 0]]), "is nan"),
        ("g.npy", np.ones((2, 3, 3)), r"shape \(2, 3, 3\).*files:"),
        ("g.npy", np.ones((2, 2), dtype=complex), "complex128"),
    ],
)
def test_what_is_no_matrix_is_refused_with_the_cause(tmp_path, name, content, message):
    with pytest.raises(TopologyError, match=f"{name} is not a valid .*{message}"):
        read(tmp_path, name, content)


def test_pickles_are_never_loaded(tmp_path):
    class Trace:
        def __reduce__(self):
            return (tmp_path / "loaded").touch, ()

    with pytest.raises(TopologyError, match="pickled objects"):
        read(tmp_path, "g.npy", np.full((2, 2), Trace()))
    (tmp_path / "g.npy").write_bytes(pickle.dumps(Trace()))
    with pytest.raises(TopologyError, match="not a valid npy file"):
        read_graph_file(tmp_path / "g.npy")
    assert not (tmp_path / "loaded").exists()
