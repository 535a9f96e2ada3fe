"""Whether `simulate` runs a script in virtual time or on real nodes, and the step times. No script is started."""

from __future__ import annotations

import shlex
import signal
from pathlib import Path

import pytest
from simulation.test_graphs import RUN, prepared, project  # noqa: F401 - a fixture

from p2pcodistill.cli.commands import main
from p2pcodistill.errors import NeedsRealNodesError
from p2pcodistill.simulation.processes import run
from p2pcodistill.simulation.scenario.digests import arm_digest
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.virtual.step_time import StepTimes

SCENARIO = """
name = "lab"
num_sites = 2
group.script = "train.py"
arms = [{ name = "together", kind = "codistilled" }]
"""


@pytest.mark.parametrize(
    ("command", "mode", "said"),
    [
        ("train.py", "virtual", "2 sites in virtual time, with 0.1 s per step"),
        ("train.py --sites 3 --step-time 0.5 2=4", "virtual", "with 0.5 to 4 s per step"),
        ("lab.toml", "virtual", "in virtual time"),
        ("train.py --real-nodes", "processes", "on real nodes."),
        ("train.py --set mode=processes", "processes", "on real nodes."),
        ("lab.toml --set virtual.step_time_s=2 --real-nodes", "processes", "on real nodes."),
        ("train.py --namespaces", "processes", "on real nodes."),
        ("train.py --ranks 2", "processes", "on real nodes, because each site has 2 ranks"),
        ("train.py --step-time 1 --set group.num_ranks=2", "processes", "Step times do not apply"),
        ("train.py --cross-site", "processes", "on real nodes, because cross_site"),
    ],
)
def test_the_first_line_says_how_a_script_runs(
    command: str, mode: str, said: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run, "require_namespaces", lambda: None)
    Path("lab.toml").write_text(SCENARIO)
    assert prepared(command).mode == mode
    assert said in capsys.readouterr().out.splitlines()[0]


def test_the_demo_stays_on_real_nodes() -> None:
    assert prepared("pair").mode == "processes"


def test_a_site_without_a_step_time_of_its_own_has_the_common_one() -> None:
    scenario = prepared("train.py --site a --site lima --site c --step-time lima=2 0.5")
    assert [*map(StepTimes(scenario.virtual, seed=0), scenario.site_names)] == [0.5, 2, 0.5]


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("train.py --step-time 1 --real-nodes", "is for virtual time"),
        ("train.py --step-time 1 --ranks 2", "is for virtual time"),
        ("train.py --step-time 1 --cross-site", "is for virtual time"),
        ("train.py --step-time 1 2", "2=1.5 for site 2"),
        ("train.py --step-time lima=2", "'lima', which is not a site"),
        ("small.toml --real-nodes", '--real-nodes is for mode = "processes"'),
        ("--resume latest --step-time 1", "leave out --step-time"),
    ],
)
def test_contradictions_are_refused(command: str, named: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", *shlex.split(command)]) == 2
    assert named in capsys.readouterr().err and not Path("runs").exists()


@pytest.mark.parametrize("command", ["--resume latest", "train.py --seeds 0 1 --resume latest"])
def test_a_simulation_of_0_13_0_resumes_on_real_nodes_with_the_same_arms(command: str) -> None:
    prepared("train.py --real-nodes")
    file = RUN / "scenario.toml"
    file.write_text(file.read_text().replace('mode = "processes"\n', ""))  # that release did not write it
    stored = load_scenario(file)
    resumed = prepared(command)
    assert "mode" not in stored.model_fields_set and resumed.mode == "processes"
    assert [arm_digest(resumed, arm) for arm in resumed.arms] == [
        arm_digest(stored, arm) for arm in stored.arms
    ]


@pytest.mark.parametrize("search", ["", """--set 'search.grid=[{key="--lr", values=[1, 2]}]'"""])
def test_a_script_that_spawns_ranks_restarts_on_real_nodes(
    search: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def spawn(*_: object) -> None:
        raise NeedsRealNodesError("the script starts ranks of its own")

    async def stop(*_: object, **__: object) -> signal.Signals:
        return signal.SIGINT

    monkeypatch.setattr(run._Simulation, "_run_virtually", spawn)
    monkeypatch.setattr(run.NodeProcesses, "run", stop)
    assert main(["simulate", "train.py", "--step-time=2", *shlex.split(search)]) == 128 + signal.SIGINT
    said = capsys.readouterr().out
    assert "on real nodes, because the script starts ranks of its own" in said and "have changed" not in said
    assert prepared(f"train.py --step-time=2 {search} --resume latest").mode == "processes"
