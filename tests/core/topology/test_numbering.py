"""Node k of a numbered graph is site number k, and a saved graph is the same in any order of the members."""

from pathlib import Path

import pytest

from p2pcodistill.core.topology.build import build_topology, default_members, located
from p2pcodistill.core.topology.saving import save_topology
from p2pcodistill.core.topology.statistics import hub_of
from p2pcodistill.errors import TopologyError


def star(folder: Path, hub: str, *others: str) -> str:
    (path := folder / "star.edgelist").write_text(
        "".join(f"{other} {hub} 2\n{hub} {other}\n" for other in others)
    )
    return str(path)


@pytest.mark.parametrize(
    ("mentioned", "members"),
    [
        ("1 2 0", "0 1 2"),
        ("10 9 1", "1 9 10"),
        ("site10 site3 site2", "site2 site3 site10"),
        ("b2 c1 a3", "c1 b2 a3"),
    ],
)
def test_numbered_nodes_are_in_the_order_of_their_numbers(
    tmp_path: Path, mentioned: str, members: str
) -> None:
    spec = star(tmp_path, *mentioned.split())
    assert default_members(spec) == default_members(spec, num_sites=3) == tuple(members.split())


@pytest.mark.parametrize("nodes", ["1 2 0", "2 3 1", "n1 n0 n2"])
def test_numbered_nodes_stand_for_members_with_names(tmp_path: Path, nodes: str) -> None:
    topology = build_topology(star(tmp_path, *nodes.split()), ["zurich", "leuven", "tartu"])
    assert hub_of(topology) == "leuven" and topology.teachers_at("leuven", 0) == {"zurich": 2, "tartu": 2}
    (line,) = topology.notes(averages=False)
    assert f"{nodes.split()[0]} is leuven" in line


@pytest.mark.parametrize(
    ("nodes", "members"),
    [("0 1 2", "1 2 3"), ("0 1 5", "a b c"), ("0 1 2", "a b"), ("gpu0 gpu1 gpu2", "a b c")],
)
def test_other_nodes_never_take_the_place_of_members(tmp_path: Path, nodes: str, members: str) -> None:
    with pytest.raises(TopologyError, match="not a member"):
        build_topology(star(tmp_path, *nodes.split()), members.split())


@pytest.mark.parametrize("spec", ["star:5", "one-peer-exponential:11", "three-continents.json"])
def test_a_saved_topology_does_not_depend_on_the_order_of_the_members(tmp_path: Path, spec: str) -> None:
    members = default_members(spec) or ()
    topology = build_topology(spec, members)
    paths = save_topology(topology, tmp_path, "saved")
    saved = build_topology("files:" * (len(paths) > 1) + ",".join(map(str, paths)), members[::-1])
    assert saved.links == topology.links
    assert all(saved.schedule_of(member) == topology.schedule_of(member) for member in members)


def test_a_users_file_comes_before_the_projects_of_that_name(tmp_path: Path) -> None:
    assert Path(located("pair.edgelist", tmp_path)).parent.name == "topologies"
    (tmp_path / "pair.edgelist").write_text("x y\n")
    assert default_members("pair.edgelist", base_folder=tmp_path) == ("x", "y")


def test_the_files_of_a_schedule_share_one_numbering(tmp_path: Path) -> None:
    for name, text in {
        "a": "0 1\n1 0\n",
        "b": "1 2\n2 1\n",
        "c": "2 3\n1 2\n",
        "d": "tartu zurich\n",
    }.items():
        (tmp_path / f"{name}.edgelist").write_text(text)
    members = ["zurich", "leuven", "tartu"]
    topology = build_topology("files:a.edgelist,b.edgelist,d.edgelist", members, base_folder=tmp_path)
    assert topology.schedule_of("zurich") == ({"leuven": 1}, {}, {"tartu": 1})
    assert topology.schedule_of("tartu") == ({}, {"leuven": 1}, {})
    with pytest.raises(TopologyError, match="not a member"):  # one counts from 0, and the other from 1
        build_topology("files:a.edgelist,b.edgelist,c.edgelist", members, base_folder=tmp_path)
