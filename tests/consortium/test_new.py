"""`p2pcodistill new`: files that are right once they are filled in, and say what to fill in before."""

from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli.commands import main
from p2pcodistill.consortium.commands.new import KINDS, hides_unlike_batches, write_sites
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError, UserError


@pytest.mark.parametrize("kind", [*KINDS])
def test_the_command_takes_each_kind(tmp_path: Path, kind: str) -> None:
    assert main(["new", str(tmp_path / "trial"), "--kind", kind]) == 0
    assert (tmp_path / "trial/north.toml").is_file()


@pytest.mark.parametrize("kind", [*KINDS])
def test_each_site_gets_a_file_that_is_right_once_it_is_filled_in(tmp_path: Path, kind: str) -> None:
    names = ["north", "south", "west"]
    files = write_sites(tmp_path / "trial", names, kind)
    assert [file.name for file in files] == ["north.toml", "south.toml", "west.toml"]
    for file, name in zip(files, names, strict=True):
        table = load_toml(file)
        with pytest.raises(ConfigError, match=r"peers.(north|south).public_identity: .*PASTE HERE"):
            parse_model(NodeConfig, table, source=str(file))
        for peer in table["peers"]:
            peer["public_identity"] = str(Identity.generate().public)
        config = parse_model(NodeConfig, table, source=str(file))
        assert (config.name, config.run) == (name, "trial")
        assert (config.global_model is None) == (kind == "script")
        assert not hides_unlike_batches(config)
        members = [config.name, *(peer.name for peer in config.peers)]
        assert sorted(members) == names and build_topology(config.topology, sorted(members))


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (["north"], "two or more different names"),
        (["north", "north"], "two or more different names"),
        (["north", "so/uth"], "'so/uth' cannot name a site"),
    ],
)
def test_names_that_cannot_be_sites_are_refused(tmp_path: Path, names: list[str], message: str) -> None:
    with pytest.raises(UserError, match=message):
        write_sites(tmp_path / "trial", names, "script")
    assert not (tmp_path / "trial").exists()


def test_no_file_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "south.toml").write_text("mine")
    with pytest.raises(ConfigError, match=r"south.toml exists already"):
        write_sites(tmp_path, ["north", "south"], "script")
    assert [file.name for file in tmp_path.iterdir()] == ["south.toml"]


@pytest.mark.parametrize(
    ("assignment", "tells"),
    [
        ("wait_s=60", True),
        ("tells_batch_size=false", False),
        ("uses_importance=false", None),
        ("outer_optimizer=nesterov", None),
    ],
)
def test_a_run_tells_the_size_of_its_batches_where_importance_decides_the_shares(
    assignment: str, tells: bool | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    script = ["--script", "train.py"]
    assert main(["new", "trial", "--lead", "north", *script, "--set", f"global_model.{assignment}"]) == 0
    assert (
        RunFile.read(Path("trial/trial.run.toml")).settings["global_model"].get("tells_batch_size") is tells
    )
    capsys.readouterr()
    assert main(["accept", "trial/trial.run.toml", "--name", "south", *script]) == 0
    assert ("size of its batches" in " ".join(capsys.readouterr().err.split())) == bool(tells)
