"""Scenarios are sorted into folders, and are found without naming the folder."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.file import load_scenario_table
from p2pcodistill.simulation.scenario.groups import GROUPS, listed_scenarios
from p2pcodistill.simulation.scenario.loading import find_scenario, load_scenario

ROOT = Path(__file__).parents[2]
NAMES = [*listed_scenarios(ROOT / "simulations")]


@pytest.fixture
def simulations(tmp_path: Path) -> Path:
    """In a clone other than the one that is installed."""
    for folder in ("simulations", "topologies"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    return tmp_path / "simulations"


def test_names_are_found_outside_a_clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in NAMES:
        for given in (name, f"{name}.toml", f"simulations/{name}.toml"):
            found = find_scenario(Path(given))
            assert found.is_file() and found.stem == name


def test_paths_without_the_group_lead_into_their_own_clone(
    simulations: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(simulations)
    for name in NAMES:
        for folder in (simulations, Path(), Path("../simulations")):
            found = find_scenario(folder / f"{name}.toml")
            assert found.resolve().is_relative_to(simulations)
        assert load_scenario_table(simulations / f"{name}.toml")["name"] == name


def test_a_user_s_file_extends_a_path_without_the_group(simulations: Path) -> None:
    mine = simulations / "mine.toml"
    for name in NAMES:
        mine.write_text(f'extends = "{name}.toml"')
        assert load_scenario(mine).name == name


@pytest.mark.parametrize("file", ["table1_banking77.toml", "paper/table1_banking77.toml", "mine.toml"])
def test_data_are_where_they_were(file: str, simulations: Path) -> None:
    (simulations / "mine.toml").write_text('extends = "table1_banking77.toml"')
    data = load_scenario(find_scenario(simulations / file), ['data.held_out=["test.csv"]']).data
    assert data.paths == (simulations / "../data/banking77/train.csv",)
    assert data.held_out == (simulations / "test.csv",)


def test_a_user_s_file_comes_before_that_of_a_group(simulations: Path) -> None:
    (simulations / "kills.toml").write_text('name = "mine"')
    assert load_scenario_table(find_scenario(simulations / "kills.toml")) == {"name": "mine"}


def test_a_user_s_folder_with_the_name_of_a_group_is_no_group(tmp_path: Path) -> None:
    (tmp_path / "paper").mkdir()
    mine = Path(shutil.copy(ROOT / "simulations/pair.toml", tmp_path / "paper"))
    assert load_scenario(mine, ['data.paths=["text"]']).data.paths == (tmp_path / "paper/text",)
    with pytest.raises(ConfigError, match="no such scenario"):
        find_scenario(tmp_path / "pair.toml")


def test_no_two_scenarios_have_the_same_name() -> None:
    folders = (ROOT / "simulations" / group for group in ("", *GROUPS))
    names = [file.name for folder in folders for file in folder.glob("*.toml")]
    assert len(names) == len(set(names))
