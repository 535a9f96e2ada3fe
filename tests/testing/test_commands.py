"""What a test says of its sites reaches their nodes, and its mistakes are told before anything starts."""

import contextlib
from pathlib import Path
from typing import Any

import networkx
import pytest

import p2pcodistill
from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli.node import settings_in
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import UserError
from p2pcodistill.testing.commands import plan_site
from p2pcodistill.testing.federation import Sites
from p2pcodistill.testing.graphs import placed_sites


def configs(folder: Path, script: str | None, common: dict[str, Any], **sites: Any) -> list[NodeConfig]:
    plans = [
        plan_site(
            name,
            script,
            (common, own),
            port=5600 + number,
            key_file=folder / f"{name}.key",
            run_folder=folder / name,
        )
        for number, (name, own) in enumerate(sites.items())
    ]
    return [parse_model(NodeConfig, settings_in(plan.command(plans))[1], source="test") for plan in plans]


def test_a_sites_own_flags_and_keys_are_laid_over_those_of_all(tmp_path: Path) -> None:
    common = {"flags": "--wait 7 --ranks 2 -- --lr '1 2'", "group": {"stop_grace_s": 3}, "frames": {}}
    own = {"flags": ["--ranks", 3, "--", "--slow"], "group": {"max_restarts": 2}, "max_upload_mbit": 1.5}
    berlin, lima = configs(tmp_path, "train.py", common, berlin={}, lima=own)
    assert (berlin.group.num_ranks, berlin.group.max_restarts, berlin.max_upload_mbit) == (2, 0, None)
    assert (lima.group.num_ranks, lima.group.max_restarts, lima.max_upload_mbit) == (3, 2, 1.5)
    assert lima.group.script_arguments == ("--lr", "1 2", "--slow")
    assert (lima.group.script, lima.group.stop_grace_s, lima.codistillation.wait_s) == (
        Path("train.py"),
        3,
        7,
    )


def test_tables_of_keys_and_flags_add_up(tmp_path: Path) -> None:
    common = {"flags": "--task table --data a.csv", "task": {"classes": [0, 1]}, "global_model": {}}
    berlin, lima = configs(tmp_path, None, common, berlin={}, lima={"global_model": {"weight": 2}})
    assert (berlin.task.name, [*map(str, berlin.task.classes)]) == ("table", ["0", "1"])
    assert berlin.global_model is not None and lima.global_model.weight == 2


def test_peers_know_a_sites_own_address_key_and_role(tmp_path: Path) -> None:
    (identity := Identity.generate()).save(tmp_path / "mine.key")
    hub = {
        "only_relays": True,
        "flags": ["--listen", "tcp://0.0.0.0:7000", "--identity", tmp_path / "mine.key"],
    }
    behind_nat = {"peers": [{"name": "lima", "address": "", "max_upload_mbit": 2}]}
    berlin, lima, _ = configs(tmp_path, None, {}, berlin=behind_nat, lima={}, hub=hub)
    assert [(each.address, each.max_upload_mbit) for each in berlin.peers] == [
        (None, 2),
        ("tcp://127.0.0.1:7000", None),
    ]
    assert (lima.peers[0].address, lima.peers[1].identity) == (berlin.listen, identity.public)
    assert [each.only_relays for each in lima.peers] == [False, True]


def test_a_deployed_file_gives_its_settings_but_not_its_place(tmp_path: Path) -> None:
    peer = '[[peers]]\nname = "tokyo"\naddress = "tcp://tokyo.example:5600"'
    (file := tmp_path / "site.toml").write_text(
        f'name = "oslo"\nrun_folder = "real"\nmax_streams = 3\n{peer}'
    )
    berlin, _ = configs(tmp_path, "train.py", {"flags": [file]}, berlin={}, lima={})
    assert (berlin.name, berlin.max_streams, berlin.run_folder) == ("berlin", 3, tmp_path / "berlin")
    assert [each.name for each in berlin.peers] == ["lima"]


@pytest.mark.parametrize(
    ("sites", "topology", "members", "last_teachers"),
    [
        (None, None, "berlin lagos", {"berlin": 1}),
        (3, None, "berlin lagos lima", {"berlin": 1, "lagos": 1}),
        (None, "line:3", "berlin lagos lima", {"lagos": 1}),
        (None, networkx.DiGraph([(0, 2, {"weight": 3}), (1, 2)]), "0 1 2", {"0": 3, "1": 1}),
        (11, networkx.path_graph(11), "0 1 2 3 4 5 6 7 8 9 10", {"9": 1}),
        (None, networkx.Graph([("zurich", "bern"), ("bern", "genf")]), "bern genf zurich", {"bern": 1}),
        (["a", "b", "c"], networkx.Graph([(2, 0), (0, 1)]), "a b c", {"a": 1}),
        (None, networkx.grid_2d_graph(2, 2), "0-0 0-1 1-0 1-1", {"0-1": 1, "1-0": 1}),
    ],
)
def test_a_graph_gives_the_sites_and_their_order(
    tmp_path: Path, sites: Any, topology: Any, members: str, last_teachers: dict[str, float]
) -> None:
    options, keys = placed_sites(sites, topology, tmp_path / "graph.json")
    config = configs(tmp_path, "train.py", keys, **options)[0]
    graph = build_topology(config.topology, config.ordered_members)
    assert graph.members == tuple(members.split())
    assert graph.teachers_at(graph.members[-1], 0) == last_teachers


@pytest.mark.parametrize(
    ("sites", "settings", "message"),
    [
        (0, {}, "from 1 to 8"),
        ("berlin", {}, "list of different names"),
        (["a", "a"], {}, "list of different names"),
        (["../a"], {}, "cannot name a site"),
        ({"a": "--average"}, {}, "give a dictionary"),
        (2, {"flags": "--averag3"}, "berlin: .*did you mean --average"),
        ({"a": {}, "b": {"flags": "--ranks none"}}, {}, "b: .*--ranks"),
        (2, {"flags": 3}, "list of words"),
        (2, {"environment": "A=1"}, "dictionary"),
        (2, {"peers": ["lima"]}, "know each other"),
        (None, {"topology": [(0, 1)]}, "networkx graph"),
        (None, {"topology": networkx.Graph()}, "no nodes"),
        (2, {"name": "oslo"}, "give the names"),
        (2, {"run_folder": "runs"}, "same run folder"),
    ],
)
async def test_a_mistake_starts_nothing(
    tmp_path: Path, sites: Any, settings: dict[str, Any], message: str
) -> None:
    with pytest.raises(UserError, match=message):
        async with p2pcodistill.testing.sites("train.py", sites, folder=tmp_path, **settings):
            pass
    assert [*tmp_path.rglob("*.log")] == []


@pytest.mark.each_value_once
@pytest.mark.parametrize("is_file", [False, True])
@pytest.mark.parametrize("flags", ["", "--average"])
async def test_what_was_merged_or_is_ignored_in_the_graph_is_printed_once(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    is_file: bool,
    flags: str,
) -> None:
    graph = networkx.Graph([("a", "b", {"weight": 2}), ("b", "c"), ("c", "c")])
    networkx.write_gml(graph, path := tmp_path / "g.gml")
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    monkeypatch.setattr(Sites, "_running", lambda *_: contextlib.nullcontext())  # no node has to start
    async with p2pcodistill.testing.sites(
        "train.py", topology=path if is_file else graph, flags=flags, folder=tmp_path
    ):
        errors = capsys.readouterr().err
    assert (errors.count("self-loop"), errors.count("averaging ignores")) == (1, bool(flags))


async def test_real_nodes_take_their_places_on_a_networkx_graph(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project := tmp_path / "project").mkdir()
    monkeypatch.chdir(project)
    Path("train.py").touch()
    graph = networkx.Graph([(2, 1), (0, 1)])
    async with p2pcodistill.testing.sites(
        "train.py", topology=graph, flags="--check", folder=tmp_path
    ) as sites:
        await sites.finished()
    said = [(tmp_path / "sites/nodes" / name / "node.log").read_text() for name in "012"]
    assert [each.partition("learns from: ")[2].partition(";")[0] for each in said] == ["1", "0, 2", "1"]
