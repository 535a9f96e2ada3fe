"""Edge lists as people and spreadsheets write them: the same edges, or an error that names the line."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pcodistill.core.topology.edge_lists import parse_edge_list
from p2pcodistill.core.topology.files import read_graph_file
from p2pcodistill.core.topology.graph import LinkAttributes
from p2pcodistill.errors import TopologyError

EDGES = [("a", "b", {"weight": 2.5}), ("b", "a", {"weight": 1.0})]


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
        "weight;to;from\n2,5;b;a\n1;a;b\n",
        'sep=,\nsource,target,weight\na,b,"2,5"\n,,\nb,a,1#slow\n',
        "note\tfrom\tto\tweight\n\ta\tb\t2.5\n\tb\ta\t1\n",
    ],
)
def test_every_way_of_writing_a_list_is_the_same(text: str) -> None:
    assert parse_edge_list(text) == EDGES


def test_gephi_says_which_edges_go_both_ways() -> None:
    edges = parse_edge_list(
        "Source,Target,Type,Id,Label,Weight\na,b,Undirected,0,,1.0\nb,c,Directed,1,,2.0\n"
    )
    assert [edge[:2] for edge in edges] == [("a", "b"), ("b", "a"), ("b", "c")]


def test_sites_may_be_called_like_columns() -> None:
    assert parse_edge_list("source target") == [("source", "target", {})]
    assert parse_edge_list("teacher student\n") == [("teacher", "student", {})]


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
        parse_edge_list(f"a b\n{line}\n")


@pytest.mark.parametrize("row", ["a,b,2,5", 'a,b,"1,500"', "a,b,#N/A", "Total,,5", "a"])
def test_a_row_that_does_not_fit_the_header_is_named(row: str) -> None:
    with pytest.raises(TopologyError, match=r"^line 3 "):
        parse_edge_list(f"source,target,weight\na,b,1\n{row}\n")


def test_links_have_their_attributes_however_a_spreadsheet_spells_them(tmp_path: Path) -> None:
    path = tmp_path / "links.edgelist"
    path.write_text("From;To;Latency (ms);Bandwidth Mbit\na;b;120,5;8\n")
    assert read_graph_file(path).links == {("a", "b"): LinkAttributes(bandwidth_mbit=8.0, latency_ms=120.5)}
    path.write_text('from,to,latency_ms\na,b,"1,200"\n')
    with pytest.raises(TopologyError, match="latency_ms of a -> b is not a number: '1,200'"):
        read_graph_file(path)


def test_a_point_that_may_separate_thousands_is_not_guessed_at() -> None:
    assert parse_edge_list("a,b,1.200\n") == parse_edge_list("a;b;1.2000\n") == [("a", "b", {"weight": 1.2})]
    for text in ("a;b;1\nb;a;1.200\n", "a\tb\t2,5\nb\ta\t1.200\n"):
        with pytest.raises(TopologyError, match=r"^line 2 has 1\.200, .* write 1200 or 1\.2000$"):
            parse_edge_list(text)
