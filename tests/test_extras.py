"""A missing library is installed by a command that needs no clone, and the README names all extras."""

import re
import shlex
import tomllib
from importlib import metadata
from pathlib import Path

from p2pcodistill.errors import install_command

ROOT = Path(__file__).parents[1]
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]


def test_the_command_names_the_libraries_of_the_extra() -> None:
    pip, install, *libraries = shlex.split(install_command("tables"))
    assert (pip, install) == ("pip", "install") and all(">=" in each for each in libraries)
    assert [each.partition(">")[0] for each in libraries] == [
        each.partition(">")[0] for each in EXTRAS["tables"]
    ]


def test_without_an_installation_it_names_a_path(monkeypatch) -> None:
    monkeypatch.setattr(metadata, "requires", lambda _: metadata.distribution("not installed here"))
    assert install_command("privacy") == "pip install '/path/to/p2pcodistill[privacy]'"


def test_the_readme_names_every_extra_for_users() -> None:
    section = (ROOT / "README.md").read_text().partition("## Install")[2].partition("\n## ")[0]
    assert EXTRAS.keys() - {"test", "dev"} <= {*re.findall(r"[`\[]([\w-]+)[`\]]", section)}
