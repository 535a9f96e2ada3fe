"""A node with the flags that `simulate` prints runs the arm that was simulated, on the same graph."""

from __future__ import annotations

import json
import shlex
import tomllib
from pathlib import Path

import pytest
from helpers.jobs_here import in_process
from simulation.test_graphs import RUN, prepared, project  # noqa: F401 - a fixture

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.commands import main
from p2pcodistill.cli.node import settings_in
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.simulation.deploying import Deployment
from p2pcodistill.simulation.files import write_node_files
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.loopback import loopback
from p2pcodistill.simulation.scenario.model import ScenarioConfig

SITES = "--site zurich --site leuven --site tartu --site bern"


def simulated(scenario: ScenarioConfig) -> list[NodeConfig]:
    """The files of the nodes in the first job that has a graph."""
    job = next(job for job in make_jobs(scenario) if job.arm.has_graph)
    addresses = [loopback(1 + index) for index in range(len(job.sites))]
    places = write_node_files(job, scenario, RUN, addresses=addresses)
    return [parse_model(NodeConfig, tomllib.loads(each.node_file.read_text()), source="") for each in places]


def deployed(printed: str, names: tuple[str, ...]) -> NodeConfig:
    """The first of these sites, as it runs with the `printed` flags."""
    flags = shlex.split(printed.partition("  p2pcodistill node")[2].splitlines()[0])
    peers = ", ".join(f'{{name = "{name}"}}' for name in names[1:])
    return parse_model(
        NodeConfig, settings_in(["--name", names[0], f"--set=peers=[{peers}]", *flags])[1], source=""
    )


@pytest.mark.parametrize(
    ("command", "needs_members"),
    [
        (f"train.py {SITES} --topology star --average", True),
        (f"train.py {SITES} --topology ring --outer-optimizer nesterov --set frames.delta=8-bit", True),
        (f"train.py {SITES} --topology one-peer-exponential --set codistillation.averaging_share=0.5", True),
        (f"train.py {SITES} --topology random-matching --average", True),
        (f"train.py {SITES} --topology numbered.edgelist --average", False),
        (f"train.py {SITES} --topology alternating:ring,numbered.edgelist --average", False),
        (f"train.py {SITES} --average --cross-site", False),
        ("train.py --site a --site c --site b --topology star --average", False),
        ("train.py --sites 11 --topology full --average", True),
        ("train.py --sites 4 --topology pair --average", False),
        ("small.toml --topology ours.edgelist --average", False),
        ("small.toml --topology ring --outer-optimizer orthogonal", False),
        ("small.toml --topology line --set codistillation.wait_s=90", False),
    ],
)
def test_the_printed_flags_run_the_arm(command: str, needs_members: bool) -> None:
    Path("numbered.edgelist").write_text("3 1 2.5\n1 0\n0 2\n")
    scenario = prepared(command)
    arm = scenario.arms[0]
    printed = "\n".join(Deployment(scenario, arm, RUN).lines())
    graph, (there, *_) = scenario.graph_of(arm), simulated(scenario)
    node = deployed(printed, graph.members)
    real = build_topology(node.topology, node.ordered_members)
    assert all(real.schedule_of(name) == graph.schedule_of(name) for name in graph.members)
    assert ("members=" in printed) == needs_members
    assert ("a run of its own" in printed) == ("pair" in command)
    for table in ("codistillation", "frames", "global_model"):
        ours, theirs = (getattr(each, table) for each in (node, there))
        assert (ours and ours.model_dump()) == (theirs and theirs.model_dump())
    assert node.cross_site == there.cross_site
    assert node.training.initialisation_seed == there.training.initialisation_seed


def test_each_node_of_a_numbered_graph_has_its_number(capsys: pytest.CaptureFixture[str]) -> None:
    Path("star.edgelist").write_text("0 2\n1 2\n2 0\n2 1\n2 2\n")
    scenario = prepared("train.py --topology star.edgelist ring --average")
    assert scenario.site_names == ("0", "1", "2")
    assert capsys.readouterr().out.count("left out 1 self-loop") == 1


@pytest.mark.parametrize(("flags", "num_starts"), [("", 4), ("--average", 1)])
def test_sites_that_average_begin_with_the_same_weights(flags: str, num_starts: int) -> None:
    trainings = [node.training.of_site(node.name) for node in simulated(prepared(f"small.toml {flags}"))]
    seeds = {
        each.seed if each.initialisation_seed is None else each.initialisation_seed for each in trainings
    }
    assert len(seeds) == num_starts


@pytest.mark.usefixtures("rendered")
def test_a_comparison_ends_with_the_hub_the_graph_and_the_flags(capsys: pytest.CaptureFixture[str]) -> None:
    Path("hub.edgelist").write_text("1 0\n0 1\n1 2\n2 1\n")
    words = shlex.split(
        "simulate small.toml --sites 3 --topology star hub.edgelist --set training.num_steps=12"
    )
    assert in_process(main, words) == 0
    screen = capsys.readouterr().out
    cheapest = json.loads((RUN / "summary.json").read_text())["graphs"]["cheapest"]
    hub, names = {"star": "0", "hub": "1"}[cheapest], ("0", "1", "2")
    for shown in (screen, *((RUN / name).read_text() for name in ("report.html", "loss-over-bytes.svg"))):
        assert "star (hub 0)" in shown and "hub (hub 1)" in shown
    for spec in (deployed(screen, names).topology, str(RUN / "recommended-graph.json")):
        assert len(build_topology(spec, names).teachers_of(hub)) == 2


def test_a_simulation_and_a_node_say_that_a_global_model_ignores_weights(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Path("weighted.edgelist").write_text("0 1 2.5\n1 2\n2 0\n")
    scenario = prepared("train.py --topology weighted.edgelist --global-model")
    assert capsys.readouterr().out.count("a global model ignores the weights") == 1
    node = deployed("\n".join(Deployment(scenario, scenario.arms[0], RUN).lines()), scenario.site_names)
    Identity.generate().save(Path("0.key"))
    (note,) = SitePlan(node, base_folder=Path()).graph_notes
    assert note.startswith(f"{node.topology}: a global model ignores the weights")
