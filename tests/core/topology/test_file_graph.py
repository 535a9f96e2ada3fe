"""The rules that hold for every format, and for a networkx graph: merged links, site names, and the line about them."""

import copy
import json

import networkx
import numpy as np
import pytest

from p2pcodistill.core.topology.build import build_topology, default_members
from p2pcodistill.core.topology.file_graph import from_networkx
from p2pcodistill.core.topology.files import read_graph_file
from p2pcodistill.core.topology.graph import LinkAttributes
from p2pcodistill.errors import TopologyError

LINKS = [(0, 1), (1, 0), (1, 2), (2, 2)]


def gml(labels, links=LINKS, *, head="", edge=""):
    """Without `multigraph 1`, as the Internet Topology Zoo writes it."""
    nodes = [f'node [ id {number} label "{label}" ]' for number, label in enumerate(labels)]
    edges = [f"edge [ source {a} target {b} {edge} ]" for a, b in links]
    return "\n".join(['Creator "a graph [ writer"', "graph [", head, *nodes, *edges, "]"])


def graphml(labels):
    nodes = [
        f'<node id="{number}"><data key="l">{label}</data></node>' for number, label in enumerate(labels)
    ]
    edges = [f'<edge id="e" source="{a}" target="{b}"/>' for a, b in LINKS]
    return (
        '<graphml xmlns="http://graphml.graphdrawing.org/xmlns"><key id="l" for="node" attr.name="label" '
        f'attr.type="string"/><graph edgedefault="undirected">{"".join(nodes + edges)}</graph></graphml>'
    )


def node_link(labels):
    nodes = [{"id": number, "label": label} for number, label in enumerate(labels)]
    return json.dumps({"nodes": nodes, "edges": [{"source": a, "target": b, "key": 0} for a, b in LINKS]})


@pytest.mark.parametrize(
    ("suffix", "write"), [("gml", gml), ("graphml", graphml), ("xml", graphml), ("json", node_link)]
)
@pytest.mark.parametrize(
    ("labels", "why"),
    [
        (["ash", "elm", "oak"], None),
        (["Port Ash", "elm", "oak"], "'Port Ash' is not a valid site name"),
        (["ash", "None", "None"], "2 nodes have the label 'None'"),
        (["ash", "", "oak"], "not all nodes have a label"),
    ],
)
def test_one_line_says_what_was_merged_and_why_labels_are_no_names(tmp_path, suffix, write, labels, why):
    (path := tmp_path / f"g.{suffix}").write_text(write(labels))
    a, b, c = names = ("0", "1", "2") if why else tuple(labels)
    assert default_members(str(path)) == names
    topology = build_topology(str(path), names)
    assert [topology.teachers_at(name, 0) for name in names] == [{b: 1}, {a: 1, c: 1}, {b: 1}]
    (line,) = topology.notes(averages=True)
    assert line.startswith(f"{path}: merged 1 parallel link; left out 1 self-loop")
    assert why in line if why else line.endswith("self-loop")


def test_parallel_links_keep_the_largest_weight_and_the_fastest_link():
    graph = networkx.MultiGraph()
    graph.add_edge("a", "b", weight=np.float32(3), bandwidth_mbit=np.int64(5))
    graph.add_edge("b", "a", weight=2, bandwidth_mbit=9, latency_ms=40)
    graph.add_edge("a", "b")
    before = copy.deepcopy(graph)
    read = from_networkx(graph)
    assert read.edges == (("a", "b", 3.0), ("b", "a", 3.0)) and type(read.edges[0][2]) is float
    assert read.links == dict.fromkeys([("a", "b"), ("b", "a")], LinkAttributes(9.0, 40.0))
    assert "merged 2 parallel links, keeping the largest weight and the fastest link" in read.notes[0]
    assert networkx.utils.graphs_equal(graph, before)


@pytest.mark.parametrize(
    ("nodes", "names", "said"),
    [
        (np.arange(2), ("0", "1"), None),
        (["a", 7], ("a", "7"), None),
        ([(np.int64(0), 1), (1, 1)], ("0-1", "1-1"), "renamed"),
        (["Zürich", "bern"], ("Zurich", "bern"), "renamed 'Zürich' to Zurich"),
        (["a\x1b[2J\nb", "c"], ("a-2J-b", "c"), "renamed"),
        (["東京", "bern"], ("0", "1"), "numbered"),
        ([1, "1"], ("0", "1"), "numbered"),
        ([-1, 1], ("0", "1"), "numbered"),
        ([object(), object()], ("0", "1"), "numbered"),
    ],
)
def test_any_nodes_of_networkx_get_site_names(nodes, names, said):
    read = from_networkx(networkx.DiGraph([tuple(nodes)]))
    assert (read.nodes, read.edges) == (names, ((*names, 1.0),))
    assert [said in note and note.isprintable() for note in read.notes] == [True] * bool(said)


def test_a_graph_and_its_file_are_the_same(tmp_path):
    graph = networkx.grid_2d_graph(2, 3)
    networkx.write_graphml(graph, path := tmp_path / "grid.graphml")
    read, given = read_graph_file(path), from_networkx(graph, source=str(path))
    assert (read.nodes, set(read.edges), read.notes) == (given.nodes, set(given.edges), given.notes)


def test_labels_that_are_other_numbers_only_count_in_gml(tmp_path):
    """networkx writes its nodes as labels there, and their positions as ids."""
    (tmp_path / "g.gml").write_text(gml("102"))
    (tmp_path / "g.graphml").write_text(graphml("102"))
    for members in ((), ("0", "1", "2")):
        assert ("0", "2", 1.0) in read_graph_file(tmp_path / "g.gml", members).edges
        assert ("1", "2", 1.0) in read_graph_file(tmp_path / "g.graphml", members).edges


@pytest.mark.parametrize(("source_arrow", "num_edges"), [("standard", 2), ("none", 1)])
def test_an_edge_with_two_arrowheads_goes_both_ways(tmp_path, source_arrow, num_edges):
    arrows = f'graphics [ targetArrow "standard" sourceArrow "{source_arrow}" ]'
    (path := tmp_path / "g.gml").write_text(gml("ab", [(0, 1)], head="directed 1", edge=arrows))
    assert len(read_graph_file(path).edges) == num_edges


def test_only_sites_that_average_hear_that_weights_are_ignored(tmp_path):
    (path := tmp_path / "g.edgelist").write_text("a b 2\nb a 1\n")
    topology = build_topology(str(path), ("a", "b"))
    assert topology.notes(averages=False) == ()
    (line,) = topology.notes(averages=True)
    assert line.startswith(f"{path}: averaging ignores the weights")


def test_a_disconnected_graph_is_refused_with_its_components(tmp_path):
    (path := tmp_path / "g.gml").write_text(gml("abcdef", [(0, 1), (2, 3), (3, 4)]))
    with pytest.raises(TopologyError, match=r"3 components, \(c, d, e\), \(a, b\), \(f\)"):
        build_topology(str(path), default_members(str(path)))


def test_the_refusal_mentions_a_first_line_that_may_be_a_header(tmp_path):
    (path := tmp_path / "g.csv").write_text("here,there\nash,elm\nelm,oak\n")
    with pytest.raises(TopologyError, match=r"\(here, there\).*if it is a header"):
        build_topology(str(path), default_members(str(path)))


@pytest.mark.parametrize("name", ["30%.gml", "%s {0} [ü]/it's, ring:4.GML", ".gml"])
def test_any_path_works(tmp_path, name):
    (path := tmp_path / name).parent.mkdir(exist_ok=True)
    path.write_text(gml("abc", edge="weight 2"))
    assert build_topology(str(path), tuple("abc")).teachers_at("a", 0) == {"b": 2}


def test_the_files_of_a_schedule_may_be_in_a_folder_with_commas(tmp_path):
    (folder := tmp_path / "Ash, Elm,2").mkdir()
    (folder / "day.csv").write_text("a,b\n")
    (folder / "night.csv").write_text("b,a\n")
    assert build_topology(f"files:{folder}/day.csv,{folder}/night.csv", ("a", "b")).period == 2
