"""`simulate --topology` with several graphs, and with pairs."""

from __future__ import annotations

import json
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from helpers.jobs_here import in_process

from p2pcodistill.cli.commands import main
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import TopologyError
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.simulation.files import write_node_files
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.loopback import loopback
from p2pcodistill.simulation.scenario.duplicates import duplicate_notes
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig

RUN = Path("runs/latest")
SMALL: dict[str, Any] = {
    "name": "small",
    "mode": "virtual",
    "num_sites": 4,
    "data": {"max_bytes_per_site": 20_000, "max_held_out_bytes": 512},
    "arms": [{"name": "together", "kind": "codistilled"}],
    "group": {"num_threads": 1},
    "task": {"embedding_size": 8, "hidden_size": 16, "num_layers": 1, "window_tokens": 16},
    "training": {"num_steps": 30, "batch_size": 4, "precision": "float32", "evaluation_interval_steps": 10},
    "codistillation": {"burn_in_steps": 10, "exchange_interval_steps": 10, "weight": 1.0},
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The working folder, with a script, a scenario, and a graph of four sites with names."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("small.toml").write_text(tomli_w.dumps(SMALL))
    Path("ours.edgelist").write_text("berlin lagos\nlagos lima\nlima tokyo\n")


def prepared(command: str) -> ScenarioConfig:
    """The scenario that `simulate` would run."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("p2pcodistill.simulation.processes.run._Simulation.go_on", lambda _: 0)
        assert main(["simulate", *shlex.split(command)]) == 0
    return load_scenario(RUN / "scenario.toml")


def names(scenario: ScenarioConfig) -> list[str]:
    return [arm.name for arm in scenario.arms]


def test_each_graph_is_an_arm_beside_one_lone_arm() -> None:
    scenario = prepared("train.py --sites 4 --topology ring torus:2x2 ours.edgelist --average -- --lr 3")
    assert names(scenario) == ["ring", "torus-2x2", "ours", "alone"]
    assert scenario.site_names == ("berlin", "lagos", "lima", "tokyo")
    assert scenario.group.script_arguments == ("--lr", "3")
    runs = [scenario.of_arm(arm) for arm in scenario.arms[:-1]]
    assert [Path(run.topology).name for run in runs] == ["ring", "torus:2x2", "topology.edgelist"]
    assert {run.codistillation.averaging_share for run in runs} == {"auto"}


@pytest.mark.parametrize("file", ["train.py", "small.toml", "pair --sites 4", "graphs"])
@pytest.mark.parametrize("way", ["", "--average", "--outer-optimizer nesterov"])
def test_graphs_are_compared_in_any_way_of_training(file: str, way: str) -> None:
    scenario = prepared(f"{file} --topology ring star {way}")
    runs = {arm.name: scenario.of_arm(arm) for arm in scenario.arms if arm.has_graph}
    assert [*runs] == ["ring", "star"] and names(scenario).count("alone") == 1 and len(scenario.sites) == 4
    for run in runs.values():
        assert (run.codistillation.averaging_share == "auto") == (way == "--average")
        assert (run.global_model and run.global_model.outer_optimizer) == (
            "nesterov" if "outer" in way else None
        )


def test_several_arms_run_on_each_graph_and_keep_their_search() -> None:
    arms = [{"name": "a", "kind": "codistilled"}, {"name": "b", "kind": "gossip-averaging"}]
    search = {"grid": [{"key": "training.learning_rate", "values": [0.1, 0.2], "arms": ["b"]}]}
    claims = [{"text": "gone with its arm", "arm": "a", "measure": "final-loss"}]
    Path("small.toml").write_text(tomli_w.dumps(SMALL | {"arms": arms, "search": search, "claims": claims}))
    scenario = prepared("small.toml --topology ring star")
    assert names(scenario) == ["ring-a", "star-a", "ring-b", "star-b", "alone"]
    assert scenario.search and scenario.search.grid[0].arms == ("ring-b", "star-b") and not scenario.claims


@pytest.mark.parametrize(
    ("command", "arms", "note"),
    [
        ("train.py --sites 3 --topology ring star full", ["ring", "star", "alone"], "ring and full"),
        ("train.py --sites 2 --topology pair ring full --average", ["pair", "alone"], "pair, ring and full"),
        ("small.toml --topology cycle.edgelist ring pair", ["cycle", "pair", "alone"], "cycle and ring"),
    ],
)
def test_arms_with_the_same_graph_run_once(
    command: str, arms: list[str], note: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("cycle.edgelist").write_text("".join(f"{n} {(n + 1) % 4}\n{(n + 1) % 4} {n}\n" for n in range(4)))
    scenario = prepared(command)
    assert names(scenario) == arms
    (line,) = duplicate_notes(scenario)
    assert f"{note} are the same graph" in line and line in capsys.readouterr().out


def test_a_search_skips_a_duplicate_graph() -> None:
    arms = [{"name": "a", "kind": "codistilled"}, {"name": "b", "kind": "gossip-averaging"}]
    search = {"grid": [{"key": "training.learning_rate", "values": [0.1, 0.2], "arms": ["b"]}]}
    Path("small.toml").write_text(tomli_w.dumps(SMALL | {"arms": arms, "search": search}))
    scenario = prepared("small.toml --sites 3 --topology ring full")
    assert names(scenario) == ["ring-a", "ring-b", "alone"]
    assert scenario.search and scenario.search.grid[0].arms == ("ring-b",)


def test_resuming_with_seeds_changes_nothing_else() -> None:
    before = prepared("train.py --topology ring ours.edgelist --average -- --lr 3")
    after = prepared("--resume latest --seeds 0 1 2")
    assert after == before.model_copy(update={"seeds": (0, 1, 2)})


def test_graphs_of_the_same_name_get_arms_of_their_own() -> None:
    Path("ring.edgelist").write_text("0 1\n1 2\n2 3\n")
    Path("alone.edgelist").write_text("0 1\n0 2\n0 3\n")
    scenario = prepared("graphs --topology ring ring.edgelist alone.edgelist")
    assert names(scenario) == ["alone", "ring", "ring-2", "alone-2"]


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        ("--topology ring train.py", ()),
        ("--topology ring train.py -- -n 3", ("-n", "3")),
        ("--topology ring train.py -- config.py", ("config.py",)),
        ("--topology ring pair", ()),
    ],
)
def test_the_file_may_follow_the_graph(command: str, arguments: tuple[str, ...]) -> None:
    scenario = prepared(command)
    assert (scenario.topology, scenario.group.script_arguments) == ("ring", arguments)
    assert not scenario.report.compares_graphs


def test_every_site_on_the_graphs_has_a_lone_run_to_be_compared_with() -> None:
    arms = [*SMALL["arms"], {"name": "few", "kind": "alone", "num_sites": 2}]
    Path("small.toml").write_text(tomli_w.dumps(SMALL | {"arms": arms}))
    scenario = prepared("small.toml --topology ring star")
    assert {arm.name: len(scenario.sites_of(arm)) for arm in scenario.arms} == {
        "ring": 4,
        "star": 4,
        "few": 4,
    }


@pytest.mark.parametrize(("sites", "has_global_model"), [("--sites 4", False), ("--sites 2", True)])
def test_pairs_try_the_ways_that_need_no_connected_graph(sites: str, has_global_model: bool) -> None:
    ways = ["codistilled", "averaged", *["global-orthogonal"] * has_global_model]
    assert names(prepared(f"train.py --topology pair {sites}")) == [*ways, "alone"]


def test_no_arm_keeps_the_name_of_a_graph_that_it_does_not_run_on() -> None:
    assert names(prepared("graphs --topology star")) == ["alone", "star"]


def test_pairs_are_runs_of_two_real_nodes_each() -> None:
    scenario = prepared("train.py --sites 4 --topology pair --average")
    jobs = [job for job in make_jobs(scenario) if job.arm.has_graph]
    assert len({job.name for job in jobs}) == 2
    places = [write_node_files(job, scenario, RUN, addresses=[loopback(1), loopback(2)])[0] for job in jobs]
    assert [tomllib.loads(place.node_file.read_text())["members"] for place in places] == [
        ["0", "1"],
        ["2", "3"],
    ]
    with pytest.raises(TopologyError, match="two members"):
        build_topology("pair", scenario.site_names)


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("train.py --topology ring rign", "did you mean 'ring'"),
        ("train.py --topology ring full ring", "ring twice"),
        ("train.py --topology ring missing.graphml", "no topology file"),
        ("train.py --sites 3 --topology ring ours.edgelist", "not a member"),
        ("train.py --sites 5 --topology ring pair", "'pair' needs an even number"),
        ("train.py --topology ring pair --global-model", "global model needs a connected graph"),
        ("train.py --topology ring pair --cross-site", "separate pairs"),
        ("train.py --sites 4 --topology pair --global-model", "global model needs a connected graph"),
        ("train.py --topology ring config.py", "put it after --"),
        ("train.py --topology ring star --set topology=full", "leave out --set topology"),
        ("train.py --sites 2 --site a --site b", "leave one out"),
        ('small.toml --topology pair --set \'links=[{between=["1","2"]}]\'', "separate pairs"),
        (
            'small.toml --topology pair --set \'faults=[{kind="kill",sites=["1"],at_step=5}]\'',
            "separate pairs",
        ),
        ('small.toml --topology pair --set \'arms=[{name="a",kind="fedavg"}]\'', "two members"),
        ('small.toml --topology ring star --set \'arms=[{name="a",kind="alone"}]\'', "no arm has a topology"),
        ("small.toml --set report.compares_graphs=true", "kind alone"),
        ("forty-sites --topology ring star", "[synthetic]"),
    ],
)
def test_what_cannot_be_compared_is_refused_at_once(
    command: str, named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["simulate", *shlex.split(command)]) == 2
    told = capsys.readouterr().err
    assert named in told and told.count("\n") == 1
    assert not Path("runs").exists()


def test_a_built_in_task_ends_with_the_table_of_graphs(capsys: pytest.CaptureFixture[str]) -> None:
    assert in_process(main, ["simulate", "small.toml", "--topology", "full", "pair"]) == 0
    summary = json.loads((RUN / "summary.json").read_text())
    (full, pair), sites = summary["graphs"]["arms"], {arm["name"]: arm["sites"] for arm in summary["arms"]}
    losses = [
        (sites["pair"][name]["final_val_loss"], sites["alone"][name]["final_val_loss"]) for name in "0123"
    ]
    gains = [1 - together / alone for together, alone in losses]
    assert (pair["gain_ratio"], pair["worst_gain_ratio"]) == pytest.approx((sum(gains) / 4, min(gains)))
    assert 0 < 2 * pair["bytes_sent"] < full["bytes_sent"] and 0 < pair["seconds"] < full["seconds"]
    assert summary["comparison"]["baseline"] == "alone"
    states = [SiteHistory.read(RUN / "pair-seed0" / name / "events.jsonl").state for name in "0123"]
    assert [[*state.learning.teachers] for state in states] == [["1"], ["0"], ["3"], ["2"]]
    for shown in (
        capsys.readouterr().out,
        (RUN / "report.html").read_text(),
        (RUN / "result.md").read_text(),
    ):
        assert "worst site" in shown and "the recommended graph is" in shown
