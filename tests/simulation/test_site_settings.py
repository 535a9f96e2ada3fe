"""`simulate` runs a script with the settings of a site's file. No script is started."""

from __future__ import annotations

import shlex
import shutil
import tomllib
from pathlib import Path

import pytest
from simulation.test_graphs import names, prepared, project  # noqa: F401 - a fixture

from p2pcodistill.cli.commands import main

NODES = Path(__file__).parents[2] / "nodes"
BERLIN = """
name = "berlin"
listen = "tcp://0.0.0.0:5600"
topology = "ours.edgelist"
peers = [{ name = "lima", public_identity = "PASTE IT" }, { name = "tokyo" }, { name = "hub", only_relays = true }]
group = { script = "fit.py", script_arguments = ["--lr", "3"], shared_folders = ["cache"] }
training.seed = 7
global_model = { weight = 500, stage = 2, outer_optimizer = "nesterov" }
"""


@pytest.fixture(autouse=True)
def _files(project: None) -> None:  # noqa: F811
    shutil.copytree(NODES, "nodes")
    Path("nodes/berlin.toml").write_text(BERLIN)
    Path("nodes/fit.py").touch()
    Path("nodes/ours.edgelist").write_text("berlin tokyo\ntokyo lima\n")


@pytest.mark.parametrize(
    "words",
    [
        "nodes/paper.toml --script train.py",
        "--script train.py nodes/paper.toml",
        "nodes/paper.toml train.py",
        "train.py nodes/paper.toml",
        "nodes/paper.toml -m train",
    ],
)
def test_the_papers_settings_are_compared_with_the_baseline(words: str) -> None:
    scenario = prepared(f"{words} --sites 3 -- own.toml --lr 3")
    assert names(scenario) == ["codistilled", "alone"] and len(scenario.sites) == 3
    assert scenario.group.program.stem == "train"
    assert scenario.group.script_arguments == ("own.toml", "--lr", "3")
    run, written = scenario.of_arm(scenario.arms[0]), tomllib.loads((NODES / "paper.toml").read_text())
    for table in ("codistillation", "frames"):
        assert getattr(run, table).model_dump().items() >= written[table].items()


@pytest.mark.parametrize("program", ["train.py", "--script train.py", "-m train"])
def test_a_file_after_the_dashes_is_the_scripts(program: str) -> None:
    scenario = prepared(f"{program} -- nodes/paper.toml")
    assert scenario.group.script_arguments == ("nodes/paper.toml",) and len(scenario.arms) == 4


def test_a_file_brings_its_script_its_members_and_its_graph(capsys: pytest.CaptureFixture[str]) -> None:
    scenario = prepared("nodes/berlin.toml")
    assert scenario.site_names == ("berlin", "lima", "tokyo") and scenario.seeds == (7,)
    assert names(scenario) == ["global-model", "alone"]
    group, arm = scenario.group, scenario.arms[0]
    assert (group.script, group.script_arguments) == (Path("nodes/fit.py").absolute(), ("--lr", "3"))
    assert group.shared_folders == (Path("nodes/cache").absolute(),)
    assert [*scenario.graph_of(arm).neighbours_of("berlin")] == ["tokyo"]
    table = scenario.of_arm(arm).global_model
    assert (table.outer_optimizer, table.weight, table.stage) == ("nesterov", None, 1)
    assert "leaves out global_model.weight, global_model.stage" in capsys.readouterr().err


def test_flags_take_precedence() -> None:
    flags = "--script train.py --topology ring --sites 4 --seeds 1 --average --set frames.delta=lossless"
    scenario = prepared(f"nodes/berlin.toml {flags} -- --lr 5")
    assert names(scenario) == ["averaged", "alone"] and scenario.global_model is None
    assert (scenario.topology, len(scenario.sites), scenario.seeds) == ("ring", 4, (1,))
    assert (scenario.group.script, scenario.group.script_arguments) == (
        Path.cwd() / "train.py",
        ("--lr", "5"),
    )
    assert scenario.frames.delta == "lossless"


def test_a_shipped_file_averages_unless_a_flag_chooses_a_global_model(
    capsys: pytest.CaptureFixture[str],
) -> None:
    command = "nodes/four-sites/lima.toml --script train.py"
    scenario = prepared(command)
    assert names(scenario) == ["averaged", "alone"] and len(scenario.sites) == 4
    assert "a script ignores task.data" in capsys.readouterr().err
    scenario = prepared(f"{command} --global-model")
    run = scenario.of_arm(scenario.arms[0])
    assert run.global_model.wait_s == 600 and not run.codistillation.averaging_share


@pytest.mark.parametrize(
    ("text", "command", "named"),
    [
        ("", "nodes/paper.toml", "simulate nodes/paper.toml --script train.py"),
        ("", "missing.toml --script train.py", "no such file: missing.toml"),
        ("", "nodes/paper.toml --script missing.py", "no such script"),
        ("", "pair --script train.py", "leave out pair"),
        ("", "small.toml --script train.py", "small.toml has 'arms', which is for a scenario"),
        ("", "nodes/paper.toml train.py --set frames.delta=1", "--set: frames.delta"),
        ("lr = 3", "train.py own.toml", "put it after --"),
        (
            "[codistillation]\nwieght = 1.0",
            "own.toml train.py",
            "own.toml: unknown key 'codistillation.wieght'",
        ),
        ("codistillation = 1", "own.toml train.py", "own.toml: codistillation"),
        ('topology = "rign"', "own.toml train.py", "did you mean 'ring'"),
        ("group = 1", "own.toml train.py", "own.toml: group"),
        ("[privacy]\nepsilon = 1", "own.toml train.py", "cannot train with [privacy]"),
        ('name = "a"\npeers = [{ name = "a" }]', "own.toml train.py", "own.toml: the peer 'a'"),
    ],
)
def test_bad_input_gets_one_line(
    text: str, command: str, named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("own.toml").write_text(text)
    assert main(["simulate", *shlex.split(command)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert named in line and not Path("runs").exists()
