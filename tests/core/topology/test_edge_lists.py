"""Edge lists as people and spreadsheets write them: the same edges, or an error that names the line."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pcodistill.core.topology.edge_lists import parse_edge_list, rows_of
from p2pcodistill.core.topology.files import read_graph_file
from p2pcodistill.core.topology.graph import LinkAttributes
from p2pcodistill.core.topology.listed import Link
from p2pcodistill.errors import TopologyError

EDGES = [("a", "b", {"weight": 2.5}), ("b", "a", {"weight": 1.0})]


def links_in(text: str) -> list[Link]:
    return list(parse_edge_list(rows_of(text)).links)


@pytest.mark.parametrize(
    "text",
    [
        "a b 2.5\nb a 1\n",
        "# who teaches whom\n\na\tb\t2.5  # fast\r\nb\ta\t1\r\n",
        "a,b,2.5\nb,a,1",
        "a; b; 2,5\nb; a; 1,0\n",
        '"a","b","2.5"\n"b","a","1"\n',
        "a b {'weight': 2.5}\nb,a,1.0,\n",
        "Source,Target,Weight\na,b,2.5\nb,a,1\n",
        "% comment\nsrc dst weight\na b 2.5\nb a 1\n",
        "u,v,w\na,b,2.5\nb,a,1\n",
        "origin,destination,weight\na,b,2.5\nb,a,1\n",
        "weight,destination,origin\n2.5,b,a\n1,a,b\n",
        "a b {'weight': np.float64(2.5)}\nb a {'weight': np.int64(1)}\n",
        "source target\na b {'weight': 2.5}\nb a {'weight': 1.0}\n",
        "weight;to;from\n2,5;b;a\n1;a;b\n",
        'sep=,\nsource,target,weight\na,b,"2,5"\n,,\nb,a,1#slow\n',
        "note\tfrom\tto\tweight\n\ta\tb\t2.5\n\tb\ta\t1\n",
    ],
)
def test_every_way_of_writing_a_list_is_the_same(text: str) -> None:
    assert links_in(text) == EDGES


def test_gephi_says_which_edges_go_both_ways() -> None:
    edges = links_in("Source,Target,Type,Id,Label,Weight\na,b,Undirected,0,,1.0\nb,c,Directed,1,,2.0\n")
    assert [edge[:2] for edge in edges] == [("a", "b"), ("b", "a"), ("b", "c")]


def test_sites_may_be_called_like_columns() -> None:
    assert links_in("source target") == [("source", "target", {})]
    assert links_in("teacher student\n") == [("teacher", "student", {})]


@pytest.mark.parametrize(
    "line",
    [
        "a",
        "a b c",
        "a -> b",
        "a b 1 2",
        "a b 1,500",
        "a,,1",
        "a b {'weight'",
        "a b {1: 2",
        ",a,",
        "a,b,#DIV/0!",
        'a,b,"1,500"',
    ],
)
def test_a_line_that_cannot_be_read_is_named(line: str) -> None:
    with pytest.raises(TopologyError, match=r"^line 2 \(.*\) .* weight$"):
        links_in(f"a b\n{line}\n")


@pytest.mark.parametrize("row", ["a,b,2,5", 'a,b,"1,500"', "a,b,#N/A", "Total,,5", "a"])
def test_a_row_that_does_not_fit_the_header_is_named(row: str) -> None:
    with pytest.raises(TopologyError, match=r"^line 3 "):
        links_in(f"source,target,weight\na,b,1\n{row}\n")


def test_links_have_their_attributes_however_a_spreadsheet_spells_them(tmp_path: Path) -> None:
    path = tmp_path / "links.edgelist"
    path.write_text("From;To;Latency (ms);Bandwidth Mbit\na;b;120,5;8\n")
    assert read_graph_file(path).links == {("a", "b"): LinkAttributes(bandwidth_mbit=8.0, latency_ms=120.5)}
    path.write_text('from,to,latency_ms\na,b,"1,200"\n')
    with pytest.raises(TopologyError, match="latency_ms of a -> b is not a number: '1,200'"):
        read_graph_file(path)


def test_a_point_that_may_separate_thousands_is_not_guessed_at() -> None:
    assert links_in("a,b,1.200\n") == links_in("a;b;1.2000\n") == [("a", "b", {"weight": 1.2})]
    for text in ("a;b;1\nb;a;1.200\n", "a\tb\t2,5\nb\ta\t1.200\n"):
        with pytest.raises(TopologyError, match=r"^line 2 has 1\.200, .* write 1200 or 1\.2000$"):
            links_in(text)


def ring(start: int) -> str:
    """Five numbered sites, with ten edges."""
    return "".join(f"{start + a} {start + (a + step) % 5}\n" for a in range(5) for step in (1, 4))


@pytest.mark.parametrize("start", [0, 1])
@pytest.mark.parametrize(
    ("header", "is_said"),
    [
        ("5", False),
        ("5\n10", False),
        ("10", False),
        ("5\nsource target", False),
        ("5 10\nsource target", False),
        ("teacher student", False),
        ("FromNodeId ToNodeId", False),
        ("5 10", True),
        ("10 5", True),
        ("5,5", True),
        ("5 5 10", True),
        ("left right", True),
    ],
)
def test_a_header_is_no_edge_and_is_mentioned_if_it_looks_like_one(header, is_said, start) -> None:
    graph = parse_edge_list(rows_of(f"{header}\n{ring(start)}"))
    assert graph.links == links_in(ring(start)) and len(graph.nodes) == 5
    assert [f"line 1 ({header!r})" in note for note in graph.notes] == [True] * is_said


@pytest.mark.parametrize("header", ["node1,node2", "u v", "3 2"])
def test_a_header_above_named_sites_is_no_edge(header: str) -> None:
    graph = parse_edge_list(rows_of(f"{header}\nash elm\nelm oak\n"))
    assert [*graph.nodes] == ["ash", "elm", "oak"] and header in graph.notes[0]


@pytest.mark.parametrize("text", ["3 2\n2 1\n1 0\n", "4 3\n1 2\n2 3\n2 4\n", f"5 12\n{ring(1)}"])
def test_a_line_that_may_be_counts_or_an_edge_is_refused_until_a_header_settles_it(text: str) -> None:
    with pytest.raises(
        TopologyError, match=r"^line 1 .* either a header .* or an edge.* 'source target weight'"
    ):
        links_in(text)
    assert len(links_in(f"source target weight\n{text}")) == text.count("\n")


@pytest.mark.parametrize(
    "text",
    [f"5 6\n{ring(1)}", "here there\nash elm\nelm oak\n", "teacher student\nteacher oak\n", "from to\n"],
)
def test_a_line_that_may_be_a_header_never_adds_a_site_silently(text: str) -> None:
    graph = parse_edge_list(rows_of(text))
    assert len(graph.links) == text.count("\n") and "read line 1" in graph.notes[0]


@pytest.mark.parametrize(
    "text",
    [
        "1 2\n2 1\n",
        "2 1\n0 3\n",
        "a b\nc d\n",
        "0 1\n1 2\n",
        "3 0\n0 1\n0 2\n",
        "hub 0\n0 1\n",
        "node1 node2\nnode2 node3\n",
        "teacher student\nstudent teacher\n",
    ],
)
def test_an_ordinary_first_edge_is_read_without_a_word(text: str) -> None:
    graph = parse_edge_list(rows_of(text))
    assert (len(graph.links), graph.notes) == (text.count("\n"), ())


@pytest.mark.parametrize(
    ("header", "message"),
    [("4", "counts 4 nodes, but the edges have 5"), ("5\n12", "12 edges, but 10 follow")],
)
def test_counts_have_to_fit_the_list(header: str, message: str) -> None:
    with pytest.raises(TopologyError, match=message):
        links_in(f"{header}\n{ring(0)}")


def test_a_counted_node_without_edges_is_not_lost() -> None:
    assert [*parse_edge_list(rows_of(f"6\n{ring(0)}")).nodes][-1] == "5"


def test_the_edges_of_decentralizepy_go_both_ways(tmp_path: Path) -> None:
    for name in ("g.edges", "g.edgelist"):
        (tmp_path / name).write_text("3\n0 1\n1 0\n1 2\n")
    graph = read_graph_file(tmp_path / "g.edges")
    assert ("2", "1", 1.0) in graph.edges and "way back to 1 edge" in graph.notes[0]
    assert len(read_graph_file(tmp_path / "g.edgelist").edges) == 3


@pytest.mark.parametrize(
    ("text", "nodes"),
    [
        ("New York,São Paulo\n", ("New-York", "Sao-Paulo")),
        ("(0, 0) (0, 1) {}\n", ("0-0", "0-1")),
        ("0.000000000000000000e+00 1.000000000000000000e+01\n", ("0", "10")),
    ],
)
def test_ends_that_are_no_site_names_are_renamed(tmp_path: Path, text: str, nodes: tuple[str, ...]) -> None:
    (tmp_path / "g.csv").write_text(text, encoding="utf-8")
    graph = read_graph_file(tmp_path / "g.csv")
    assert graph.nodes == nodes and "renamed" in graph.notes[0]


def test_a_stray_sign_makes_no_second_site(tmp_path: Path) -> None:
    (tmp_path / "g.edgelist").write_text("berlin: tokyo\ntokyo berlin\n")
    with pytest.raises(TopologyError, match="both 'berlin:' and 'berlin'"):
        read_graph_file(tmp_path / "g.edgelist")


def test_names_that_look_alike_are_one_site_or_are_pointed_out() -> None:
    assert len(parse_edge_list(rows_of("Z\u00fcrich bern\nbern Zu\u0308rich\n")).nodes) == 2
    (note,) = parse_edge_list(rows_of("elm oak\noak Elm\n")).notes
    assert "'elm' and 'Elm' are two sites" in note


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Our network\nsource,target,weight\na,b,1\n", "line 2 .* names the columns"),
        ("target,weight,latency_ms\na,1,20\n", "line 1 .* call the columns source and target"),
    ],
)
def test_a_header_that_is_misplaced_or_incomplete_is_named(text: str, message: str) -> None:
    with pytest.raises(TopologyError, match=message):
        links_in(text)
