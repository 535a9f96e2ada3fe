"""Graph files: every format, link attributes, errors, and the files that users copy."""

import json
from pathlib import Path

import networkx
import pytest

from p2pcodistill.core.topology.build import build_topology, default_members
from p2pcodistill.core.topology.files import MAX_TOPOLOGY_FILE_BYTES, read_graph_file
from p2pcodistill.core.topology.graph import LinkAttributes
from p2pcodistill.errors import TopologyError

ABC = ("a", "b", "c")
FOLDER = Path(__file__).parents[3] / "topologies"
READY = sorted(path for path in FOLDER.iterdir() if path.suffix != ".md")


def write_graph(path, graph):
    writers = {".graphml": networkx.write_graphml, ".gml": networkx.write_gml}
    if path.suffix == ".json":
        path.write_text(json.dumps(networkx.node_link_data(graph, edges="edges")))
    elif path.suffix == ".edgelist":
        networkx.write_edgelist(graph, path)
    else:
        writers[path.suffix](graph, path)


@pytest.mark.parametrize("suffix", [".graphml", ".gml", ".json", ".edgelist"])
def test_directed_weighted_graphs_and_their_links_come_back_from_every_format(tmp_path, suffix):
    graph = networkx.DiGraph()
    graph.add_edge("a", "b", weight=2.5, colour="red")
    graph.add_edge("b", "c", weight=1.0, bandwidth_mbit=20, latency_ms=75.5, loss_ratio=0.01)
    graph.add_edge("c", "b", latency_ms=75)
    write_graph(tmp_path / f"graph{suffix}", graph)
    topology = build_topology(f"graph{suffix}", ABC, base_folder=tmp_path)
    assert [dict(topology.teachers_at(member, 0)) for member in ABC] == [{}, {"a": 2.5, "c": 1.0}, {"b": 1.0}]
    assert topology.neighbours_of("b") == ("a", "c")
    assert topology.links == {
        ("b", "c"): LinkAttributes(bandwidth_mbit=20.0, latency_ms=75.5, loss_ratio=0.01),
        ("c", "b"): LinkAttributes(latency_ms=75.0),
    }
    assert default_members(f"graph{suffix}", base_folder=tmp_path) == ABC


@pytest.mark.parametrize("suffix", [".graphml", ".gml", ".json"])
def test_undirected_files_mean_both_directions(tmp_path, suffix):
    graph = networkx.path_graph(["a", "b", "c"], networkx.Graph)
    graph.edges["a", "b"]["bandwidth_mbit"] = 5
    write_graph(tmp_path / f"graph{suffix}", graph)
    topology = build_topology(f"graph{suffix}", ABC, base_folder=tmp_path)
    assert topology.teachers_at("b", 0) == {"a": 1.0, "c": 1.0}
    assert topology.links == dict.fromkeys([("a", "b"), ("b", "a")], LinkAttributes(bandwidth_mbit=5.0))


@pytest.mark.parametrize(
    ("attributes", "message"),
    [
        ("'weight': 'heavy'", "weight of a -> b is not a number"),
        ("'bandwidth_mbit': 0", "bandwidth_mbit of a -> b .* 0.0"),
        ("'bandwidth_mbit': 1e999", "bandwidth_mbit of a -> b must be greater than 0, not inf"),
        ("'bandwidth_mbit': 'fast'", "bandwidth_mbit of a -> b is not a number"),
        ("'latency_ms': -1", "latency_ms of a -> b must be 0 or more, not -1.0"),
        ("'latency_ms': None", "latency_ms of a -> b is not a number"),
        ("'loss_ratio': 1", "loss_ratio of a -> b must be from 0 to below 1, not 1.0"),
    ],
)
def test_attributes_that_make_no_sense_are_named(tmp_path, attributes, message):
    (tmp_path / "g.edgelist").write_text(f"a b {{{attributes}}}\n")
    with pytest.raises(TopologyError, match=f"g.edgelist: the {message}"):
        build_topology("g.edgelist", ("a", "b"), base_folder=tmp_path)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("g.gml", "graph ["),
        ("g.json", "{"),
        ("g.json", "[]"),
        ("g.graphml", "<"),
        ("g.edgelist", "a b {oops"),
        ("g.edgelist", "a b {'weight'\n: 1}"),
    ],
)
def test_files_that_do_not_parse_are_named_in_one_line(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    with pytest.raises(TopologyError, match=f"{name} is not a valid {name[2:]} file") as refusal:
        read_graph_file(tmp_path / name)
    assert "\n" not in str(refusal.value)


GRAPHML = (
    '<?xml version="1.0" encoding="{}"?><graphml xmlns="http://graphml.graphdrawing.org/xmlns">{}</graphml>'
)
EDGES = '<edge source="n0" target="n1"/>'
YED = GRAPHML.format(
    "UTF-8",
    '<key for="node" id="d6" yfiles.type="nodegraphics"/><graph edgedefault="directed">'
    + "".join(
        f'<node id="n{i}"><data key="d6"><y:ShapeNode xmlns:y="http://www.yworks.com/xml/graphml"><y:NodeLabel>{name}'
        "</y:NodeLabel></y:ShapeNode></data></node>"
        for i, name in enumerate("ab")
    )
    + f"{EDGES}</graph>",
)
IGRAPH = GRAPHML.format(
    "UTF-16",
    '<key id="v_name" for="node" attr.name="name" attr.type="string"/><graph edgedefault="directed">'
    '<node id="n0"><data key="v_name">a</data></node><node id="n1"><data key="v_name">b</data></node>'
    f"{EDGES}</graph>",
)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("yed.graphml", YED),
        ("igraph.graphml", IGRAPH),
        (
            "igraph.gml",
            'graph [ directed 1 node [ id 0 name "a" ] node [ id 1 name "b" ] edge [ source 0 target 1 ] ]',
        ),
        (
            "gephi.gml",
            'graph\n[\n Creator Gephi\n directed 1\n node [ id "1" label "a" ]\n node [ id "2" label "b" ]\n'
            ' edge [ source "1" target "2" value 1.0 ]\n]',
        ),
        (
            "d3.json",
            '{"directed": true, "nodes": [{"name": "a"}, {"name": "b"}], "links": [{"source": 0, "target": 1}]}',
        ),
        (
            "old-networkx.json",
            '{"directed": true, "nodes": [{"id": "a"}, {"id": "b"}], "links": [{"source": 0, "target": 1}]}',
        ),
        ("plain.json", '{"directed": true, "nodes": ["a", "b"], "edges": [{"source": "a", "target": "b"}]}'),
    ],
)
@pytest.mark.parametrize("is_marked", [False, True])
def test_graphs_of_other_tools_have_the_names_of_the_sites(tmp_path, name, text, is_marked):
    encoding = "utf-16" if "UTF-16" in text else "utf-8-sig" if is_marked else "utf-8"
    (tmp_path / name).write_text(text, encoding=encoding)
    graph = read_graph_file(tmp_path / name)
    assert (graph.nodes, graph.edges) == (("a", "b"), (("a", "b", 1.0),))


def test_numbers_are_names_if_members_have_them(tmp_path):
    (tmp_path / "yed.graphml").write_text(YED)
    assert read_graph_file(tmp_path / "yed.graphml", ("n1", "n0")).nodes == ("n0", "n1")


def test_gephi_writes_weights_as_values(tmp_path):
    nodes = 'node [ id 1 label "a" ]\n node [ id 2 label "b" ]\n edge [ source 1 target 2 value 3.0 ]'
    (tmp_path / "g.gml").write_text(f"graph [\n  Creator Gephi\n directed 1\n {nodes}\n]")
    assert read_graph_file(tmp_path / "g.gml").edges == (("a", "b", 3.0),)


def test_attributes_and_suffixes_may_be_capitalised(tmp_path):
    (tmp_path / "G.EDGELIST").write_text("a b {'Weight': 3.0}\n")
    assert default_members("G.EDGELIST", base_folder=tmp_path) == ("a", "b")
    assert read_graph_file(tmp_path / "G.EDGELIST").edges == (("a", "b", 3.0),)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"elements": {"nodes": []}}', "\"nodes\".*'elements'"),
        ('[{"source": "a"}]', "this one has a list"),
        (
            '{"nodes": [{"id": 1}, {"id": 0}], "links": [{"source": 0, "target": 1}]}',
            "ids .* positions",
        ),
    ],
)
def test_json_of_another_kind_says_what_is_missing(tmp_path, text, message):
    (tmp_path / "g.json").write_text(text)
    with pytest.raises(TopologyError, match=message):
        read_graph_file(tmp_path / "g.json")


def test_defaults_of_graphml_count(tmp_path):
    keys = '<key id="w" for="edge" attr.name="weight" attr.type="double"><default>0.25</default></key>'
    edges = '<edge source="a" target="b"/><edge source="b" target="a"><data key="w">2</data></edge>'
    graph = f'<graph edgedefault="directed"><node id="a"/><node id="b"/>{edges}</graph>'
    namespace = 'xmlns="http://graphml.graphdrawing.org/xmlns"'
    (tmp_path / "g.graphml").write_text(f"<graphml {namespace}>{keys}{graph}</graphml>")
    assert read_graph_file(tmp_path / "g.graphml").edges == (("a", "b", 0.25), ("b", "a", 2.0))


def test_files_that_are_no_topology(tmp_path):
    (tmp_path / "empty.json").write_text("\n")
    with pytest.raises(TopologyError, match=r"empty\.json is empty: list the edges"):
        read_graph_file(tmp_path / "empty.json")
    with pytest.raises(TopologyError, match=r"no topology file .*gone\.gml"):
        read_graph_file(tmp_path / "gone.gml")
    (tmp_path / "folder.gml").mkdir()
    with pytest.raises(TopologyError, match=r"cannot read .*folder\.gml"):
        read_graph_file(tmp_path / "folder.gml")
    with (tmp_path / "huge.json").open("wb") as file:
        file.truncate(MAX_TOPOLOGY_FILE_BYTES + 1)
    with pytest.raises(TopologyError, match=r"huge\.json is larger than 32 MiB"):
        read_graph_file(tmp_path / "huge.json")


@pytest.mark.parametrize("path", READY, ids=lambda path: path.name)
def test_the_files_that_users_copy_are_ready(path):
    members = default_members(str(path))
    topology = build_topology(str(path), members)
    assert topology.members == members and topology.source == str(path)
    assert path.name in (FOLDER / "README.md").read_text()


def test_the_wide_area_files_say_what_their_links_carry():
    with_links = {}
    for path in READY:
        topology = build_topology(str(path), default_members(str(path)))
        if topology.links:
            edges = {(t, s) for s in topology.members for t in topology.teachers_of(s)}
            assert set(topology.links) == edges  # every edge of such a file
            with_links[path.name] = min(link.bandwidth_mbit for link in topology.links.values())
    assert with_links == {
        "star-of-five.graphml": 20,
        "three-continents.json": 10,
        "two-data-centres.json": 50,
    }


def test_the_torus_file_is_a_torus():
    topology = build_topology(
        str(FOLDER / "torus-of-nine.json"), default_members(str(FOLDER / "torus-of-nine.json"))
    )
    assert topology.digest == build_topology("torus:3x3", topology.members).digest


@pytest.mark.parametrize(
    ("name", "line"), [("a.edgelist", "s{0} t{0}\n"), ("a.gml", "node [ id {0} ] node [ id -{0} ]\n")]
)
def test_a_graph_of_too_many_sites_is_refused(tmp_path, name, line):
    (tmp_path / name).write_text("".join(map(line.format, range(1, 5002))))
    with pytest.raises(TopologyError, match="more than 10,000 sites"):
        read_graph_file(tmp_path / name)


@pytest.mark.parametrize("number", ["1e-05", "25E+3", "+2e3", "1.5e-05", "10.25e1"])
def test_gml_has_exponents_also_without_a_point(tmp_path, number):
    (file := tmp_path / "g.gml").write_text(
        '# in 1e3 bit/s\ngraph [ directed 1 node [ id 0 label "1e5" ] node [ id 1 label "b-2e1" ]\n'
        f"edge [ source 0 target 1 weight {number} x1e5 7 ] ]"
    )
    assert read_graph_file(file).edges == (("1e5", "b-2e1", float(number)),)


@pytest.mark.parametrize("attributes", [[], [["name", "ring"]], None, "ring"])
def test_node_link_json_loads_whatever_it_says_of_the_graph_itself(tmp_path, attributes):
    table = {"directed": True, "graph": attributes, "nodes": [{"id": "a"}, {"id": "b"}]}
    (file := tmp_path / "g.json").write_text(json.dumps(table | {"links": [{"source": 0, "target": 1}]}))
    assert read_graph_file(file).edges == (("a", "b", 1.0),)


@pytest.mark.parametrize("kind", [float, str])
def test_positions_of_nodes_may_have_a_point_or_quotes(tmp_path, kind):
    table = {"directed": True, "nodes": ["a", "b"], "links": [{"source": kind(0), "target": kind(1)}]}
    (file := tmp_path / "g.json").write_text(json.dumps(table))
    assert read_graph_file(file).edges == (("a", "b", 1.0),)


@pytest.mark.parametrize("suffix", [".json", ".graphml"])
def test_a_misspelt_end_of_an_edge_is_no_new_site(tmp_path, suffix):
    path = tmp_path / f"graph{suffix}"
    write_graph(path, networkx.path_graph(["berlin", "tokyo", "lima"]))
    path.write_text("tokio".join(path.read_text().rsplit("tokyo", 1)))
    with pytest.raises(TopologyError, match=r"'tokio', which is the id of no node: correct it to 'tokyo'"):
        read_graph_file(path)


@pytest.mark.parametrize("link", [{"source": "a"}, {"source": "a", "target": None}, ["a", "b"]])
def test_an_edge_without_both_ends_is_named(tmp_path, link):
    (path := tmp_path / "graph.json").write_text(json.dumps({"nodes": ["a", "b"], "links": [link]}))
    with pytest.raises(TopologyError, match='entry 1 of "links" lacks an end'):
        read_graph_file(path)


def test_json_without_any_nodes_is_a_list_of_edges(tmp_path):
    (path := tmp_path / "graph.json").write_text('{"nodes": [], "links": [{"source": "a", "target": "b"}]}')
    assert read_graph_file(path).nodes == ("a", "b")
